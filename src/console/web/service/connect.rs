//! A service's connection details: the Connect card and the download of its CA certificate.
//!
//! Invariant: the password is sent to the browser, and recorded as read, only when the user reveals
//! or copies it. Copy buttons always copy the real value.

use axum::extract::Path;
use axum::http::header;
use axum::response::IntoResponse;
use maud::{Html, html};

use pontoon_console_provisioning::Error;
use pontoon_control::http::{HttpAccess, NODE_CA_VARIABLE};
use pontoon_control::model::{Connection, Health, Overview, Role, Service};

use crate::layout::{PageResult, copy_button, error_response};
use crate::snippets;
use crate::tabs::Tab;
use crate::user::SessionUser;

const MASK: &str = "••••••••";
/// Maximum number of characters of a service's name that are used in its CA file's name.
const FILE_NAME_PREFIX_LEN: usize = 30;

/// Renders the Connect card. With `is_revealed`, the password is rendered unmasked. `live.js`
/// fetches that version to show or copy a secret, and finds each by its `data-secret` name.
pub(super) fn card(caller: &SessionUser, overview: &Overview, is_revealed: bool) -> Html {
    let Some(connection) = &overview.connection else {
        return html! {
            section.card {
                h2 { "Connect" }
                p.empty.hint {
                    @if caller.operations.may(Role::Operator).is_err() {
                        "Viewers cannot see connection details. Ask an operator for them."
                    } @else if overview.health == Health::Off {
                        "Power the service on to see its connection details."
                    } @else {
                        "Connection details appear here as soon as the service has started."
                    }
                }
            }
        };
    };

    if is_revealed {
        caller.operations.note_password_read(overview);
    }

    let id = &overview.service.id;
    let ca_file = ca_file_name(&overview.service);
    let masked = masked(connection);
    let rows = parameters(connection).into_iter().zip(parameters(&masked));
    let has_shards = caller
        .console()
        .services
        .shard_count(id)
        .is_ok_and(|count| count > 1);

    let serves_http = caller.console().services.http.is_enabled(id);
    let http = HttpAccess::new(&connection.host, connection.port, &connection.password);
    let masked_http = HttpAccess::new(&connection.host, connection.port, MASK);
    let variables = http.variables().into_iter().zip(masked_http.variables());

    let examples_of = |connection: &Connection, http: &HttpAccess| {
        let curl = serves_http.then(|| ("curl", http.curl(&ca_file)));
        snippets::all(connection, &ca_file).into_iter().chain(curl)
    };
    let examples = examples_of(connection, &http).zip(examples_of(&masked, &masked_http));

    let text = |name: &str, real: &str, masked: &str| {
        html! {
            @if real == masked { (real) } @else {
                span data-secret=(name) data-masked=(masked) {
                    (if is_revealed { real } else { masked })
                }
            }
        }
    };
    let copy = |name: &str, real: &str, masked: &str| {
        html! {
            @if real == masked { (copy_button(real, name)) } @else {
                button.plain.small.copy type="button" data-copy-secret=(name)
                    aria-label={ "Copy " (name) } { "Copy" }
            }
        }
    };

    html! {
        section.card {
            div.card-head {
                h2 { "Connect" }
                form.actions method="get" action={ "/services/" (id) } {
                    @let (next, label) = if is_revealed { ("no", "Hide") } else { ("yes", "Show") };
                    input type="hidden" name="reveal" value=(next);
                    button.plain.small data-reveal { (label) " password" }
                    a.button.plain.small href={ "/services/" (id) "/ca.pem" } download=(ca_file) {
                        "Download CA certificate"
                    }
                }
            }
            @if has_shards {
                p.hint {
                    "This service has shards. Transactions are faster on keys with one hash tag. "
                    "Cluster drivers need the setting " code { "redirect" } "."
                }
            }
            dl.connection {
                @for ((name, real), (_, masked)) in rows {
                    dt { (name) }
                    dd { code { (text(name, &real, &masked)) } (copy(name, &real, &masked)) }
                }
                dt { "CA certificate" }
                dd {
                    code { (ca_file) }
                    (copy_button(&connection.ca, "the contents of the CA certificate"))
                }
            }
            @if serves_http {
                h3 { "Redis over HTTP" }
                p.hint {
                    "Upstash's SDKs read the URL and the token. To make Node.js trust the downloaded "
                    "CA certificate, set " code { (NODE_CA_VARIABLE) } " before it starts; a "
                    code { ".env" } " file is read too late. Edge runtimes need a public CA."
                }
                dl.connection {
                    @for ((name, real), (_, masked)) in variables {
                        dt { (name) }
                        dd { code { (text(name, real, masked)) } (copy(name, real, masked)) }
                    }
                    dt { (NODE_CA_VARIABLE) }
                    dd { code { (ca_file) } (copy_button(&ca_file, NODE_CA_VARIABLE)) }
                }
            }
            h3 { "Test the connection" }
            div.snippets {
                @for (i, ((name, real), (_, masked))) in examples.enumerate() {
                    details.snippet name="snippet" open[i == 0] {
                        summary { (name) }
                        div {
                            @let name = format!("the {name} example");
                            pre { (text(&name, &real, &masked)) }
                            (copy(&name, &real, &masked))
                        }
                    }
                }
            }
            p.hint { "Run an example in the directory that contains the downloaded certificate." }
            @if !serves_http {
                p.hint {
                    "For serverless functions and Upstash's SDKs, "
                    a href={ (Tab::Settings.path(id)) "#http" } { "turn on Redis over HTTP" } "."
                }
            }
        }
    }
}

