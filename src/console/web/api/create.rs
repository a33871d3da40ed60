//! The API routes that create a service, check such a request, and release its idempotency key.
//!
//! Invariant: no field of a request is ignored silently. One that looks like a misspelling is
//! refused. Any other gets a warning, because earlier releases accepted unknown fields.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;

use axum::Json;
use axum::extract::FromRequestParts;
use axum::http::StatusCode;
use axum::http::request::Parts;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use pontoon_common::input;
use pontoon_console_controller::Console;
use pontoon_console_controller::operations::{CreateOptions, RequestKey, StandbySource};
use pontoon_console_provisioning::Error;
use pontoon_console_service_admin::settings::values;
use pontoon_control::model::{Create, Service};
use pontoon_control::workload::Workload;

use crate::problem::{Body, BodyErrors, CommonErrors, Path, Problem};
use crate::user::TokenUser;

/// The fields of [`NewService`].
const FIELDS: [&str; 14] = [
    "name",
    "cloud",
    "region",
    "plan",
    "workload",
    "tiered",
    "shards",
    "release",
    "settings",
    "allow_list",
    "deletion_protection",
    "encrypted_disks",
    "standby_of",
    "standby_invitation",
];
/// A name of this many letters may have two typing errors, and a shorter one may have one.
const LONG_NAME_LEN: usize = 8;

pub(super) fn router() -> OpenApiRouter<Arc<Console>> {
    OpenApiRouter::new()
        .routes(routes!(create))
        .routes(routes!(check_service))
        .routes(routes!(release_idempotency_key))
}

/// The header with which a client makes a request safe to repeat.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
pub(super) struct IdempotencyKey {
    /// Any text that is unique to this request. A repetition with the same key returns the service
    /// that the first request created, as long as that exists.
    #[param(rename = "Idempotency-Key", value_type = Option<String>, nullable = false)]
    key: Option<Vec<u8>>,
}

impl<S: Sync> FromRequestParts<S> for IdempotencyKey {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        let header = parts.headers.get("idempotency-key");
        let header = header.filter(|value| !value.to_str().is_ok_and(is_shared_by_workspaces));
        let key = header.map(|value| value.as_bytes().to_vec());
        Ok(IdempotencyKey { key })
    }
}

/// Whether a key has the form `terraform-SHA256-COUNT`. The Terraform provider of release 0.4.0
/// derives such a key from the request alone, so honoring it would give two workspaces one service.
fn is_shared_by_workspaces(key: &str) -> bool {
    let parts = key.strip_prefix("terraform-");
    let Some((hash, count)) = parts.and_then(|parts| parts.split_once('-')) else {
        return false;
    };
    let is_hash = hash.len() == 64 && hash.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_hash && count.parse::<u32>().is_ok()
}

impl IdempotencyKey {
    pub(super) fn with_request(self, request: Value) -> Result<Option<RequestKey>, Error> {
        self.key
            .map(|key| RequestKey::new(&key, request))
            .transpose()
    }
}

/// IP addresses and CIDR blocks, as a list or separated by spaces or commas.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(
    untagged,
    expecting = "invalid allow_list: use a list of IP addresses and CIDR blocks"
)]
enum Addresses {
    List(Vec<String>),
    Text(String),
}

impl Addresses {
    fn into_setting(self) -> Result<(String, String), Error> {
        let list = match self {
            Addresses::List(list) => list,
            Addresses::Text(text) => vec![text],
        };
        // An empty entry is often an unset variable, and alone it would admit everybody.
        if list.iter().any(|entry| input::list(entry).is_empty()) {
            let message = "allow_list has an empty entry; remove it, or fill it in";
            return Err(Error::Invalid(message.into()));
        }
        Ok(("allow-list".into(), list.join("\n")))
    }
}

