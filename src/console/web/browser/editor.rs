//! The forms that create a key, add or change an element, and set an expiry.
//!
//! Invariant: a form can be rendered from its submitted fields alone, so a rejected form still
//! shows the user's input even if the key no longer exists.

use axum::response::Response;
use maud::{Html, html};

use pontoon_console_provisioning::limits::CONSOLE_BODY_LEN;
use pontoon_console_service_admin::browser::keys::DataType;
use pontoon_console_service_admin::browser::values::{Element, Excerpt};

use super::address::{Address, data_type};
use super::frame::{address, tab};
use super::text::{Format, expiry, type_label};
use crate::forms::FormState;
use crate::layout::{Fields, csrf_field, field};
use crate::problem::{Path, Query};
use crate::user::SessionUser;

/// Number of field-value pairs in the form for a new stream entry. The API accepts more.
pub(super) const ENTRY_FIELDS_MAX: usize = 10;

/// Renders a form that posts an edit. `data.js` checks the form's size against `data-limit` before
/// it is sent.
pub(super) fn edit_form(
    caller: &SessionUser,
    at: &Address,
    hidden: &[(&str, &str)],
    content: &Html,
) -> Html {
    html! {
        form method="post" action=(at.url("/edit", &[])) data-limit=(CONSOLE_BODY_LEN) {
            (csrf_field(caller))
            @for (name, value) in hidden { input type="hidden" name=(name) value=(value); }
            (content)
        }
    }
}

/// Renders the page for creating a key.
pub(super) async fn new_key_page(
    caller: SessionUser,
    Path(id): Path<String>,
    Query(query): Query<Fields>,
) -> Response {
    let body = address(&caller, &id, &query).and_then(|at| {
        let at = at.with_key(None);
        let kind = data_type(&query, "kind")?.unwrap_or(DataType::String);
        Ok(create_form(&caller, &at, kind, &FormState::default()))
    });
    tab(&caller, &id, body)
}

/// Renders the form for a new key with its first element.
pub(super) fn create_form(
    caller: &SessionUser,
    at: &Address,
    kind: DataType,
    form: &FormState,
) -> Html {
    let content = html! {
        div.fields {
            (form.input("key", "key", "Key"))
            (form.input("db", "db", "Database").value(at.db).kind("number"))
        }
        (new_element(kind, form))
        div.fields {
            (form.input("ttl", "ttl", "Time to live").placeholder("never expires")
                .hint("Optional. For example 90s, 1h or 7d."))
            (format_choice(form, "text"))
        }
        (form.error_at(""))
        div.actions { button { "Create key" } }
    };

    let creatable = DataType::ALL
        .into_iter()
        .filter(|kind| *kind != DataType::Bloom);

    html! {
        a.back href=(at.url("", &[])) { "← Keys" }
        section.card {
            div.card-head {
                h2 { "New key" }
                nav.segments aria-label="Type" {
                    @for other in creatable {
                        a href=(at.url("/new", &[("kind", other.name())]))
                            aria-current=[(other == kind).then_some("true")] { (type_label(other)) }
                    }
                }
            }
            (edit_form(caller, at, &[("action", "create"), ("kind", kind.name())], &content))
        }
    }
}

/// Renders the form that adds an element to an existing key.
pub(super) fn add_form(
    caller: &SessionUser,
    at: &Address,
    kind: DataType,
    form: &FormState,
) -> Html {
    let title = format!("Add {}", kind.element());

    let content = html! {
        (new_element(kind, form))
        div.fields {
            @if kind == DataType::List {
                (form.select("end", "end", "Position", [("tail", "Last"), ("head", "First")]))
            }
            (format_choice(form, "text"))
        }
        (form.error_at(""))
        div.actions { button { (title) } }
    };

    html! {
        section.card {
            h2 { (title) }
            (edit_form(caller, at, &[("action", "add"), ("kind", kind.name())], &content))
        }
    }
}

fn new_element(kind: DataType, form: &FormState) -> Html {
    let pair = |n: usize| {
        let name = format!("field-{n}");
        let value = format!("value-{n}");
        let labels = (format!("Field {n}"), format!("Value {n}"));
        html! {
            div.fields.pair {
                (form.input(&name, &name, &labels.0))
                (form.textarea(&value, &value, &labels.1))
            }
        }
    };
    let is_used = |n: usize| {
        let names = [format!("field-{n}"), format!("value-{n}")];
        names.iter().any(|name| !form.value(name, "").is_empty())
    };

    html! {
        @match kind {
            DataType::String | DataType::List => { (form.textarea("value", "value", "Value")) }
            DataType::Json => {
                div.tall { (form.textarea("value", "value", "JSON document").value("{}")) }
            }
            DataType::Bloom => { p { "Create a Bloom filter with BF.RESERVE in a Redis client." } }
            DataType::Hash => {
                (form.input("name", "name", "Field"))
                (form.textarea("value", "value", "Value"))
                (form.input("field-ttl", "field_ttl", "Time to live of the field")
                    .placeholder("as long as the key").hint("Optional. For example 90s, 1h or 7d."))
            }
            DataType::Set | DataType::Zset => {
                (form.textarea("name", "name", "Member"))
                @if kind == DataType::Zset { (form.input("score", "value", "Score").required()) }
            }
            DataType::Stream => {
                (form.input("name", "name", "Entry ID").value("*").hint("* generates the next ID."))
                (pair(1))
                details open[(2..=ENTRY_FIELDS_MAX).any(is_used)] {
                    summary { "More fields" }
                    @for n in 2..=ENTRY_FIELDS_MAX { (pair(n)) }
                }
            }
        }
    }
}

