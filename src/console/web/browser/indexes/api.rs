//! The API routes that list, query and drop search indexes.
//!
//! Doc comments on handlers and parameters are published in the OpenAPI document.

use std::sync::Arc;

use axum::Json;
use axum::http::StatusCode;
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use pontoon_console_controller::Console;
use pontoon_console_service_admin::browser::indexes::{IndexMatches, SearchIndex};

use super::required_index;
use crate::browser::address::named;
use crate::problem::{CommonErrors, ErrorBody, Path, Problem, Query};
use crate::user::TokenUser;

/// The routes of this module.
pub(crate) fn router() -> OpenApiRouter<Arc<Console>> {
    OpenApiRouter::new()
        .routes(routes!(list_indexes))
        .routes(routes!(query_index))
        .routes(routes!(drop_index))
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct ListParameters {
    /// The database number. Defaults to 0.
    db: Option<u32>,
}

/// Lists the search indexes of a database, with their fields, size and build progress.
#[utoipa::path(get, path = "/api/v1/services/{id}/data/indexes", security(("token" = [])),
    params(("id" = String, Path), ListParameters),
    responses((status = 200, body = Vec<SearchIndex>), (status = 422, body = ErrorBody),
        CommonErrors))]
async fn list_indexes(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
    Query(request): Query<ListParameters>,
) -> Result<Json<Vec<SearchIndex>>, Problem> {
    let db = request.db.unwrap_or(0);
    Ok(Json(operations.indexes(&id, db).await?))
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct SearchParameters {
    /// The database number. Defaults to 0.
    db: Option<u32>,
    /// The index's name or alias. Either this or `index_hex` is required.
    index: Option<String>,
    /// The same in hexadecimal.
    index_hex: Option<String>,
    /// A query as in FT.SEARCH with dialect 2, without parameters. Defaults to `*`.
    query: Option<String>,
    /// The cursor returned with the previous page.
    cursor: Option<String>,
}

/// Returns a page of the keys that match a query of an index.
///
/// Each page runs the query again, so a write in between can move keys to another page.
#[utoipa::path(get, path = "/api/v1/services/{id}/data/index/search", security(("token" = [])),
    params(("id" = String, Path), SearchParameters),
    responses((status = 200, body = IndexMatches), (status = 422, body = ErrorBody), CommonErrors))]
async fn query_index(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
    Query(request): Query<SearchParameters>,
) -> Result<Json<IndexMatches>, Problem> {
    operations.may_browse(&id)?;
    let name = required_index(named("index", request.index, request.index_hex)?)?;
    let db = request.db.unwrap_or(0);
    let query = request.query.unwrap_or_default();
    let cursor = request.cursor.unwrap_or_default();

    let search = operations.query_index(&id, db, &name.0, &query, &cursor);
    Ok(Json(search.await?))
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct DropParameters {
    /// The database number. Defaults to 0.
    db: Option<u32>,
    /// The index's name. Either this or `index_hex` is required.
    index: Option<String>,
    /// The same in hexadecimal.
    index_hex: Option<String>,
}

/// Drops a search index, and keeps its keys.
///
/// The change is recorded as an event of kind `data`, without the index's name.
#[utoipa::path(delete, path = "/api/v1/services/{id}/data/index", security(("token" = [])),
    params(("id" = String, Path), DropParameters),
    responses((status = 204), (status = 422, body = ErrorBody), CommonErrors))]
async fn drop_index(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
    Query(request): Query<DropParameters>,
) -> Result<StatusCode, Problem> {
    operations.may_browse(&id)?;
    let name = required_index(named("index", request.index, request.index_hex)?)?;
    let db = request.db.unwrap_or(0);

    operations.drop_index(&id, db, &name.0).await?;
    Ok(StatusCode::NO_CONTENT)
}
