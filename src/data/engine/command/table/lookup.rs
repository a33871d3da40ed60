//! Resolves a request's first arguments to a command.
//!
//! Invariants: names are case-insensitive, and a successful lookup does not allocate. The hash
//! index is built at compile time, and every lookup probes only a few slots.

use super::data::TABLE;
use super::{CLIENT_DURABILITY, COUNT, ROWS, Spec, modules, row};

/// Number of slots in the `INDEX` hash table. It is a power of two and several times the number of
/// commands, so that probe sequences stay short.
const SLOTS: usize = 2048;
/// An empty slot.
const NONE: u16 = u16::MAX;

/// Returns the name of the command in a [`row`], or `None` for a subcommand.
const fn top_level_name(row: usize) -> Option<&'static str> {
    if row >= COUNT {
        Some(modules::TABLE[row - COUNT].full_name)
    } else if TABLE[row].container.is_none() {
        Some(TABLE[row].full_name)
    } else {
        None
    }
}

/// An open-addressing hash table from a command's name to its [`row`]. Subcommands are found
/// through their parent command.
static INDEX: [u16; SLOTS] = {
    let mut index = [NONE; SLOTS];
    let mut i = 0;
    while i < ROWS {
        if let Some(name) = top_level_name(i) {
            let mut slot = hash(name.as_bytes());
            while index[slot] != NONE {
                slot = (slot + 1) % SLOTS;
            }
            index[slot] = i as u16;
        }
        i += 1;
    }
    index
};

/// The length of the longest command name.
const NAME_LEN_MAX: usize = {
    let mut max = 0;
    let mut i = 0;
    while i < ROWS {
        if let Some(name) = top_level_name(i)
            && name.len() > max
        {
            max = name.len();
        }
        i += 1;
    }
    max
};

/// Returns a name's initial slot in `INDEX`, from the FNV-1a hash of the lowercase name.
const fn hash(name: &[u8]) -> usize {
    let mut hash = 0x811c_9dc5_u32;
    let mut i = 0;
    while i < name.len() {
        hash = (hash ^ name[i].to_ascii_lowercase() as u32).wrapping_mul(0x0100_0193);
        i += 1;
    }
    (hash ^ (hash >> 16)) as usize % SLOTS
}

/// Finds a top-level command by name, ignoring case.
pub fn by_name(name: &[u8]) -> Option<&'static Spec> {
    if name.len() > NAME_LEN_MAX {
        return None;
    }

    let mut slot = hash(name);
    while INDEX[slot] != NONE {
        let spec = modules::at(usize::from(INDEX[slot]));
        if spec.full_name.as_bytes().eq_ignore_ascii_case(name) {
            return Some(spec);
        }
        slot = (slot + 1) % SLOTS;
    }
    None
}

/// Finds a command or subcommand by its full name (`get`, `config|get`), ignoring case.
pub fn by_full_name(name: &[u8]) -> Option<&'static Spec> {
    match name.iter().position(|&byte| byte == b'|') {
        None => by_name(name),
        Some(bar) => subcommand(by_name(&name[..bar])?, &name[bar + 1..]),
    }
}

/// Builds a table of handlers indexed by command ID, with `None` for commands that `families` does
/// not list.
pub fn handlers<H: Copy>(families: &[&[(&str, H)]]) -> Vec<Option<H>> {
    let mut handlers = handlers_by_row(families);
    handlers.truncate(COUNT);
    handlers
}

/// Like [`handlers`], but indexed by [`row`], so that it can hold the commands of modules.
pub(crate) fn handlers_by_row<H: Copy>(families: &[&[(&str, H)]]) -> Vec<Option<H>> {
    let mut handlers = vec![None; ROWS];
    for &(name, handler) in families.iter().copied().flatten() {
        let spec = by_full_name(name.as_bytes());
        debug_assert!(spec.is_some(), "{name} has no row in the table");
        if let Some(spec) = spec {
            handlers[row(spec)] = Some(handler);
        }
    }
    handlers
}

fn subcommand(container: &'static Spec, name: &[u8]) -> Option<&'static Spec> {
    let extension = Some(&CLIENT_DURABILITY).filter(|spec| spec.container == Some(container.id));
    container
        .subcommands()
        .iter()
        .chain(extension)
        .find(|spec| spec.name().as_bytes().eq_ignore_ascii_case(name))
}

/// The reason why a request matches no command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unknown {
    /// The first argument is not a command.
    Command,
    /// The second argument is not a subcommand of the first.
    Subcommand,
}

/// Finds a request's command or subcommand. If the subcommand is omitted (a bare `CONFIG`), returns
/// the parent command, and leaves the error to the caller's arity check.
///
/// # Errors
/// Fails if the command or subcommand is unknown.
///
/// # Panics
/// Panics if `args` is empty.
pub fn resolve(args: &[&[u8]]) -> Result<&'static Spec, Unknown> {
    let spec = by_name(args[0]).ok_or(Unknown::Command)?;
    match args.get(1) {
        Some(name) if !spec.subcommands().is_empty() => {
            subcommand(spec, name).ok_or(Unknown::Subcommand)
        }
        _ => Ok(spec),
    }
}

