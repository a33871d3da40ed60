//! The generated gRPC types of `proto/`.

#![allow(missing_docs, clippy::all)]
tonic::include_proto!("pontoon.v1");

/// The metadata of a request to `Admin.Transfer` whose node is only a suggestion. It is no field,
/// because `NodeRequest` is a released type.
pub const ANY_STANDBY: &str = "pontoon-any-standby";

/// Asks for a switchover to node `id`. Unless `is_required` is set, the primary may choose a
/// standby that is better prepared.
pub fn transfer_request(id: u64, is_required: bool) -> tonic::Request<NodeRequest> {
    let mut request = tonic::Request::new(NodeRequest { id });
    if !is_required {
        let value = tonic::metadata::MetadataValue::from_static("1");
        request.metadata_mut().insert(ANY_STANDBY, value);
    }
    request
}
