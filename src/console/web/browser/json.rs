//! The part of a key's page that shows one value of a JSON document. The element of the page's
//! address is the value's path.

use maud::{Html, html};

use pontoon_console_provisioning::limits::JSON_MEMBERS_LISTED_MAX;
use pontoon_console_service_admin::browser::blob::Blob;
use pontoon_console_service_admin::browser::edit::REWRITE_LEN_MAX;
use pontoon_console_service_admin::browser::json::{JsonChild, JsonOutline, path};
use pontoon_console_service_admin::browser::keys::DataType;
use pontoon_console_service_admin::browser::values::KeyContents;

use super::address::Address;
use super::editor::edit_form;
use super::frame::page_links;
use super::key::element_view;
use super::text::{self, PREVIEW_LEN};
use crate::forms::FormState;
use crate::layout::{bytes, count, table};
use crate::user::SessionUser;

/// Returns the path of the object or array that contains the value at `at`.
pub(super) fn parent(at: &Address) -> Option<Blob> {
    let parent = path::parent(path::checked(at.element.as_ref()).ok()?)?;
    Some(Blob(parent.into()))
}

/// Whether `at` still refers to the same value after other values were added or removed.
pub(super) fn is_stable(at: &Address) -> bool {
    path::checked(at.element.as_ref()).is_ok_and(path::is_stable)
}

/// Truncates JSON text, which is already printable and so needs no quoting.
pub(super) fn preview(text: &str) -> String {
    match text.char_indices().nth(PREVIEW_LEN) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.into(),
    }
}

/// Renders the selected value: its path, its text in an edit form, and a page of its children.
pub(super) fn view(
    caller: &SessionUser,
    at: &Address,
    contents: &KeyContents,
    cursor: &str,
) -> Html {
    let (Some(outline), [element]) = (&contents.json, &contents.elements[..]) else {
        return html! {};
    };
    let page = if at.element.is_some() { "/edit" } else { "" };

    html! {
        (path_form(at, &FormState::default()))
        @if element.value.is_some() {
            (element_view(caller, at, DataType::Json, element, 0))
        } @else {
            p.notice {
                "This " (outline.kind) " is larger than " (bytes(REWRITE_LEN_MAX))
                ", so it cannot be shown or edited as a whole."
            }
        }
        @if outline.kind == "object" && outline.length > JSON_MEMBERS_LISTED_MAX {
            p.empty { (count(outline.length)) " members are too many to list. Enter a path above." }
        } @else if outline.length > 0 {
            (children(at, outline))
            div.pager {
                span.hint { (outline.children.len()) " of " (count(outline.length)) }
                (page_links(at, page, &[], cursor, contents.cursor.as_deref()))
            }
        }
    }
}

/// Renders the form that opens another path of the document.
pub(super) fn path_form(at: &Address, form: &FormState) -> Html {
    let current = path::checked(at.element.as_ref()).unwrap_or_default();

    html! {
        form.fields method="get" action=(at.path("/edit")) {
            (at.with_element(None).hidden_fields())
            (form.input("path", "element", "Path").value(current)
                .hint("The path of one value, such as $.items[0]. $ is the whole document."))
            button.plain { "Show" }
            @if let Some(parent) = parent(at) {
                a.button.plain href=(at.with_element(Some(&parent)).url("/edit", &[])) { "Up" }
            }
        }
    }
}

fn children(at: &Address, outline: &JsonOutline) -> Html {
    let is_array = outline.kind == "array";
    let title = if is_array { "Elements" } else { "Members" };
    let rows = html! {
        thead {
            tr {
                th { @if is_array { "Index" } @else { "Name" } }
                th { "Value" }
                th { span.hidden { "Actions" } }
            }
        }
        tbody { @for child in &outline.children { (row(at, child, is_array)) } }
    };

    html! { h3 { (title) } (table(title, &rows)) }
}

fn row(at: &Address, child: &JsonChild, is_array: bool) -> Html {
    let name = text::preview(&child.name.0);

    html! {
        tr {
            td.bytes.index[is_array] { (name) }
            td.bytes {
                @if let Some(value) = &child.value { (preview(value)) }
                @else if let Some(size) = child.memory_bytes { span.badge { (bytes(size)) } }
            }
            td {
                @if let Some(path) = &child.path {
                    @let there = at.with_element(Some(&Blob(path.clone().into_bytes())));
                    div.actions {
                        a.button.plain.small href=(there.url("/edit", &[]))
                            aria-label={ "Open " (name) } { "Open" }
                        a.button.plain.small.danger href=(there.url("/delete", &[]))
                            aria-label={ "Remove " (name) } { "Remove" }
                    }
                } @else {
                    p.hint { "Too long to open here" }
                }
            }
        }
    }
}

/// Renders the form that adds to an object or array. A refused form keeps the `json_type` that it
/// was sent with, because the value may have changed or disappeared since.
pub(super) fn add_form(
    caller: &SessionUser,
    at: &Address,
    json_type: &str,
    form: &FormState,
) -> Html {
    let json_type = form.value("json_type", json_type);
    let title = match json_type {
        "object" => "Add member",
        "array" => "Add element",
        _ => return form.alert(),
    };

    let hidden = [
        ("action", "add"),
        ("kind", "json"),
        ("json_type", json_type),
    ];
    let content = html! {
        @if json_type == "object" { (form.input("new-name", "new_name", "Name")) }
        (form.textarea("new-value", "value", "New value").hint(r#"JSON, such as "text", 1 or {}."#))
        (form.error_at(""))
        div.actions { button { (title) } }
    };
    html! { section.card { h2 { (title) } (edit_form(caller, at, &hidden, &content)) } }
}
