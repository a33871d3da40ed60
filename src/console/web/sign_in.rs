//! Sign-in and sign-out.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{Extension, Form, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Redirect, Response};
use axum_extra::extract::CookieJar;
use maud::{Html, html};
use serde::Deserialize;

use pontoon_console_controller::Console;
use pontoon_console_controller::auth::{self, Refused};
use pontoon_console_controller::proxy::ClientAddress;
use pontoon_console_controller::sso::SingleSignOn;
use pontoon_console_db::{NewEvent, SIGN_IN};
use pontoon_console_provisioning::Error;
use pontoon_console_provisioning::names::MAIN;
use pontoon_control::model::Principal;

use super::deep_link::take_target;
use super::layout::{Fields, PageResult, error_response, field, page};
use super::user::{
    COOKIE, FORM_COOKIE, SessionUser, cookie, cookie_token, expired_cookie, new_cookie, verify_csrf,
};

/// Shows the sign-in form, or redirects a user who is already signed in.
pub(crate) async fn show(
    State(console): State<Arc<Console>>,
    caller: Option<SessionUser>,
    headers: HeaderMap,
) -> Response {
    match caller {
        Some(_) => {
            let (target, cookies) = take_target(&headers);
            (cookies, Redirect::to(target)).into_response()
        }
        None => form_response(&console, StatusCode::OK, &headers, auth::OPERATOR, None),
    }
}

fn form_response(
    console: &Console,
    status: StatusCode,
    headers: &HeaderMap,
    name: &str,
    problem: Option<&str>,
) -> Response {
    let token = cookie_token(headers, FORM_COOKIE);
    let page = form(console.sso(), &token, name, problem);
    let cookies = CookieJar::new().add(new_cookie(FORM_COOKIE, token));
    (status, cookies, page).into_response()
}

fn form(sso: Option<&SingleSignOn>, token: &str, name: &str, problem: Option<&str>) -> Html {
    let expects_password = sso.is_none() || problem.is_some();
    let body = html! {
        form.card.narrow method="post" action="/sign-in" {
            input type="hidden" name="csrf" value=(token);
            h1 { "Sign in" }
            @if let Some(sso) = sso {
                // This is a link, because the CSP does not let a form redirect to another site.
                p { a.button href=(sso.start_url()) { "Sign in with " (sso.label()) } }
                p.hint { "Or use a local account:" }
            }
            div.field {
                label for="name" { "Name" }
                input #name name="name" required maxlength="64" value=(name)
                    autocomplete="username" autocapitalize="none";
            }
            div.field {
                label for="password" { "Password" }
                input #password type="password" name="password" required autofocus[expects_password]
                    autocomplete="current-password" aria-invalid=[problem.and(Some("true"))]
                    aria-describedby=[problem.and(Some("password-error"))];
                @if let Some(problem) = problem {
                    p #password-error .field-error role="alert" { (problem) }
                }
                p.hint {
                    "The initial password of the operator account is in the file "
                    code.nowrap { "operator-password" } " in the console's directory."
                }
            }
            button class=[sso.and(Some("plain"))] { "Sign in" }
        }
    };
    page("Sign in", None, &body)
}

/// The fields of the sign-in form.
#[derive(Deserialize)]
pub(crate) struct SignIn {
    csrf: String,
    name: String,
    password: String,
}

/// Checks the credentials and starts a session.
pub(crate) async fn submit(
    State(console): State<Arc<Console>>,
    Extension(client): Extension<ClientAddress>,
    headers: HeaderMap,
    Form(sent): Form<SignIn>,
) -> PageResult {
    verify_csrf(cookie(&headers, FORM_COOKIE).unwrap_or(""), &sent.csrf)?;

    let fail = |error: anyhow::Error| error_response(None, &Error::Failed(error));
    let checked = console
        .auth
        .check_client(client, &sent.name, &sent.password)
        .await;

    let (status, problem) = match checked.map_err(fail)? {
        Ok(member) => return start_session(&console, &member, client.ip, &headers).map_err(fail),
        Err(Refused::Wrong) => {
            note_failure(&console, &sent.name, client.ip).map_err(fail)?;
            (StatusCode::FORBIDDEN, "Incorrect name or password.".into())
        }
        Err(Refused::TooMany(seconds)) => (
            StatusCode::TOO_MANY_REQUESTS,
            format!("Too many sign-in attempts. Try again in {seconds} seconds."),
        ),
    };
    let form = form_response(&console, status, &headers, &sent.name, Some(&problem));
    Ok(form)
}

fn start_session(
    console: &Console,
    member: &Principal,
    from: IpAddr,
    headers: &HeaderMap,
) -> anyhow::Result<Response> {
    let session = auth::begin(&console.store, member)?;
    console.events.note_event(NewEvent {
        service: None,
        org: &member.org,
        by: &member.name,
        kind: SIGN_IN,
        text: &format!("signed in from {from}"),
    });

    let (target, cookies) = take_target(headers);
    let cookies = cookies
        .add(new_cookie(COOKIE, session))
        .add(expired_cookie(FORM_COOKIE));
    Ok((cookies, Redirect::to(target)).into_response())
}

/// Records a failed sign-in in the member's organization. An unknown name is omitted, because it
/// may be a password typed into the wrong field.
fn note_failure(console: &Console, name: &str, from: IpAddr) -> anyhow::Result<()> {
    let member = console.auth.find_member(name)?;
    let text = match &member {
        Some(member) => format!("failed sign-in as {} from {from}", member.name),
        None => format!("failed sign-in from {from}"),
    };
    console.events.note_event(NewEvent {
        service: None,
        org: member.as_ref().map_or(MAIN, |member| &member.org),
        by: "",
        kind: SIGN_IN,
        text: &text,
    });
    Ok(())
}

/// Signs the user out.
pub(crate) async fn sign_out(
    caller: SessionUser,
    State(console): State<Arc<Console>>,
    Form(fields): Form<Fields>,
) -> PageResult {
    caller.check_csrf(field(&fields, "csrf"))?;
    let ended = console.store.end_session(&caller.session);
    ended.map_err(|e| error_response(Some(&caller), &Error::Failed(e)))?;
    // Wake the live update streams, so that those of this session close.
    console.services.changes.notify();
    let cookies = CookieJar::new().add(expired_cookie(COOKIE));
    Ok((cookies, Redirect::to("/sign-in")).into_response())
}
