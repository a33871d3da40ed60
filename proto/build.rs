//! Generates the gRPC types from `proto/`.
fn main() -> Result<(), Box<dyn std::error::Error>> {
    tonic_prost_build::configure()
        .bytes(".")
        .compile_protos(&["peer.proto", "admin.proto", "region.proto"], &["."])?;
    Ok(())
}
