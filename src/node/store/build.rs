//! Compiles `rocks/encryption.cc` against the headers in the crate `librocksdb-sys`. A prebuilt
//! RocksDB has the same version; see `cluster/build-env`.

use std::error::Error;
use std::path::PathBuf;
use std::{env, fs};

const SOURCE: &str = "rocks/encryption.cc";
/// A private struct of RocksDB's C API, which `SOURCE` has to repeat exactly.
const ENV_STRUCT: &str = "struct rocksdb_env_t {\n  Env* rep;\n  bool is_default;\n};";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed={SOURCE}");
    let rocksdb = PathBuf::from(env::var("DEP_ROCKSDB_CARGO_MANIFEST_DIR")?).join("rocksdb");

    for file in [rocksdb.join("db/c.cc"), SOURCE.into()] {
        if !fs::read_to_string(&file)?.contains(ENV_STRUCT) {
            let file = file.display();
            return Err(format!("rocksdb_env_t has changed in {file}: update {SOURCE}").into());
        }
    }

    cc::Build::new()
        .cpp(true)
        .std("c++20")
        // `librocksdb-sys` chooses the C++ library.
        .cpp_link_stdlib(None)
        .define("NDEBUG", None)
        .include(rocksdb.join("include"))
        .file(SOURCE)
        .opt_level(2)
        .warnings(false)
        .try_compile("pontoon_encryption")?;
    Ok(())
}
