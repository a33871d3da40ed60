//! Resolves a request's first arguments to a command.
//!
//! Invariants: names are case-insensitive, and a successful lookup does not allocate. Every lookup
//! probes only a few slots of the hash index.

use super::{COUNT, Spec, TABLE};

/// Number of slots in a [`NameIndex`]. It is a power of two and several times the number of
/// commands, so that probe sequences stay short.
pub(crate) const SLOTS: usize = 2048;
/// An empty slot.
const NONE: u16 = u16::MAX;

/// An open-addressing hash table from a command's name to its ID. Subcommands are found through
/// their parent command.
pub(super) struct NameIndex {
    slots: [u16; SLOTS],
    /// The length of the longest command name.
    name_len_max: usize,
}

impl NameIndex {
    pub(super) fn new(specs: &[Spec]) -> NameIndex {
        let mut index = NameIndex {
            slots: [NONE; SLOTS],
            name_len_max: 0,
        };
        for spec in specs.iter().filter(|spec| spec.container.is_none()) {
            let mut slot = first_slot(spec.full_name.as_bytes());
            while index.slots[slot] != NONE {
                slot = (slot + 1) % SLOTS;
            }
            index.slots[slot] = spec.id.0;
            index.name_len_max = index.name_len_max.max(spec.full_name.len());
        }
        index
    }
}

/// Returns a name's initial slot, from the FNV-1a hash of the lowercase name.
pub(crate) const fn first_slot(name: &[u8]) -> usize {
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
    let table = &*TABLE;
    if name.len() > table.names.name_len_max {
        return None;
    }

    let mut slot = first_slot(name);
    while table.names.slots[slot] != NONE {
        let spec = &table.specs[usize::from(table.names.slots[slot])];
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
    let mut handlers = vec![None; COUNT];
    for &(name, handler) in families.iter().copied().flatten() {
        let spec = by_full_name(name.as_bytes());
        debug_assert!(spec.is_some(), "{name} is not declared");
        if let Some(spec) = spec {
            handlers[spec.id.index()] = Some(handler);
        }
    }
    handlers
}

fn subcommand(container: &'static Spec, name: &[u8]) -> Option<&'static Spec> {
    let mut subcommands = container.subcommands().iter();
    subcommands.find(|spec| spec.name().as_bytes().eq_ignore_ascii_case(name))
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
        Some(name) if spec.subcommand_count > 0 => {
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
    use super::*;

    fn message(words: &[&str]) -> String {
        let args: Vec<&[u8]> = words.iter().map(|w| w.as_bytes()).collect();
        let unknown = resolve(&args).expect_err("no such command");
        String::from_utf8_lossy(&unknown.message(&args)).into_owned()
    }

    #[test]
    fn names_in_any_case() {
        let find = |name: &[u8]| by_name(name).map(|spec| spec.full_name);
        assert_eq!(find(b"get"), Some("get"));
        assert_eq!(find(b"GeT"), Some("get"));
        assert_eq!(find(b"GEORADIUSBYMEMBER_RO"), Some("georadiusbymember_ro"));
        for none in [&b""[..], b"gets", b"config|get", b"g\xe5t", &[b'a'; 1000]] {
            assert!(by_name(none).is_none());
        }
    }

    #[test]
    fn every_entry_is_found_by_its_name() {
        for spec in super::super::all() {
            assert_eq!(
                by_full_name(spec.full_name.to_uppercase().as_bytes()).map(|found| found.id),
                Some(spec.id)
            );
            assert_eq!(
                by_name(spec.full_name.as_bytes()).is_some(),
                spec.container.is_none()
            );
        }
    }

    #[test]
    fn probes_are_short() {
        let runs = TABLE.names.slots.split(|&slot| slot == NONE);
        let longest = runs.map(<[u16]>::len).max();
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
            wrong_arity(by_full_name(b"config|get").unwrap()),
            "ERR wrong number of arguments for 'config|get' command"
        );
    }
}
