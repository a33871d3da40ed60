//! Renders form fields, their validation errors, and confirmation pages.
//!
//! Invariants:
//! - A rejected form is shown again with the submitted values, except for passwords.
//! - An error is shown at its field, which is marked invalid. It gets the focus, unless the form
//!   can have several errors and lists them at its top.

use axum::http::StatusCode;
use axum::response::Response;
use maud::{Html, Output, ToHtml, html};

use pontoon_common::input;
use pontoon_console_provisioning::Error;

use super::layout::{Fields, csrf_field, field, log_failure};
use super::problem::status_and_code;
use super::user::SessionUser;

/// The state of a page's forms: empty on a first visit, or holding the input and error of a
/// submission that was refused.
#[derive(Default)]
pub(crate) struct FormState(Option<Refusal>);

struct Refusal {
    fields: Fields,
    /// The name of the field at fault; empty for the form as a whole.
    at: String,
    message: String,
    status: StatusCode,
}

static FRESH: FormState = FormState(None);

impl FormState {
    /// Creates the state for a refused submission of `fields`. `at` names the field at fault, and
    /// is empty if the error concerns the whole form.
    pub(crate) fn refused(fields: &Fields, at: &str, error: &Error) -> FormState {
        log_failure(error);
        FormState(Some(Refusal {
            fields: fields.clone(),
            at: at.into(),
            message: error.to_string(),
            status: status_and_code(error).0,
        }))
    }

    /// Returns the state for the page's form with this `action`: `self` if that form is the one
    /// that was refused, and otherwise an empty state.
    pub(crate) fn of(&self, action: &str) -> &FormState {
        if self.value("action", "") == action {
            self
        } else {
            &FRESH
        }
    }

    pub(crate) fn is_refused(&self) -> bool {
        self.0.is_some()
    }

    /// Whether the submission was refused because of a conflict (status 409), not invalid input.
    pub(crate) fn is_conflict(&self) -> bool {
        matches!(&self.0, Some(refusal) if refusal.status == StatusCode::CONFLICT)
    }

    /// The value that was sent for a field, or else `default`.
    pub(crate) fn value<'a>(&'a self, name: &str, default: &'a str) -> &'a str {
        let sent = self.0.as_ref().and_then(|refusal| refusal.fields.get(name));
        sent.map_or(default, String::as_str)
    }

    /// Returns the error message if the field `name` caused the refusal.
    pub(crate) fn message_at(&self, name: &str) -> Option<&str> {
        let refusal = self.0.as_ref().filter(|refusal| refusal.at == name)?;
        Some(&refusal.message)
    }

    /// Renders the error of a control that is not a [`Field`].
    pub(crate) fn error_at(&self, name: &str) -> Html {
        html! {
            @if let Some(message) = self.message_at(name) {
                p.field-error role="alert" { (message) }
            }
        }
    }

    /// Renders an error that belongs to no field, as a notice for the top of the page.
    pub(crate) fn alert(&self) -> Html {
        html! {
            @if let Some(message) = self.message_at("") {
                p.notice.error role="alert" { (message) }
            }
        }
    }

    /// Sets the page's HTTP status to that of the error, if a submission was refused.
    pub(crate) fn respond(&self, mut page: Response) -> Response {
        if let Some(refusal) = &self.0 {
            *page.status_mut() = refusal.status;
        }
        page
    }

    pub(crate) fn input<'a>(&'a self, id: &'a str, name: &'a str, label: &'a str) -> Field<'a> {
        Field {
            form: self,
            control: Control::Input,
            id,
            name,
            label,
            value: String::new(),
            kind: "text",
            hint: None,
            code: None,
            error: None,
            placeholder: None,
            step: None,
            maxlength: None,
            autocomplete: "off",
            is_required: false,
            is_disabled: false,
        }
    }

    pub(crate) fn textarea<'a>(&'a self, id: &'a str, name: &'a str, label: &'a str) -> Field<'a> {
        Field {
            control: Control::Textarea,
            ..self.input(id, name, label)
        }
    }

