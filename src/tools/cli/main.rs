//! The entry point of the reduced binary that `cluster/up` builds.

mod allocator;

fn main() -> std::process::ExitCode {
    pontoon_cli::main::<pontoon_cli::Reduced>()
}
