//! The API routes that search, read, change and measure a service's data.
//!
//! Doc comments on handlers and parameters are published in the OpenAPI document.

use std::sync::Arc;

use axum::Json;
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use pontoon_console_controller::Console;
use pontoon_console_service_admin::browser::edit::{EditResult, KeyEdit};
use pontoon_console_service_admin::browser::keys::{DataType, KeyPage};
use pontoon_console_service_admin::browser::memory::{MemoryReport, SAMPLE_MS, Sampling};
use pontoon_console_service_admin::browser::values::{KeyContents, PART_LEN, Selection};

use super::address::{named, required_key};
use crate::problem::{Body, BodyErrors, CommonErrors, ErrorBody, Path, Problem, Query};
use crate::user::TokenUser;

/// The routes of this module.
pub(super) fn router() -> OpenApiRouter<Arc<Console>> {
    OpenApiRouter::new()
        .routes(routes!(search_keys))
        .routes(routes!(read_key))
        .routes(routes!(edit_key))
        .routes(routes!(sample_memory))
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct SearchQuery {
    /// The database number. Defaults to 0.
    db: Option<u32>,
    /// A glob pattern, as in SCAN, in which `\xHH` matches the given byte. Defaults to `*`.
    pattern: Option<String>,
    /// Return only keys of this type.
    #[param(inline)]
    kind: Option<DataType>,
    /// The cursor returned with the previous page.
    cursor: Option<String>,
}

/// Returns a page of the keys that match a pattern, with their type, size and expiry.
///
/// A search runs for at most a second. Continue with `cursor` until it is null.
#[utoipa::path(get, path = "/api/v1/services/{id}/data/keys", security(("token" = [])),
    params(("id" = String, Path), SearchQuery),
    responses((status = 200, body = KeyPage), (status = 422, body = ErrorBody), CommonErrors))]
async fn search_keys(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
    Query(query): Query<SearchQuery>,
) -> Result<Json<KeyPage>, Problem> {
    let pattern = query.pattern.unwrap_or_default();
    let cursor = query.cursor.unwrap_or_default();
    let db = query.db.unwrap_or(0);
    Ok(Json(
        operations
            .search_keys(&id, db, &pattern, query.kind, &cursor)
            .await?,
    ))
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct KeyQuery {
    /// The database number. Defaults to 0.
    db: Option<u32>,
    /// The key's name, which can be empty. Either this or `key_hex` is required.
    key: Option<String>,
    /// The key's name in hexadecimal, for a name that is not valid UTF-8.
    key_hex: Option<String>,
    /// A glob pattern for the fields of a hash, or the members of a set or sorted set.
    pattern: Option<String>,
    /// The cursor returned with the previous page of elements.
    cursor: Option<String>,
    /// One hash field, list index, member or entry ID to return instead of a page. For a JSON
    /// document, the path of one value, `$` by default. For a Bloom filter, an item to check.
    element: Option<String>,
    /// The same in hexadecimal.
    element_hex: Option<String>,
    /// The position of the field to return, if the element is a stream entry. Defaults to 0.
    field: Option<u32>,
    /// The first byte to return of a string, or of the element's value. Defaults to 0.
    offset: Option<u64>,
    /// The most bytes to return from there. Defaults to 8,192.
    #[param(minimum = 1, maximum = 1048576)]
    length: Option<u32>,
}

/// Returns a key with a page of its elements, or with a part of one value.
#[utoipa::path(get, path = "/api/v1/services/{id}/data/key", security(("token" = [])),
    params(("id" = String, Path), KeyQuery),
    responses((status = 200, body = KeyContents), (status = 422, body = ErrorBody), CommonErrors))]
async fn read_key(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
    Query(query): Query<KeyQuery>,
) -> Result<Json<KeyContents>, Problem> {
    operations.may_browse(&id)?;
    let key = required_key(named("key", query.key, query.key_hex)?)?;
    let selection = Selection {
        pattern: query.pattern.unwrap_or_default(),
        cursor: query.cursor.unwrap_or_default(),
        element: named("element", query.element, query.element_hex)?,
        field: query.field.unwrap_or(0) as usize,
        offset: query.offset.unwrap_or(0),
        length: query.length.map_or(PART_LEN, |length| length as usize),
    };
    let db = query.db.unwrap_or(0);
    Ok(Json(
        operations.read_key(&id, db, &key.0, &selection).await?,
    ))
}

/// Creates, changes or deletes a key, or sets or removes the expiry of a key or hash field.
///
/// The edit is atomic, and a change to a value keeps the expiry of its key and field. It is
/// recorded as an event of kind `data`, without names or values.
#[utoipa::path(post, path = "/api/v1/services/{id}/data/edit", security(("token" = [])),
    params(("id" = String, Path)), request_body = KeyEdit,
    responses((status = 200, body = EditResult), CommonErrors, BodyErrors))]
async fn edit_key(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
    Body(edit): Body<KeyEdit>,
) -> Result<Json<EditResult>, Problem> {
    let result = operations.edit_key(&id, &edit).await;
    Ok(Json(result.map_err(|refusal| refusal.error)?))
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct MemoryQuery {
    /// The database number. Defaults to 0.
    db: Option<u32>,
    /// Measure only the keys that start with this text, and group them by what follows it.
    prefix: Option<String>,
    /// The same in hexadecimal.
    prefix_hex: Option<String>,
    /// The text that ends a prefix. Defaults to `:`.
    separator: Option<String>,
    /// When to stop sampling, in milliseconds. Defaults to 2,000.
    #[param(minimum = 1, maximum = 10000)]
    time_limit_ms: Option<u64>,
}

/// Samples a database, and returns its largest keys and its memory use by key prefix.
///
/// Keys are measured in small steps, between which the service runs other commands.
#[utoipa::path(get, path = "/api/v1/services/{id}/data/memory", security(("token" = [])),
    params(("id" = String, Path), MemoryQuery),
    responses((status = 200, body = MemoryReport), (status = 422, body = ErrorBody), CommonErrors))]
async fn sample_memory(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
    Query(query): Query<MemoryQuery>,
) -> Result<Json<MemoryReport>, Problem> {
    let prefix = named("prefix", query.prefix, query.prefix_hex)?;
    let sampling = Sampling {
        prefix: prefix.unwrap_or_default().0,
        separator: query.separator.unwrap_or_else(|| ":".into()),
        time_limit_ms: query.time_limit_ms.unwrap_or(SAMPLE_MS),
    };
    let db = query.db.unwrap_or(0);
    Ok(Json(operations.sample_memory(&id, db, &sampling).await?))
}
