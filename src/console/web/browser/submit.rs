//! Handles the forms of the Data tab: converts a submitted form to a `KeyEdit`, applies it, and
//! shows the result or the error.
//!
//! Invariants:
//! - A form that changes a value must include the version (a hash) of the value that it displayed.
//! - After a conflict, the form is given the value's new version, which lets the user overwrite it,
//!   only if the page also displays the whole new value.
//! - When a sorted set member is edited, a score that the user did not change is not taken from the
//!   form, so a concurrent change of the score is kept.

use axum::extract::Form;
use axum::response::Response;
use maud::html;

use pontoon_console_provisioning::Error;
use pontoon_console_service_admin::browser::blob::Blob;
use pontoon_console_service_admin::browser::edit::{EditAction, KeyEdit, Refusal};
use pontoon_console_service_admin::browser::keys::DataType;
use pontoon_console_service_admin::browser::values::version;

use super::address::{Address, data_type, number};
use super::frame::tab;
use super::text::Format;
use super::{editor, json, key};
use crate::forms::FormState;
use crate::layout::{Fields, PageResult, capitalized, field};
use crate::notice::redirect_with_notice;
use crate::problem::{Path, Query};
use crate::user::SessionUser;

/// Handles a submitted edit form: applies the edit, or shows the form again with the error.
pub(super) async fn submit(
    caller: SessionUser,
    Path(id): Path<String>,
    Query(query): Query<Fields>,
    Form(fields): Form<Fields>,
) -> PageResult {
    caller.check_csrf(field(&fields, "csrf"))?;
    let submission = caller.operations.may_browse(&id).and_then(|()| {
        let action = field(&fields, "action");
        let unknown = |_| Error::Invalid(format!("unknown action {action:?}"));
        Ok(Submission {
            at: Address::parse(&id, &query)?,
            action: action.parse().map_err(unknown)?,
            kind: data_type(&fields, "kind")?,
            fields: &fields,
        })
    });
    let submission = submission.map_err(|error| tab(&caller, &id, Err(error)))?;

    Ok(match submission.apply(&caller).await {
        Ok(result) => result,
        Err(rejection) => submission.refused(&caller, rejection).await,
    })
}

/// Why a form was rejected: the name of the field at fault (empty if none), and the error.
struct Rejection(String, Error);

impl From<Error> for Rejection {
    fn from(error: Error) -> Rejection {
        Rejection(String::new(), error)
    }
}

/// A submitted form.
struct Submission<'a> {
    at: Address,
    action: EditAction,
    kind: Option<DataType>,
    fields: &'a Fields,
}