    /// Creates a checkbox, which sends `yes` if it is checked.
    pub(crate) fn checkbox<'a>(&'a self, id: &'a str, name: &'a str, label: &'a str) -> Field<'a> {
        Field {
            control: Control::Checkbox,
            ..self.input(id, name, label)
        }
    }

    /// Creates a drop-down list of values with their labels.
    pub(crate) fn select<'a, V: ToString, L: ToString>(
        &'a self,
        id: &'a str,
        name: &'a str,
        label: &'a str,
        options: impl IntoIterator<Item = (V, L)>,
    ) -> Field<'a> {
        let texts = |(value, label): (V, L)| (value.to_string(), label.to_string());
        Field {
            control: Control::Select(options.into_iter().map(texts).collect()),
            ..self.input(id, name, label)
        }
    }
}

enum Control {
    Input,
    Textarea,
    Checkbox,
    Select(Vec<(String, String)>),
}

/// A builder for a form control, which is rendered with its label, hint and error.
pub(crate) struct Field<'a> {
    form: &'a FormState,
    control: Control,
    id: &'a str,
    name: &'a str,
    label: &'a str,
    value: String,
    kind: &'a str,
    hint: Option<&'a str>,
    code: Option<&'a str>,
    error: Option<String>,
    placeholder: Option<&'a str>,
    step: Option<&'a str>,
    maxlength: Option<usize>,
    autocomplete: &'a str,
    is_required: bool,
    is_disabled: bool,
}

impl<'a> Field<'a> {
    /// Sets the initial value. After a refused submission, the submitted value is shown instead.
    pub(crate) fn value(mut self, value: impl ToString) -> Self {
        self.value = value.to_string();
        self
    }

    /// Sets the input's `type` attribute.
    pub(crate) fn kind(mut self, kind: &'a str) -> Self {
        self.kind = kind;
        self
    }

    pub(crate) fn hint(mut self, hint: &'a str) -> Self {
        self.hint = Some(hint);
        self
    }

    /// Sets the field's name in the API, which is shown in small print after the label.
    pub(crate) fn code(mut self, code: Option<&'a str>) -> Self {
        self.code = code;
        self
    }

    /// Sets the field's error, in a form that can have several.
    pub(crate) fn error(mut self, error: Option<String>) -> Self {
        self.error = error;
        self
    }

    pub(crate) fn placeholder(mut self, placeholder: &'a str) -> Self {
        self.placeholder = Some(placeholder);
        self
    }

    /// Sets the input's `step` attribute.
    pub(crate) fn attr_step(mut self, step: &'a str) -> Self {
        self.step = Some(step);
        self
    }

    pub(crate) fn maxlength(mut self, maxlength: usize) -> Self {
        self.maxlength = Some(maxlength);
        self
    }

    pub(crate) fn autocomplete(mut self, autocomplete: &'a str) -> Self {
        self.autocomplete = autocomplete;
        self
    }

    pub(crate) fn required(mut self) -> Self {
        self.is_required = true;
        self
    }

    pub(crate) fn disabled(mut self, is_disabled: bool) -> Self {
        self.is_disabled = is_disabled;
        self
    }

    fn shown_value(&self) -> &str {
        match self.control {
            _ if self.kind == "password" => "",
            // A browser does not send a checkbox that is not checked.
            Control::Checkbox if self.form.is_refused() => self.form.value(self.name, ""),
            _ => self.form.value(self.name, &self.value),
        }
    }
}

impl ToHtml for Field<'_> {
    fn append_html_to(&self, output: &mut Output) {
        output.push(self.render());
    }
}

