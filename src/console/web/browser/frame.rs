//! What the pages of the Data tab share: the tab itself, its links and the table of keys.

use axum::response::Response;
use maud::{Html, html};

use pontoon_console_provisioning::Error;
use pontoon_console_service_admin::browser::keys::{DataType, KeySummary};

use crate::browser::address::Address;
use crate::browser::text::{expiry, preview, type_label};
use crate::layout::{Fields, bytes, count, link, plural, table};
use crate::tabs::{Tab, tab_error, tab_page};
use crate::user::SessionUser;

/// Renders the Data tab with `body` as its content, or with an error message if `body` is an `Err`.
pub(super) fn tab(caller: &SessionUser, id: &str, body: Result<Html, Error>) -> Response {
    let version = [("v", env!("CARGO_PKG_VERSION"))];
    let page = body.and_then(|body| {
        let body = html! {
            link rel="stylesheet" href=(link("/data.css", &version));
            script src=(link("/data.js", &version)) defer {}
            div.data { (body) }
        };
        tab_page(caller, id, Tab::Data, &body)
    });
    page.unwrap_or_else(|error| tab_error(caller, id, Tab::Data, &error))
}

/// Checks that the caller may browse the service's data, and parses the address in `query`.
pub(super) fn address(caller: &SessionUser, id: &str, query: &Fields) -> Result<Address, Error> {
    caller.operations.may_browse(id)?;
    Address::parse(id, query)
}

/// Returns the name of the form field that `error` is about, or an empty string if unknown. `words`
/// maps words that may occur in the error message to field names.
pub(super) fn field_named_by(error: &Error, words: &[(&str, &'static str)]) -> &'static str {
    let message = error.to_string();
    // Search only the text before the first quote, because the quoted user input can contain any
    // word.
    let subject = message.split('"').next().unwrap_or_default();
    let found = words.iter().find(|(word, _)| subject.contains(word));
    found.map_or("", |(_, field)| *field)
}

/// Renders the switch between the pages of the Data tab. `current` is the page that is shown.
pub(super) fn views(at: &Address, current: &str) -> Html {
    let pages = [
        ("", "Keys"),
        ("/indexes", "Indexes"),
        ("/memory", "Memory usage"),
        ("/hot-keys", "Hottest keys"),
        ("/prompt", "Command prompt"),
        ("/delete-keys", "Delete by pattern"),
        ("/export", "Export"),
    ];

    html! {
        nav.segments aria-label="Data" {
            @for (page, label) in pages {
                a href=(at.url(page, &[])) aria-current=[(page == current).then_some("true")] {
                    (label)
                }
            }
        }
    }
}

/// Renders the "First page" and "Next page" links of a listing, where they apply.
pub(super) fn page_links(
    at: &Address,
    page: &str,
    more: &[(&str, &str)],
    cursor: &str,
    next: Option<&str>,
) -> Html {
    html! {
        @if !cursor.is_empty() {
            a.button.plain.small href=(at.url(page, more)) { "First page" }
        }
        @if let Some(next) = next {
            @let more = [more, &[("cursor", next)][..]].concat();
            a.button.plain.small href=(at.url(page, &more)) { "Next page" }
        }
    }
}

/// Formats a key's length with its unit, such as `12 bytes` or `3 fields`.
pub(super) fn length(key: &KeySummary) -> String {
    match key.kind {
        DataType::String | DataType::Json => plural(key.length, "byte"),
        DataType::Stream if key.length != 1 => format!("{} entries", count(key.length)),
        kind => plural(key.length, kind.element()),
    }
}

/// Renders a table of keys, each with a link to its page.
pub(super) fn key_table(label: &str, at: &Address, keys: &[KeySummary]) -> Html {
    let content = html! {
        thead {
            tr {
                th { "Key" } th { "Type" } th.number.wide { "Length" } th.number { "Memory" }
                th.number.wide { "Expires" }
            }
        }
        tbody {
            @for key in keys {
                tr {
                    td.bytes {
                        @if key.name_truncated {
                            (preview(&key.name.0))
                            p.hint { "This name is too long for a link. Use a Redis client." }
                        } @else {
                            a href=(at.with_key(Some(&key.name)).url("", &[])) {
                                (preview(&key.name.0))
                            }
                        }
                    }
                    td { span.badge { (type_label(key.kind)) } }
                    td.number.wide { (length(key)) }
                    td.number { (bytes(key.memory_bytes)) }
                    td.number.wide { (expiry(key.ttl_ms)) }
                }
            }
        }
    };
    table(label, &content)
}
