//! The entry point of the reduced binary that `cluster/up` builds.

#[path = "../cli-base/allocator.rs"]
mod allocator;

fn main() -> std::process::ExitCode {
    pontoon_cli::main::<pontoon_cli::Reduced>()
}
