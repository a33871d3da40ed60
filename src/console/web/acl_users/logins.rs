//! The page of a user's client certificates and token rules.
//!
//! Invariant: a private key appears only in the response to the form that requested it.

use std::collections::BTreeSet;

use axum::response::Response;
use maud::{Html, html};

use pontoon_common::input;
use pontoon_console_provisioning::Error;
use pontoon_console_service_admin::logins::ServiceLogins;
use pontoon_console_service_admin::logins::certificates::{
    Certificate, DEFAULT_DAYS, NewCertificate,
};
use pontoon_console_service_admin::logins::tokens::{KeyStatus, TokenRule, parse_ca, parse_claims};

use crate::forms::{AtField, Confirmation, FieldError, FormState, unknown_action};
use crate::layout::{Fields, copy_button, csrf_field, field, link, plural, table, time};
use crate::notice::redirect_with_notice;
use crate::standby;
use crate::tabs::{Tab, tab_page, unavailable};
use crate::user::SessionUser;

/// The actions of this page's forms.
pub(super) const ACTIONS: [&str; 5] = [
    "issue",
    "revoke",
    "add-rule",
    "remove-rule",
    "remove-password",
];

/// The path of the page for the user `name`.
pub(super) fn path(id: &str, name: &str) -> String {
    link(&Tab::Users.path(id), &[("logins", name)])
}

/// Describes the certificates and token rules of a user, for the list of users.
pub(super) fn summary(logins: &ServiceLogins, name: &str) -> Html {
    let is_valid = |c: &&Certificate| c.user == name && c.revoked_ms.is_none();
    let valid = logins.certificates.iter().filter(is_valid).count();
    html! {
        @if valid > 0 { div { (plural(valid as u64, "certificate")) } }
        @for rule in logins.token_rules.iter().filter(|rule| rule.user == name) {
            div {
                "Tokens from " code { (rule.issuer) } (claims(rule))
                @if matches!(logins.key_errors.status(rule), KeyStatus::Failed(_)) {
                    span.badge.bad { "Keys cannot be fetched" }
                }
            }
        }
    }
}

fn claims(rule: &TokenRule) -> Html {
    html! {
        @for (name, value) in &rule.claims { div { code { (name) " = " (value.to_string()) } } }
    }
}

/// Renders the state of a rule's keys, for the table of rules.
fn keys(logins: &ServiceLogins, rule: &TokenRule) -> Html {
    html! {
        @match logins.key_errors.status(rule) {
            KeyStatus::Fixed => { "In the rule" }
            KeyStatus::Unknown => { "Not reported by this release" }
            KeyStatus::Fetching => { span.badge.warn { "Not fetched yet" } }
            KeyStatus::Fetched => { span.badge.good { "Fetched" } }
            KeyStatus::Failed(_) => { span.badge.bad { "Failed" } }
        }
        @if rule.ca.is_some() { div.hint { "Private CA" } }
    }
}

/// Explains why the keys of `rules` cannot be fetched, once for each issuer and cause.
fn key_problems(logins: &ServiceLogins, rules: &[&TokenRule]) -> Html {
    let mut problems = BTreeSet::new();
    for rule in rules {
        if let KeyStatus::Failed(error) = logins.key_errors.status(rule) {
            problems.insert((&rule.issuer, error));
        }
    }

    html! {
        @for (issuer, error) in problems {
            div.notice.error {
                p { "The primary cannot fetch the keys of " code { (issuer) } ": " (error) }
                p {
                    "Until it can, only keys that it has fetched earlier sign clients in. Check the "
                    "URL of the keys and the issuer's CA, and that the nodes can reach the issuer."
                }
            }
        }
    }
}

/// The page for one user.
pub(super) struct Page<'a> {
    caller: &'a SessionUser,
    id: &'a str,
    name: &'a str,
}