fn format_choice(form: &FormState, initial: &str) -> Html {
    html! {
        (form.select("format", "format", "Format", Format::OPTIONS).value(initial)
            .hint("How the text above is stored."))
    }
}

/// Returns the hidden fields that identify the displayed bytes, so that an edit fails if those
/// bytes have changed since.
pub(super) fn version_fields(value: &Excerpt) -> [(&'static str, String); 3] {
    [
        ("version", value.version.clone()),
        ("offset", value.offset.to_string()),
        ("length", value.length.to_string()),
    ]
}

/// Returns the initial field values of [`update_form`] for an element.
pub(super) fn update_fields(kind: DataType, element: &Element) -> Fields {
    let value = element.value.as_ref();
    let data = value
        .map(|value| value.data.0.as_slice())
        .unwrap_or_default();
    let mut fields: Vec<_> = value.into_iter().flat_map(version_fields).collect();
    let (name, edited) = match kind {
        DataType::Set | DataType::Zset => {
            fields.push(("value", String::from_utf8_lossy(data).into_owned()));
            ("new_name", element.name.0.as_slice())
        }
        _ => ("value", data),
    };

    let (format, text) = Format::encode(edited);
    fields.extend([(name, text), ("format", <&str>::from(format).into())]);
    if value.is_some_and(|value| !value.is_whole()) {
        fields.push(("part", "yes".into()));
    }
    fields
        .into_iter()
        .map(|(name, text)| (name.into(), text))
        .collect()
}

/// Renders the form that changes a string or an element, filled in from `fields`.
pub(super) fn update_form(
    caller: &SessionUser,
    at: &Address,
    kind: DataType,
    fields: &Fields,
    form: &FormState,
) -> Html {
    let mut hidden = vec![("action", "update"), ("kind", kind.name())];
    let kept = ["version", "offset", "length", "part"].into_iter();
    hidden.extend(kept.filter_map(|name| Some((name, fields.get(name)?.as_str()))));
    let value = field(fields, "value");

    let content = html! {
        @if matches!(kind, DataType::Set | DataType::Zset) {
            (form.textarea("name", "new_name", "Member").value(field(fields, "new_name")))
            @if kind == DataType::Zset {
                (form.input("score", "value", "Score").value(value).required())
            }
        } @else if fields.contains_key("part") {
            div.tall {
                (form.textarea("value", "value", "Part of the value").value(value)
                    .hint("Saving replaces only this part. The rest of the value is kept."))
            }
        } @else {
            div.tall { (form.textarea("value", "value", "Value").value(value)) }
        }
        (form.error_at(""))
        div.fields.short {
            @if kind != DataType::Json { (format_choice(form, field(fields, "format"))) }
            button { "Save" }
        }
    };
    edit_form(caller, at, &hidden, &content)
}

/// Renders the form that sets or removes the expiry of a key, or of the hash field that `at` names.
pub(super) fn expiry_form(
    caller: &SessionUser,
    at: &Address,
    ttl_ms: Option<u64>,
    form: &FormState,
) -> Html {
    let (title, noun) = match at.element {
        Some(_) => ("Field expiry", "field"),
        None => ("Expiry", "key"),
    };
    let hint = format!("From now, for example 90s, 1h 30m or 7d. Then the {noun} is deleted.");
    let set = form.of("expire");
    let remove = form.of("persist");

    let content = html! {
        @if at.element.is_some() && ttl_ms.is_some() {
            p { "This field expires " (expiry(ttl_ms)) "." }
        }
        (set.input("ttl", "ttl", "Time to live").placeholder("1h").hint(&hint))
        (set.error_at("")) (remove.error_at(""))
        div.actions {
            button.plain name="action" value="expire" { "Set expiry" }
            @if ttl_ms.is_some() { button.plain name="action" value="persist" { "Remove expiry" } }
        }
    };
    html! { section.card { h2 { (title) } (edit_form(caller, at, &[], &content)) } }
}