/// A request to create a service.
// It may hold a secret, and so has no `Debug`.
#[derive(Deserialize, ToSchema)]
#[schema(as = Create)]
struct NewService {
    /// Display name, 1 to 60 characters.
    name: String,
    /// ID of a cloud in the catalog. Defaults to the first cloud that has the region.
    #[serde(default)]
    cloud: String,
    /// ID of a region in the catalog. Defaults to the cloud's first region.
    #[serde(default)]
    region: String,
    /// ID of a plan in the catalog, such as `startup` or `premium-16`. A standby gets its source's if
    /// this is empty.
    // A standby may also omit it, but generated clients pass the required fields by position.
    #[schema(required = true, value_type = String)]
    plan: Option<String>,
    /// `database` (the default) has synchronous writes and no eviction. `cache` has asynchronous
    /// writes and evicts by `allkeys-s3fifo`, from before the service is `running`.
    workload: Option<Workload>,
    /// Keeps rarely used values only on disk, so that the service holds four times its memory in
    /// data.
    #[serde(default)]
    tiered: bool,
    /// The number of shards, each with the plan's nodes and memory. The default is 1.
    #[schema(minimum = 1, maximum = 16)]
    shards: Option<u64>,
    /// ID of a release in the catalog. Defaults to the first.
    release: Option<String>,
    /// Initial settings by name. They are in force before the service's password is returned.
    /// For example, `reported-version` chooses the Redis version, which is 7.4.0 by default.
    settings: Option<BTreeMap<String, String>>,
    /// The addresses that may connect, from the service's start. By default, all may.
    allow_list: Option<Addresses>,
    /// Whether requests to delete the service are refused.
    #[serde(default)]
    deletion_protection: bool,
    /// Encrypts the nodes' disks with the console's `--disk-key`, or a Kubernetes region's key. A
    /// standby follows its source by default, and is refused if that needs a key which is missing.
    /// `false` confirms that the standby of an encrypted source is to be unencrypted.
    encrypted_disks: Option<bool>,
    /// Makes the service a standby region of the service with this ID.
    standby_of: Option<String>,
    /// Makes the service a standby region of a service that this console does not run. The value is
    /// the text of that service's invitation, and is never returned.
    standby_invitation: Option<String>,
}

/// A new service.
#[derive(Debug, Serialize, ToSchema)]
struct CreatedService {
    #[serde(flatten)]
    service: Service,
    /// The ID of the service of which this one was created as a standby.
    standby_of: Option<String>,
    /// One sentence for each field of the request that was ignored.
    warnings: Vec<String>,
    /// Whether an earlier request with the same `Idempotency-Key` has created the service.
    replayed: bool,
}

/// Creates a service.
///
/// The nodes start in the background. Poll the service until its `health` is `running`. A
/// misspelled field is refused, and any other unknown field gets a warning.
#[utoipa::path(post, path = "/api/v1/services", security(("token" = [])), params(IdempotencyKey),
    request_body = NewService, responses((status = 201, body = CreatedService), CommonErrors, BodyErrors))]
async fn create(
    TokenUser(operations): TokenUser,
    key: IdempotencyKey,
    Body(fields): Body<Map<String, Value>>,
) -> Result<(StatusCode, Json<CreatedService>), Problem> {
    let (request, options, warnings) = parse_request(&fields)?;
    let (service, replayed) = match key.with_request(Value::Object(fields))? {
        Some(key) => operations.create_once(&key, &request, &options).await?,
        None => (operations.create_with(&request, &options)?, false),
    };

    let created = CreatedService {
        standby_of: operations.standby_of(&service.id)?,
        service,
        warnings,
        replayed,
    };
    Ok((StatusCode::CREATED, Json(created)))
}

/// Checks a request to create a service, without creating one.
///
/// The limit on the number of services is not checked.
#[utoipa::path(post, path = "/api/v1/service-checks", security(("token" = [])),
    request_body = NewService, responses((status = 204), CommonErrors, BodyErrors))]
async fn check_service(
    TokenUser(operations): TokenUser,
    Body(fields): Body<Map<String, Value>>,
) -> Result<StatusCode, Problem> {
    let (request, options, _) = parse_request(&fields)?;
    operations.checked_creation(&request, &options)?;
    Ok(StatusCode::NO_CONTENT)
}

