//! Sign-in and sign-out.

use std::sync::Arc;

use axum::extract::{ConnectInfo, Form, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{Html, IntoResponse, Redirect, Response};
use axum_extra::extract::CookieJar;
use maud::html;
use serde::Deserialize;

use super::layout::{Answer, Fields, failed, field, page};
use super::user::{
    COOKIE, FORM_COOKIE, Peer, SessionUser, cookie, expired_cookie, form_token, new_cookie, same,
};
use crate::auth::{self, Refused};
use crate::db::{NewEvent, SIGN_IN};
use crate::{Console, Error};

/// The form, for whoever has no session.
pub async fn show(person: Option<SessionUser>, headers: HeaderMap) -> Response {
    match person {
        Some(_) => Redirect::to("/").into_response(),
        None => answer(StatusCode::OK, &headers, auth::OPERATOR, None),
    }
}

fn answer(status: StatusCode, headers: &HeaderMap, name: &str, problem: Option<&str>) -> Response {
    let token = form_token(headers);
    let page = form(&token, name, problem);
    let cookies = CookieJar::new().add(new_cookie(FORM_COOKIE, token));
    (status, cookies, page).into_response()
}

fn form(token: &str, name: &str, problem: Option<&str>) -> Html<String> {
    let body = html! {
        form.card.narrow method="post" action="/sign-in" {
            input type="hidden" name="csrf" value=(token);
            h1 { "Sign in" }
            div.field {
                label for="name" { "Name" }
                input #name name="name" required maxlength="64" value=(name)
                    autocomplete="username" autocapitalize="none";
            }
            div.field {
                label for="password" { "Password" }
                input #password type="password" name="password" required autofocus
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
            button { "Sign in" }
        }
    };
    page("Sign in", None, &body)
}

/// What the form sends.
#[derive(Deserialize)]
pub struct SignIn {
    csrf: String,
    name: String,
    password: String,
}

/// Lets a member in.
pub async fn enter(
    State(console): State<Arc<Console>>,
    ConnectInfo(Peer { ip: from, .. }): ConnectInfo<Peer>,
    headers: HeaderMap,
    Form(sent): Form<SignIn>,
) -> Answer {
    same(cookie(&headers, FORM_COOKIE).unwrap_or(""), &sent.csrf)?;
    let fail = |error: anyhow::Error| failed(None, &Error::Failed(error));
    let checked = auth::check(&console, from, &sent.name, &sent.password).await;
    match checked.map_err(fail)? {
        Ok(who) => {
            let session = auth::begin(&console.store, &who).map_err(fail)?;
            console.noted(NewEvent {
                service: None,
                org: &who.org,
                by: &who.name,
                kind: SIGN_IN,
                text: &format!("signed in from {from}"),
            });
            let cookies = CookieJar::new()
                .add(new_cookie(COOKIE, session))
                .add(expired_cookie(FORM_COOKIE));
            Ok((cookies, Redirect::to("/")).into_response())
        }
        Err(refused) => {
            let (status, text) = match refused {
                Refused::Wrong => (
                    StatusCode::FORBIDDEN,
                    "Incorrect name or password.".to_string(),
                ),
                Refused::TooMany(seconds) => (
                    StatusCode::TOO_MANY_REQUESTS,
                    format!("Too many sign-in attempts. Try again in {seconds} seconds."),
                ),
            };
            if refused == Refused::Wrong {
                // Whose administrators are to know; what is no member's name is not repeated, since it may be a password.
                let member = console.store.member(&sent.name).map_err(fail)?;
                let member = member.map(|(who, _)| who);
                let text = match &member {
                    Some(who) => format!("failed sign-in as {} from {from}", who.name),
                    None => format!("failed sign-in from {from}"),
                };
                console.noted(NewEvent {
                    service: None,
                    org: member.as_ref().map_or(auth::MAIN, |who| &who.org),
                    by: "",
                    kind: SIGN_IN,
                    text: &text,
                });
            }
            Ok(answer(status, &headers, &sent.name, Some(&text)))
        }
    }
}

/// Ends the session.
pub async fn leave(
    person: SessionUser,
    State(console): State<Arc<Console>>,
    Form(fields): Form<Fields>,
) -> Answer {
    person.sent(field(&fields, "csrf"))?;
    let ended = console.store.end_session(&person.session);
    ended.map_err(|e| failed(Some(&person), &Error::Failed(e)))?;
    // Pages that follow a service end with it.
    console.changed.send_modify(|n| *n += 1);
    let cookies = CookieJar::new().add(expired_cookie(COOKIE));
    Ok((cookies, Redirect::to("/sign-in")).into_response())
}
