//! Rebuilds Lua's string table so that it hashes every byte of a string.
//!
//! Lua 5.1 hashes at most 32 bytes of a string, so similar strings collide, and interning many of
//! them takes quadratic time. This script patches `lstring.c` from the `lua-src` crate and links it
//! ahead of the library that `mlua` builds from the same crate. The patched object file defines
//! every symbol of the original, so the linker never loads the original.
//!
//! The same file gets `lua/results.c`, which needs Lua's internal types.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::{env, fs};

/// The statement in `lstring.c` to replace. It sets the distance between the bytes that Lua's loop
/// hashes; a step greater than the length skips the loop.
const SAMPLING: &str = "step = (l>>5)+1;";
/// The C code that replaces `SAMPLING`. Strings of up to 128 bytes hash as in Redis, so that
/// `pairs` and `cjson` list table keys in the same order.
const REPLACEMENT: &str = "step = 1; if (l > 128) { h = hash_long_string(str, l); step = l + 1; }";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=lua/hash.c");
    println!("cargo::rerun-if-changed=lua/results.c");
    let out_dir = PathBuf::from(env::var("OUT_DIR")?);

    let source = preprocessed_string_table(&out_dir.join("preprocessed"))?;
    if source.matches(SAMPLING).count() != 1 {
        return Err("Lua's string hash has changed: update SAMPLING in this build script".into());
    }
    let patched = out_dir.join("lstring.c");
    let sources = [
        fs::read_to_string("lua/hash.c")?,
        source.replace(SAMPLING, REPLACEMENT),
        fs::read_to_string("lua/results.c")?,
    ];
    fs::write(&patched, sources.concat())?;

    cc::Build::new()
        .file(patched)
        .opt_level(3)
        .warnings(false)
        .link_lib_modifier("+whole-archive")
        .try_compile("lua_strings")?;
    Ok(())
}

/// Returns the preprocessed source of `lstring.c`. `lua-src` does not reveal where its sources are,
/// but when it is built with `-E`, its object files contain the preprocessor's output.
fn preprocessed_string_table(directory: &Path) -> Result<String, Box<dyn Error>> {
    let flags = env::var("CFLAGS").unwrap_or_default();
    set_c_flags(&format!("{flags} -E -P"));
    let built = lua_src::Build::new()
        .out_dir(directory)
        .try_build(lua_src::Lua51)?;
    set_c_flags(&flags);

    for entry in fs::read_dir(built.lib_dir())? {
        let path = entry?.path();
        if path.to_string_lossy().ends_with("lstring.o") {
            return Ok(fs::read_to_string(path)?);
        }
    }
    Err(format!("lua-src left no lstring.o in {}", directory.display()).into())
}

#[allow(unsafe_code)]
fn set_c_flags(flags: &str) {
    // SAFETY: no other thread of this build script uses the environment.
    unsafe { env::set_var("CFLAGS", flags) };
}