impl Field<'_> {
    fn render(&self) -> Html {
        let id = self.id;
        let name = self.name;
        let value = self.shown_value();
        let error = self.form.message_at(name).or(self.error.as_deref());

        let hint_id = format!("{id}-hint");
        let error_id = format!("{id}-error");
        let notes = [error.and(Some(&*error_id)), self.hint.and(Some(&*hint_id))];
        let notes = notes.into_iter().flatten().collect::<Vec<_>>().join(" ");
        let notes = (!notes.is_empty()).then_some(notes.as_str());
        let has_focus = self.form.message_at(name).is_some();
        let invalid = error.and(Some("true"));
        let label = html! {
            label for=(id) { (self.label) @if let Some(code) = self.code { " " small { (code) } } }
        };

        html! {
            div.field.check[matches!(self.control, Control::Checkbox)] {
                @match &self.control {
                    Control::Input => {
                        (label)
                        input id=(id) name=(name) type=(self.kind) value=(value)
                            placeholder=[self.placeholder] step=[self.step]
                            maxlength=[self.maxlength] autocomplete=(self.autocomplete)
                            autocapitalize="none" spellcheck="false"
                            required[self.is_required] disabled[self.is_disabled]
                            aria-describedby=[notes] aria-invalid=[invalid] autofocus[has_focus];
                    }
                    Control::Textarea => {
                        (label)
                        textarea id=(id) name=(name) rows="6" placeholder=[self.placeholder]
                            maxlength=[self.maxlength] autocapitalize="none" spellcheck="false"
                            required[self.is_required] disabled[self.is_disabled]
                            aria-describedby=[notes] aria-invalid=[invalid] autofocus[has_focus] {
                            // Browsers drop a line break right after `<textarea>`. Add one, so that
                            // a leading line break in the value is preserved.
                            "\n" (value)
                        }
                    }
                    Control::Checkbox => {
                        input id=(id) name=(name) type="checkbox" value="yes"
                            checked[value == "yes"] required[self.is_required]
                            disabled[self.is_disabled] aria-describedby=[notes]
                            aria-invalid=[invalid] autofocus[has_focus];
                        (label)
                    }
                    Control::Select(options) => {
                        (label)
                        @let chosen = input::find(value, options.iter().map(|o| o.0.as_str()));
                        select id=(id) name=(name) disabled[self.is_disabled]
                            aria-describedby=[notes] aria-invalid=[invalid] autofocus[has_focus] {
                            @for (option, text) in options {
                                option value=(option) selected[chosen == Some(option.as_str())] {
                                    (text)
                                }
                            }
                        }
                    }
                }
                @if let Some(error) = error { p.field-error id=(error_id) role="alert" { (error) } }
                @if let Some(hint) = self.hint { p.hint id=(hint_id) { (hint) } }
            }
        }
    }
}

/// A confirmation page for an action that is disruptive or cannot be undone.
pub(crate) struct Confirmation<'a> {
    pub title: &'a str,
    pub consequences: Html,
    /// The path that the form is posted to.
    pub action: &'a str,
    /// The form's hidden fields.
    pub hidden: &'a [(&'a str, &'a str)],
    /// The service name that the user must type into the field `name`, if any.
    pub type_name: Option<&'a str>,
    pub button: &'a str,
    /// The path that "Cancel" leads to.
    pub cancel: &'a str,
}

impl Confirmation<'_> {
    pub(crate) fn card(&self, caller: &SessionUser, form: &FormState) -> Html {
        html! {
            form.card.confirm method="post" action=(self.action) {
                (csrf_field(caller))
                @for (name, value) in self.hidden { input type="hidden" name=(name) value=(value); }
                h2 { (self.title) }
                (self.consequences)
                @if let Some(name) = self.type_name {
                    @let label = format!("Type the service name ({name}) to confirm");
                    (form.input("confirm", "name", &label).required())
                }
                (form.error_at(""))
                div.actions {
                    button.danger { (self.button) }
                    a.button.plain href=(self.cancel) { "Cancel" }
                }
            }
        }
    }
}

/// Checks that the user confirmed an action by typing the service's `name`. `verb` completes the
/// error message "nothing was ...".
pub(crate) fn check_typed_name(fields: &Fields, name: &str, verb: &str) -> Result<(), Error> {
    let typed = field(fields, "name");
    // Ignore differences in spacing, because a browser collapses spaces in the displayed name.
    // Letter case must match, because two service names may differ only in case.
    let words = input::trim(typed).split_whitespace();
    if words.eq(input::trim(name).split_whitespace()) {
        return Ok(());
    }
    Err(Error::Invalid(format!(
        "{typed:?} does not match the service name {name:?}; nothing was {verb}"
    )))
}

