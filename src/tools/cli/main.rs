//! The entry point of the reduced binary that `cluster/up` builds.

mod allocator;

fn main() -> std::process::ExitCode {
    pontoon_keyspace::Layout::Compact.select();
    pontoon_cli::main::<pontoon_cli::Reduced>()
}
