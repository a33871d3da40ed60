//! `redis.register_function`, by which a library declares its functions.

use crate::ScriptFlags;
use crate::error::{self, Result};
use crate::limits::LIBRARY_FUNCTIONS_MAX;
use crate::lua::{Function, Lua, Table, Value};
use crate::vm::Script;

/// A function as its library registered it.
#[derive(Clone)]
pub struct Registered {
    pub name: Vec<u8>,
    pub description: Option<Vec<u8>>,
    /// The flags that the function declared.
    pub marks: ScriptFlags,
    pub callback: Script,
}

/// The error message for an invalid library or function name.
pub const BAD_NAME: &str = "Library names can only contain letters, numbers, or underscores(_) and must be at least one character long";

/// Whether `name` is valid for a library or function.
pub fn is_name(name: &[u8]) -> bool {
    !name.is_empty() && name.iter().all(|b| b.is_ascii_alphanumeric() || *b == b'_')
}

/// `redis.register_function`, which adds a function to the library that is being loaded.
pub(crate) fn register_function(lua: &Lua) -> Result<()> {
    let mut loading = lua.context().loading.borrow_mut();
    let Some(functions) = &mut *loading else {
        return Err(error::table(
            "redis.register_function can only be called on FUNCTION LOAD command",
        ));
    };

    let new = match lua.count() {
        1 => parse_named_arguments(lua, lua.argument(0))?,
        2 => parse_positional_arguments(lua, lua.argument(0), lua.argument(1))?,
        _ => {
            return Err(error::table(
                "wrong number of arguments to redis.register_function",
            ));
        }
    };

    if !is_name(&new.name) {
        return Err(error::table(BAD_NAME));
    }
    if functions.iter().any(|f| f.name == new.name) {
        return Err(error::table("Function already exists in the library"));
    }
    if functions.len() >= LIBRARY_FUNCTIONS_MAX {
        return Err(error::table("too many functions in the library"));
    }

    functions.push(new);
    Ok(())
}

fn string(value: Value<'_>, message: &str) -> Result<Vec<u8>> {
    let text = value.to_text().ok_or_else(|| error::table(message))?;
    Ok(text.into_owned())
}

fn script(lua: &Lua, function: Function<'_>) -> Result<Script> {
    function.push()?;
    Script::pop(lua)
}

fn parse_positional_arguments(
    lua: &Lua,
    name: Value<'_>,
    callback: Value<'_>,
) -> Result<Registered> {
    let name = string(
        name,
        "first argument to redis.register_function must be a string",
    )?;
    let Value::Function(callback) = callback else {
        return Err(error::table(
            "second argument to redis.register_function must be a function",
        ));
    };
    Ok(Registered {
        name,
        description: None,
        marks: ScriptFlags::default(),
        callback: script(lua, callback)?,
    })
}

fn parse_named_arguments(lua: &Lua, table: Value<'_>) -> Result<Registered> {
    let Value::Table(table) = table else {
        return Err(error::table(
            "calling redis.register_function with a single argument is only applicable to Lua table (representing named arguments).",
        ));
    };

    let mut name = None;
    let mut description = None;
    let mut callback = None;
    let mut flags = ScriptFlags::default();
    table.all(|key, value| {
        let key = string(key,
            "named argument key given to redis.register_function is not a string",
        )?;
        match &key.to_ascii_lowercase()[..] {
            b"function_name" => {
                let message =
                    "function_name argument given to redis.register_function must be a string";
                name = Some(string(value, message)?);
            }
            b"description" => {
                let message =
                    "description argument given to redis.register_function must be a string";
                description = Some(string(value, message)?);
            }
            b"callback" => {
                let Value::Function(f) = value else {
                    return Err(error::table(
                        "callback argument given to redis.register_function must be a function",
                    ));
                };
                callback = Some(script(lua, f)?);
            }
            b"flags" => {
                let Value::Table(names) = value else {
                    return Err(error::table(
                        "flags argument to redis.register_function must be a table representing function flags",
                    ));
                };
                flags = parse_flags(names)?;
            }
            _ => {
                return Err(error::table(
                    "unknown argument given to redis.register_function",
                ));
            }
        }
        Ok(true)
    })?;

    let name = name
        .ok_or_else(|| error::table("redis.register_function must get a function name argument"))?;
    let callback = callback
        .ok_or_else(|| error::table("redis.register_function must get a callback argument"))?;
    Ok(Registered {
        name,
        description,
        marks: flags,
        callback,
    })
}

fn parse_flags(names: Table<'_>) -> Result<ScriptFlags> {
    let mut flags = ScriptFlags::default();
    let mut at = 1;
    while names.index(at, |flag| match flag {
        Value::Nil => Ok(false),
        Value::String(name) if flags.add(&String::from_utf8_lossy(name).to_ascii_lowercase()) => {
            Ok(true)
        }
        _ => Err(error::table("unknown flag given")),
    })? {
        at += 1;
    }
    Ok(flags)
}