/// The name of the form field that caused an error, and the error. The name is empty if the error
/// concerns the whole form.
pub(crate) struct FieldError(pub &'static str, pub Error);

impl From<Error> for FieldError {
    fn from(error: Error) -> FieldError {
        FieldError("", error)
    }
}

/// Assigns an error to a form's field.
pub(crate) trait AtField<T> {
    fn at(self, name: &'static str) -> Result<T, FieldError>;
}

impl<T> AtField<T> for Result<T, Error> {
    fn at(self, name: &'static str) -> Result<T, FieldError> {
        self.map_err(|error| FieldError(name, error))
    }
}

/// This implementation is for the parsers in [`input`], which return their errors as strings.
impl<T> AtField<T> for Result<T, String> {
    fn at(self, name: &'static str) -> Result<T, FieldError> {
        self.map_err(|message| FieldError(name, Error::Invalid(message)))
    }
}

impl FieldError {
    /// Converts the error into the state for showing the form again. Returns the error itself if
    /// different input cannot help: the service does not exist, or permission is denied.
    pub(crate) fn into_form(self, fields: &Fields) -> Result<FormState, Error> {
        match self {
            FieldError(_, error @ (Error::NoService(_) | Error::Forbidden(_))) => Err(error),
            FieldError(at, error) => Ok(FormState::refused(fields, at, &error)),
        }
    }
}

/// Returns the error for a submitted `action` that the page does not support.
pub(crate) fn unknown_action(action: &str) -> FieldError {
    Error::Invalid(format!("unknown action {action:?}")).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sent(fields: &[(&str, &str)]) -> Fields {
        let owned = |(name, value): &(&str, &str)| (name.to_string(), value.to_string());
        fields.iter().map(owned).collect()
    }

    fn shown(field: Field) -> String {
        field.render().into_string()
    }

    #[test]
    fn a_refused_form_keeps_its_values_and_marks_the_field() {
        let fields = sent(&[("action", "add"), ("name", "\"<b>"), ("role", "ADMIN")]);
        let state = FormState::refused(&fields, "name", &Error::Invalid("bad <name>".into()));
        let form = state.of("add");
        let name = shown(form.input("n", "name", "Name").value("initial"));
        for part in [
            r#"value="&quot;&lt;b&gt;""#,
            r#"aria-describedby="n-error" aria-invalid="true" autofocus"#,
            "bad &lt;name&gt;",
        ] {
            assert!(name.contains(part), "{name}");
        }
        let role = shown(form.select("r", "role", "Role", [("viewer", "V"), ("admin", "A")]));
        assert!(role.contains(r#"value="admin" selected"#), "{role}");
        assert!(!role.contains("aria-invalid"), "{role}");
        assert!(!shown(form.checkbox("c", "keep", "Keep").value("yes")).contains("checked"));

        let other = shown(
            state
                .of("rename")
                .input("n", "name", "Name")
                .value("initial"),
        );
        assert!(
            other.contains(r#"value="initial""#) && !other.contains("bad"),
            "{other}"
        );
    }

    #[test]
    fn a_password_is_not_sent_back() {
        let fields = sent(&[("password", "hunter2")]);
        let form = FormState::refused(&fields, "password", &Error::Invalid("too short".into()));
        let field = shown(form.input("p", "password", "Password").kind("password"));
        assert!(
            field.contains("too short") && !field.contains("hunter2"),
            "{field}"
        );
    }

    #[test]
    fn a_typed_name_may_differ_only_in_spacing() {
        let check = |typed| check_typed_name(&sent(&[("name", typed)]), "my  cache", "deleted");
        assert!(check(" my cache ").is_ok());
        for wrong in ["", "My cache", "mycache"] {
            let error = check(wrong).unwrap_err().to_string();
            assert!(error.ends_with("nothing was deleted"), "{error}");
        }
    }
}