impl Submission<'_> {
    /// Decodes the text field `name` into bytes, according to the form's `format` field.
    fn bytes(&self, name: &str) -> Result<Option<Blob>, Rejection> {
        let invalid = |at: &str, message: String| Rejection(at.into(), Error::Invalid(message));
        let format = match field(self.fields, "format") {
            "" => Ok(Format::Text),
            other => other.parse::<Format>(),
        };
        let unknown = "unknown format; expected text, crlf or escaped";
        let format = format.map_err(|_| invalid("format", unknown.into()))?;
        let decoded = self
            .fields
            .get(name)
            .map(|text| format.decode(text).map(Blob));
        decoded
            .transpose()
            .map_err(|message| invalid(name, message))
    }

    /// Collects the fields and values of a new stream entry, skipping rows that were left empty.
    fn entry_fields(&self) -> Result<Vec<Blob>, Rejection> {
        let mut all = Vec::new();
        for n in 1..=editor::ENTRY_FIELDS_MAX {
            let name = self.bytes(&format!("field-{n}"))?.unwrap_or_default();
            let value = self.bytes(&format!("value-{n}"))?.unwrap_or_default();
            if !name.0.is_empty() || !value.0.is_empty() {
                all.extend([name, value]);
            }
        }
        Ok(all)
    }

    /// The text of an optional field, unless it was left empty.
    fn optional(&self, name: &str) -> Option<String> {
        let text = field(self.fields, name).trim();
        (!text.is_empty()).then(|| text.into())
    }

    /// Whether the form edits a sorted set's member and the user left the score unchanged.
    fn keeps_score(&self) -> bool {
        let score = field(self.fields, "value").trim().as_bytes();

        self.kind == Some(DataType::Zset)
            && self.fields.contains_key("new_name")
            && version(score, 0, score.len() as u64) == field(self.fields, "version")
    }

    fn edit(&self) -> Result<KeyEdit, Rejection> {
        let fields = self.fields;
        let at = &self.at;
        let mut edit = if self.action == EditAction::Create {
            let db = number(fields, "db").map_err(|error| Rejection("db".into(), error))?;
            KeyEdit::new(self.action, db, self.bytes("key")?.unwrap_or_default())
        } else {
            KeyEdit::new(self.action, at.db, at.key()?)
        };

        edit.kind = self.kind;
        // Ignore `ttl` when removing an expiry: the form sends that field with both of its buttons.
        if self.action != EditAction::Persist {
            edit.ttl = self.optional("ttl");
        }
        edit.field_ttl = self.optional("field_ttl");
        edit.value = self.bytes("value")?;

        let is_json = self.kind == Some(DataType::Json);
        match self.action {
            EditAction::Add if is_json => {
                edit.name = at.element.clone();
                edit.new_name = self.bytes("new_name")?;
            }
            // A JSON value that is too large to display has no version.
            EditAction::Remove if is_json && !fields.contains_key("version") => {
                edit.name = at.element.clone();
            }
            EditAction::Create | EditAction::Add => {
                edit.name = self.bytes("name")?;
                edit.head = fields.get("end").map(|end| end == "head");
                if self.kind == Some(DataType::Stream) {
                    edit.name.take_if(|id| id.0.trim_ascii().is_empty());
                    edit.fields = Some(self.entry_fields()?);
                }
            }
            EditAction::Update | EditAction::Remove => {
                edit.name = at.element.clone();
                edit.new_name = self.bytes("new_name")?;
                if self.keeps_score() {
                    edit.value = None;
                } else if !matches!(self.kind, Some(DataType::Set | DataType::Stream)) {
                    edit.version = Some(field(fields, "version").into());
                    edit.offset = Some(number(fields, "offset")?);
                    edit.length = Some(number(fields, "length")?);
                }
            }
            EditAction::Expire | EditAction::Persist => edit.name = at.element.clone(),
            EditAction::Delete => {}
        }
        Ok(edit)
    }

    /// Applies the edit and redirects to the page that shows its result.
    async fn apply(&self, caller: &SessionUser) -> Result<Response, Rejection> {
        let edit = self.edit()?;
        let result = caller.operations.edit_key(&self.at.service, &edit).await;
        let result = result.map_err(|Refusal { field, error, .. }| {
            Rejection(
                if field == "fields" { "field-1" } else { field }.into(),
                error,
            )
        })?;

        let mut message = capitalized(&result.outcome) + ".";
        if !result.exists && self.action == EditAction::Remove {
            message += " The key had nothing else in it and was deleted.";
        }

        let mut next = self.at.with_key(result.exists.then_some(&edit.key));
        next.db = edit.db;
        if result.kind == DataType::Json && result.exists {
            next.element = match self.action {
                EditAction::Remove => json::parent(&self.at),
                _ => self.at.element.clone(),
            };
        }

        let page = if next.element.is_some() { "/edit" } else { "" };
        let is_part = matches!(result.kind, DataType::String | DataType::Json)
            && self.fields.contains_key("part");
        let offset = if is_part {
            field(self.fields, "offset")
        } else {
            ""
        };
        Ok(redirect_with_notice(
            &next.url(page, &[("offset", offset)]),
            &message,
        ))
    }

    /// Renders a rejected form again, with the user's input and with the error next to its field.
    async fn refused(&self, caller: &SessionUser, rejection: Rejection) -> Response {
        let at = &self.at;
        let kind = self.kind.unwrap_or(DataType::String);
        let Rejection(at_fault, error) = rejection;
        let is_stale = at_fault == "version" && self.action == EditAction::Update;
        let is_hidden = matches!(
            &*at_fault,
            "action" | "kind" | "version" | "offset" | "length"
        );
        let at_fault = match &*at_fault {
            _ if is_stale => "value",
            name if !is_hidden && self.fields.contains_key(name) => name,
            _ => "",
        };

        let form = FormState::refused(self.fields, at_fault, &error);
        let body = match self.action {
            EditAction::Create => editor::create_form(caller, at, kind, &form),
            EditAction::Update => {
                let mut fields = self.fields.clone();
                let mut current = None;
                // After a conflict, show the current value and allow saving over it. Lists and
                // arrays are excluded: after a push or pop, an index refers to another element.
                if is_stale
                    && kind != DataType::List
                    && (kind != DataType::Json || json::is_stable(at))
                    && let Ok(read) = key::read_element(caller, at, &Fields::new()).await
                {
                    let was_whole = !fields.contains_key("part");
                    current = read.1.value.filter(|value| was_whole && value.is_whole());
                }
                let newer = current.iter().flat_map(editor::version_fields);
                fields.extend(newer.map(|(name, value)| (name.to_string(), value)));
                let content = html! {
                    (editor::update_form(caller, at, kind, &fields, &form))
                    @if let Some(current) = &current {
                        h3 { "Current value" }
                        (key::read_only(current))
                        p.hint { "Save again to replace it with your text." }
                    } @else if is_stale {
                        p.hint { "Copy your changes, then go back to the key to load it again." }
                    }
                };
                key::element_card(at, kind, &content)
            }
            EditAction::Remove | EditAction::Delete => html! {
                (key::back_to_key(at))
                p.notice.error role="alert" { (error.to_string()) }
            },
            EditAction::Add | EditAction::Expire | EditAction::Persist => {
                let view = match at.element {
                    Some(_) => key::element_cards(caller, at, &Fields::new(), &form).await,
                    None => key::view(caller, at, &Fields::new(), &form).await,
                };
                // Render the form on its own if the key is gone or has changed type, because the
                // key's page would then not include it.
                match (view, self.action) {
                    (Ok(view), _) if !is_hidden => view,
                    (_, EditAction::Add) if kind == DataType::Json => {
                        json::add_form(caller, at, "", &form)
                    }
                    (_, EditAction::Add) => editor::add_form(caller, at, kind, &form),
                    _ => editor::expiry_form(caller, at, None, &form),
                }
            }
        };
        form.respond(tab(caller, &at.service, Ok(body)))
    }
}
