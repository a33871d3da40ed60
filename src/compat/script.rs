//! The released names under `pontoon::script`.

pub use pontoon_script::{
    BAD_NAME, Ended, Host, Registered, Run, Script, ScriptFlags as Marks, ScriptFlags, Vm, is_name,
    sha1_hex,
};
pub mod limits {
    pub use pontoon_script::compat::SCRIPT_UNBOUNDED_MAX;
    pub use pontoon_script::limits::{
        LIBRARY_FUNCTIONS_MAX, SCRIPT_MEMORY_KEPT, SCRIPT_PATTERN_DEPTH_MAX,
        SCRIPT_REPLY_DEPTH_MAX, SCRIPT_REPLY_LEN_MAX, SCRIPT_REQUEST_MAX, SCRIPT_STRING_MAX,
    };
}