/// Returns a request's parts, and the warnings about its unknown fields.
fn parse_request(
    fields: &Map<String, Value>,
) -> Result<(Create, CreateOptions, Vec<String>), Error> {
    let unknown = fields
        .keys()
        .filter(|name| !FIELDS.contains(&name.as_str()));
    let warnings = unknown.map(|name| warn_or_refuse(name));
    let warnings = warnings.collect::<Result<_, _>>()?;

    let new = serde_path_to_error::deserialize(fields);
    let new: NewService = new.map_err(|e| Error::Invalid(e.to_string()))?;
    let mut settings: Vec<_> = new.settings.into_iter().flatten().collect();
    settings.extend(new.allow_list.map(Addresses::into_setting).transpose()?);
    let standby = standby_source(new.standby_of, new.standby_invitation)?;
    if new.plan.is_none() && standby.is_none() {
        return Err(Error::Invalid("missing field `plan`".into()));
    }

    let options = CreateOptions {
        standby,
        workload: new.workload.unwrap_or_default(),
        is_tiered: new.tiered,
        shards: new.shards,
        release: new.release,
        settings,
        is_protected: new.deletion_protection,
        is_encrypted: new.encrypted_disks,
    };
    let request = Create {
        name: new.name,
        cloud: new.cloud,
        region: new.region,
        plan: new.plan.unwrap_or_default(),
    };
    Ok((request, options, warnings))
}

fn standby_source(
    service: Option<String>,
    invitation: Option<String>,
) -> Result<Option<StandbySource>, Error> {
    let refuse = |text: &str| Err(Error::Invalid(text.into()));
    let service = service.as_deref().map(input::trim);
    match (service, invitation.as_deref().map(input::trim)) {
        (None, None) => Ok(None),
        (Some(_), Some(_)) => refuse("give standby_of or standby_invitation, not both"),
        // An empty value is often an unset variable, and must not create a writable service.
        (Some(""), None) => refuse("standby_of is empty; give the ID of the source, or omit it"),
        // The error for an unknown ID would quote the secrets.
        (Some(id), None) if id.contains('{') => {
            refuse("standby_of takes a service ID; give an invitation as standby_invitation")
        }
        (Some(id), None) => Ok(Some(StandbySource::Service(id.into()))),
        (None, Some(text)) => Ok(Some(StandbySource::Invitation(text.into()))),
    }
}

/// Returns the warning about an unknown field, or an error if it resembles a known one.
fn warn_or_refuse(name: &str) -> Result<String, Error> {
    let letters = |name: &str| name.to_lowercase().replace(['_', '-', ' '], "");
    let given = letters(name);
    let resembles = |known: &&str| {
        let known = letters(known);
        let errors_max = if known.len() < LONG_NAME_LEN { 1 } else { 2 };
        given.len().abs_diff(known.len()) <= errors_max
            && strsim::osa_distance(&given, &known) <= errors_max
    };

    if let Some(known) = FIELDS.into_iter().find(resembles) {
        return Err(Error::Invalid(format!(
            "unknown field {name:?}; did you mean {known:?}?"
        )));
    }
    let advice = values::parse_name(name).map_or("", |_| "; put it in \"settings\"");
    Ok(format!("the unknown field {name:?} was ignored{advice}"))
}

/// Releases the `Idempotency-Key` that has created a service, so that it can create another one.
#[utoipa::path(delete, path = "/api/v1/services/{id}/idempotency-key", security(("token" = [])),
    params(("id" = String, Path)), responses((status = 204), CommonErrors))]
async fn release_idempotency_key(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
) -> Result<StatusCode, Problem> {
    operations.release_key(&id)?;
    Ok(StatusCode::NO_CONTENT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_misspelled_field_is_refused() {
        for name in [
            "regoin",
            "Region",
            "allowList",
            "allow-list",
            "allowed_list",
            "setting",
        ] {
            assert!(warn_or_refuse(name).is_err(), "{name}");
        }
        for name in ["tags", "team", "tier", "reason", "owner", "id"] {
            assert!(warn_or_refuse(name).is_ok(), "{name}");
        }
        assert!(
            warn_or_refuse("maxmemory_policy")
                .unwrap()
                .contains("settings")
        );
    }

    #[test]
    fn the_list_of_fields_is_complete() {
        let schema = &crate::openapi()["components"]["schemas"]["Create"];
        let fields = schema["properties"].as_object().unwrap();
        assert_eq!(fields.len(), FIELDS.len());
        assert!(FIELDS.iter().all(|name| fields.contains_key(*name)));
    }
}