/// The maximum number of bytes of a name, or of the arguments, that an error quotes.
const QUOTED_LEN_MAX: usize = 128;

impl Unknown {
    /// Builds the error reply, with the same text as in Redis.
    pub fn message(self, args: &[&[u8]]) -> Vec<u8> {
        match self {
            Self::Subcommand => [
                b"ERR unknown subcommand '",
                quoted(args[1], QUOTED_LEN_MAX),
                b"'. Try ",
                &args[0].to_ascii_uppercase(),
                b" HELP.",
            ]
            .concat(),
            Self::Command => {
                let mut rest = Vec::new();
                for arg in args.iter().skip(1) {
                    if rest.len() >= QUOTED_LEN_MAX {
                        break;
                    }
                    let quoted = quoted(arg, QUOTED_LEN_MAX - rest.len());
                    rest.extend_from_slice(&[b"'", quoted, b"' "].concat());
                }

                let name = quoted(args[0], QUOTED_LEN_MAX);
                [
                    b"ERR unknown command '",
                    name,
                    b"', with args beginning with: ",
                    &rest,
                ]
                .concat()
            }
        }
    }
}

/// The error reply to a wrong number of arguments.
pub fn wrong_arity(spec: &Spec) -> String {
    format!(
        "ERR wrong number of arguments for '{}' command",
        spec.full_name
    )
}

/// Truncates text for an error message: at the first NUL, as in Redis, or after `max` bytes.
fn quoted(text: &[u8], max: usize) -> &[u8] {
    let end = text
        .iter()
        .position(|&byte| byte == 0)
        .unwrap_or(text.len());
    &text[..end.min(max)]
}

#[cfg(test)]
mod tests {
    use super::super::CommandId;
    use super::*;

    fn message(words: &[&str]) -> String {
        let args: Vec<&[u8]> = words.iter().map(|w| w.as_bytes()).collect();
        let unknown = resolve(&args).expect_err("no such command");
        String::from_utf8_lossy(&unknown.message(&args)).into_owned()
    }

    #[test]
    fn names_in_any_case() {
        assert_eq!(by_name(b"get").map(|spec| spec.id), Some(CommandId::Get));
        assert_eq!(by_name(b"GeT").map(|spec| spec.id), Some(CommandId::Get));
        assert_eq!(
            by_name(b"GEORADIUSBYMEMBER_RO").map(|spec| spec.id),
            Some(CommandId::GeoradiusbymemberRo)
        );
        for none in [&b""[..], b"gets", b"config|get", b"g\xe5t", &[b'a'; 1000]] {
            assert!(by_name(none).is_none());
        }
    }

    #[test]
    fn every_entry_is_found_by_its_name() {
        for spec in modules::all() {
            assert_eq!(
                by_full_name(spec.full_name.to_uppercase().as_bytes()),
                Some(spec)
            );
            assert_eq!(
                by_name(spec.full_name.as_bytes()).is_some(),
                spec.container.is_none()
            );
        }
    }

    #[test]
    fn probes_are_short() {
        let longest = INDEX.split(|&slot| slot == NONE).map(<[u16]>::len).max();
        assert!(longest <= Some(5), "a run of {longest:?} slots");
    }

    #[test]
    fn requests() {
        let find = |words: &[&str]| {
            let args: Vec<&[u8]> = words.iter().map(|w| w.as_bytes()).collect();
            resolve(&args).map(|spec| spec.full_name)
        };
        assert_eq!(find(&["get", "k"]), Ok("get"));
        assert_eq!(find(&["config"]), Ok("config"));
        assert_eq!(find(&["config", "GET", "x"]), Ok("config|get"));
        // COMMAND has subcommands but also runs without one.
        assert_eq!(find(&["COMMAND"]), Ok("command"));
        assert_eq!(find(&["get", "get"]), Ok("get"));
    }

    #[test]
    fn messages() {
        assert_eq!(
            message(&["foo"]),
            "ERR unknown command 'foo', with args beginning with: "
        );
        assert_eq!(
            message(&["foo", "a", "b"]),
            "ERR unknown command 'foo', with args beginning with: 'a' 'b' "
        );
        assert_eq!(
            message(&["config", "foo"]),
            "ERR unknown subcommand 'foo'. Try CONFIG HELP."
        );

        let long = "x".repeat(200);
        assert_eq!(
            message(&[&long, &long, "b"]),
            format!(
                "ERR unknown command '{}', with args beginning with: '{}' ",
                &long[..128],
                &long[..128]
            )
        );

        assert_eq!(
            wrong_arity(CommandId::ConfigGet.spec()),
            "ERR wrong number of arguments for 'config|get' command"
        );
    }
}