/// Returns the label and value of each connection parameter, omitting URIs that the service lacks.
fn parameters(connection: &Connection) -> Vec<(&'static str, String)> {
    let all = [
        ("URI", Some(connection.uri.clone())),
        ("Replica URI", connection.replica_uri.clone()),
        ("URI (DNS name)", connection.name_uri.clone()),
        (
            "Replica URI (DNS name)",
            connection.replica_name_uri.clone(),
        ),
        ("Host", Some(connection.host.clone())),
        ("Port", Some(connection.port.to_string())),
        ("User", Some(connection.user.clone())),
        ("Password", Some(connection.password.clone())),
    ];
    let given = |(name, value): (&'static str, Option<String>)| Some((name, value?));
    all.into_iter().filter_map(given).collect()
}

fn masked(connection: &Connection) -> Connection {
    Connection {
        uri: masked_uri(&connection.uri),
        password: MASK.into(),
        replica_uri: connection.replica_uri.as_deref().map(masked_uri),
        name_uri: connection.name_uri.as_deref().map(masked_uri),
        replica_name_uri: connection.replica_name_uri.as_deref().map(masked_uri),
        ..connection.clone()
    }
}

/// Masks the password in a URI. It is located by position and not by its text, because it may be
/// percent-encoded.
fn masked_uri(uri: &str) -> String {
    let masked = || {
        let (scheme, rest) = uri.split_once("://")?;
        let (credentials, address) = rest.rsplit_once('@')?;
        let user = credentials.split_once(':').map_or("", |(user, _)| user);
        Some(format!("{scheme}://{user}:{MASK}@{address}"))
    };
    masked().unwrap_or_else(|| uri.to_string())
}

/// Returns the download name of the service's CA certificate, which differs from the console's
/// `ca.pem` and from those of other services. It is safe in an HTTP header and in a shell command.
fn ca_file_name(service: &Service) -> String {
    let name: String = service.name.chars().take(FILE_NAME_PREFIX_LEN).collect();
    let name = name.to_ascii_lowercase();
    let words = name.split(|c: char| !c.is_ascii_alphanumeric());
    let mut words: Vec<&str> = words.filter(|word| !word.is_empty()).collect();
    words.extend([service.id.as_str(), "ca.pem"]);
    words.join("-")
}

/// Serves the service's CA certificate as a download.
pub(super) async fn download_ca(caller: SessionUser, Path(id): Path<String>) -> PageResult {
    let fail = |e: Error| error_response(Some(&caller), &e);
    let overview = caller.operations.overview(&id).map_err(fail)?;
    caller.operations.may(Role::Operator).map_err(fail)?;
    let missing = "the service has no CA certificate yet; try again when it has started";
    let connection = overview
        .connection
        .ok_or_else(|| Error::Conflict(missing.into()));
    let attachment = format!(
        "attachment; filename=\"{}\"",
        ca_file_name(&overview.service)
    );
    let headers = [
        (header::CONTENT_TYPE, "application/x-pem-file".to_string()),
        (header::CONTENT_DISPOSITION, attachment),
    ];
    Ok((headers, connection.map_err(fail)?.ca).into_response())
}

#[cfg(test)]
mod tests {
    use pontoon_console_controller::testing::console_with_one;

    use super::*;

    #[test]
    fn only_the_password_of_a_uri_is_masked() {
        let masked = masked_uri("rediss://default:a%40:b@[::1]:7100");
        assert_eq!(masked, format!("rediss://default:{MASK}@[::1]:7100"));
        assert_eq!(masked_uri("rediss://host:1"), "rediss://host:1");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn any_service_name_gives_a_safe_file_name() {
        let dir = tempfile::tempdir().unwrap();
        let mut service = console_with_one(dir.path())
            .services
            .service("s-1")
            .unwrap();
        for (name, file) in [
            ("Sessions EU", "sessions-eu-s-1-ca.pem"),
            ("-../\"$(rm)\"", "rm-s-1-ca.pem"),
            ("缓存", "s-1-ca.pem"),
        ] {
            service.name = name.into();
            assert_eq!(ca_file_name(&service), file);
        }
    }
}
