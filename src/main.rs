//! The entry point of the `pontoon` binary.

#[path = "tools/cli-base/allocator.rs"]
mod allocator;

fn main() -> std::process::ExitCode {
    pontoon_cli_full::main()
}
