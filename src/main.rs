//! The binary: the allocator, the layout of keys in memory, and the command line.

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// With one arena, any thread reuses what another has freed, which matters after a promotion and
/// for defragmentation. Cache-oblivious placement would add a page to each block from 16 KiB on.
// SAFETY: jemalloc declares this weak symbol as a pointer to a C string, and only reads it.
#[allow(unsafe_code)]
#[unsafe(export_name = "_rjem_malloc_conf")]
static ALLOCATOR_OPTIONS: &[u8; 32] = b"narenas:1,cache_oblivious:false\0";

fn main() -> std::process::ExitCode {
    pontoon_keyspace::Layout::Compact.select();
    pontoon::cli::main()
}