impl<'a> Page<'a> {
    pub(super) fn new(caller: &'a SessionUser, id: &'a str, name: &'a str) -> Page<'a> {
        Page { caller, id, name }
    }

    /// Renders the page, with a certificate that has just been issued.
    pub(super) async fn render(
        &self,
        state: &FormState,
        new: Option<&NewCertificate>,
    ) -> Result<Response, Error> {
        let Page { caller, id, name } = *self;
        let read = async {
            caller.operations.service_user(id, name).await?;
            caller.operations.logins(id).await
        };
        let logins = match read.await {
            // A new key or a refused form is shown even if the primary has become unreachable.
            Err(error) if new.is_none() && !state.is_refused() => return Err(error),
            logins => logins,
        };
        let may_change = caller.operations.may_manage_users(id).is_ok()
            && !standby::status::is_standby(caller, id);

        let body = html! {
            @if let Some(new) = new { (new_certificate(new)) }
            (state.alert())
            section.card {
                h2 { "Client certificates of " (name) }
                @match &logins {
                    Ok(logins) => { (self.certificates(&logins.certificates, may_change)) }
                    Err(error) => { (unavailable(error)) }
                }
                @if may_change { (self.form(&issue_fields(state.of("issue")))) }
            }
            section.card {
                h2 { "Token rules of " (name) }
                @if let Ok(logins) = &logins { (self.rules(logins, may_change)) }
                @if may_change { (self.form(&rule_fields(state.of("add-rule")))) }
            }
            @if may_change && name != "default" {
                section.card {
                    h2 { "Password" }
                    p.hint { "Without a password, this user needs a certificate or a token." }
                    (self.form(&html! {
                        button.plain.danger name="action" value="remove-password" {
                            "Remove password"
                        }
                    }))
                }
            }
        };
        Ok(state.respond(tab_page(caller, id, Tab::Users, &body)?))
    }

    fn form(&self, content: &Html) -> Html {
        html! {
            form method="post" action=(Tab::Users.path(self.id)) {
                (csrf_field(self.caller))
                input type="hidden" name="name" value=(self.name);
                (content)
            }
        }
    }

    /// Renders a button that applies `action` to the certificate or rule `target`.
    fn row_button(&self, action: &str, target: &str, text: &str, label: &str) -> Html {
        self.form(&html! {
            input type="hidden" name="target" value=(target);
            button.plain.small.danger name="action" value=(action) aria-label=(label) { (text) }
        })
    }

    fn certificates(&self, all: &[Certificate], may_change: bool) -> Html {
        let own: Vec<_> = all.iter().filter(|c| c.user == self.name).collect();
        if own.is_empty() {
            return html! { p { "This user has no certificates from the console." } };
        }

        let rows = html! {
            thead {
                tr {
                    th { "Serial number" } th { "Issued" } th { "Expires" }
                    th { span.hidden { "Actions" } }
                }
            }
            tbody {
                @for certificate in own {
                    @let serial = &certificate.serial;
                    tr {
                        td { code { (serial) } }
                        td { (time(certificate.issued_ms)) " by " (certificate.issued_by) }
                        td { (time(certificate.expires_ms)) }
                        td.number {
                            @if certificate.revoked_ms.is_some() {
                                span.badge.off { "Revoked" }
                            } @else if may_change {
                                @let label = format!("Revoke {serial}");
                                (self.row_button("revoke", serial, "Revoke", &label))
                            }
                        }
                    }
                }
            }
        };
        table("Client certificates", &rows)
    }

    fn rules(&self, logins: &ServiceLogins, may_change: bool) -> Html {
        let own: Vec<_> = logins
            .token_rules
            .iter()
            .filter(|rule| rule.user == self.name)
            .collect();
        if own.is_empty() {
            return html! { p { "This user has no token rules." } };
        }

        let rows = html! {
            thead {
                tr {
                    th { "Issuer" } th { "Audience" } th { "Claims" } th { "Keys" }
                    th { span.hidden { "Actions" } }
                }
            }
            tbody {
                @for rule in &own {
                    tr {
                        td { code { (rule.issuer) } }
                        td { code { (rule.audience) } }
                        td { (claims(rule)) }
                        td { (keys(logins, rule)) }
                        td.number {
                            @if may_change {
                                @let label = format!("Remove the rule for {}", rule.issuer);
                                @let id = rule.id().to_string();
                                (self.row_button("remove-rule", &id, "Remove", &label))
                            }
                        }
                    }
                }
            }
        };
        html! { (key_problems(logins, &own)) (table("Token rules", &rows)) }
    }

    /// Carries out one of the [`ACTIONS`].
    pub(super) async fn perform(&self, fields: &Fields) -> Result<Response, FieldError> {
        let Page { caller, id, name } = *self;
        let operations = &caller.operations;
        let action = field(fields, "action");
        let target = field(fields, "target");
        if field(fields, "confirm") != "yes"
            && let Some(card) = self.confirmation(action, target)
        {
            return Ok(tab_page(caller, id, Tab::Users, &card)?);
        }

        let result = match action {
            "issue" => {
                let days = input::days(field(fields, "days")).at("days")?;
                let new = operations
                    .issue_certificate(id, name, days)
                    .await
                    .at("days")?;
                return Ok(self.render(&FormState::default(), Some(&new)).await?);
            }
            "revoke" => {
                operations.revoke_certificate(id, target).await?;
                "The certificate was revoked."
            }
            "add-rule" => {
                let text = |name| input::trim(field(fields, name)).to_string();
                let rule = TokenRule {
                    user: name.into(),
                    issuer: text("issuer"),
                    audience: text("audience"),
                    claims: parse_claims(field(fields, "claims")).at("claims")?,
                    keys_url: Some(text("keys_url")).filter(|url| !url.is_empty()),
                    ca: parse_ca(field(fields, "ca")).at("ca")?,
                    ..TokenRule::default()
                };
                operations.add_token_rule(id, &rule).await?;
                "The token rule was added."
            }
            "remove-rule" => {
                operations.remove_token_rule(id, target).await?;
                "The token rule was removed."
            }
            "remove-password" => {
                operations.remove_user_password(id, name).await?;
                "The password was removed."
            }
            other => return Err(unknown_action(other)),
        };
        Ok(redirect_with_notice(&path(id, name), result))
    }

    /// Renders the question before an action that locks clients out.
    fn confirmation(&self, action: &str, target: &str) -> Option<Html> {
        let (button, consequences) = match action {
            "revoke" => (
                "Revoke certificate",
                "Clients that use this certificate are disconnected. This cannot be undone.",
            ),
            "remove-rule" => (
                "Remove token rule",
                "Clients that signed in through this rule are disconnected.",
            ),
            "remove-password" => (
                "Remove password",
                "Clients can no longer sign in with the password. Open connections stay open.",
            ),
            _ => return None,
        };

        let confirmation = Confirmation {
            title: &format!("{button} of {}?", self.name),
            consequences: html! { p { (consequences) } },
            action: &Tab::Users.path(self.id),
            hidden: &[
                ("action", action),
                ("name", self.name),
                ("target", target),
                ("confirm", "yes"),
            ],
            type_name: None,
            button,
            cancel: &path(self.id, self.name),
        };
        Some(confirmation.card(self.caller, &FormState::default()))
    }
}

fn new_certificate(new: &NewCertificate) -> Html {
    html! {
        section.card {
            h2 { "New certificate" }
            p.notice.success role="status" {
                "Copy the private key now; it will not be shown again."
            }
            @if !new.changed_settings.is_empty() {
                p { "Changed settings: " code { (new.changed_settings.join(" ")) } }
            }
            @for (id, title, text) in [
                ("certificate", "Certificate", &new.certificate),
                ("private-key", "Private key", &new.key),
            ] {
                h3 { (title) }
                div.pem {
                    pre id=(id) { (text) }
                    (copy_button(text, &format!("the {}", title.to_lowercase())))
                }
            }
        }
    }
}

fn issue_fields(form: &FormState) -> Html {
    html! {
        div.fields {
            (form.input("days", "days", "Valid for (days)").value(DEFAULT_DAYS).required())
            button name="action" value="issue" { "Issue certificate" }
        }
        p.hint {
            "Issuing turns on logins by certificate if they are off. That also applies to your own "
            "CAs in the setting tls-client-ca."
        }
    }
}

fn rule_fields(form: &FormState) -> Html {
    html! {
        (form.input("issuer", "issuer", "Issuer").placeholder("https://id.example.com").required()
            .hint("The claim iss of the tokens."))
        (form.input("audience", "audience", "Audience").required()
            .hint("The claim aud. Choose a value that only this service accepts."))
        (form.textarea("claims", "claims", "Required claims").required()
            .placeholder("sub=system:serviceaccount:shop:web")
            .hint("One NAME=VALUE per line. A token must have all of them. A value \
                   that ends in * is a prefix."))
        (form.input("keys-url", "keys_url", "URL of the issuer's keys")
            .hint("Leave this empty for OpenID discovery. Enter kubernetes for the service \
                   accounts of the cluster that runs this service."))
        (form.textarea("issuer-ca", "ca", "CA of the issuer's HTTPS server")
            .placeholder("-----BEGIN CERTIFICATE-----")
            .hint("The certificate of a private CA, as PEM text. Leave this empty to trust the \
                   CAs of the nodes' operating system."))
        button name="action" value="add-rule" { "Add token rule" }
    }
}
