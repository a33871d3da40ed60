//! Runs the JSON and Bloom filter commands, which their own crates implement, on a [`Ctx`].
//! `crate::indexes` does the same for the search commands.

use pontoon_common::memory;
use pontoon_common::prefetch::prefetch;
use pontoon_keyspace::KeyRef;
use pontoon_keyspace::mutation::{Mutation, version};
use pontoon_module::{Error, Host, ScratchCheck, ValueType};
use pontoon_resp::ReplyBuffer;

use super::settings::notify;
use super::table::{self, Runner};
use super::{Args, CommandError, Ctx};

/// A command jumps around in its value, so a value up to this size is prefetched whole.
const PREFETCH_LEN_MAX: usize = 2048;

pub(super) fn run(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    ctx.require_cluster_version(version::MODULES)?;
    let Some(Runner::Module(handler)) = table::by_name(args[0]).and_then(|spec| spec.runner) else {
        return Err(CommandError::SYNTAX);
    };
    handler(&mut Values(ctx), args, out).map_err(to_command_error)
}

pub(crate) fn to_command_error(error: Error) -> CommandError {
    CommandError(error.0)
}

pub(crate) fn to_module_error(error: CommandError) -> Error {
    Error(error.0)
}

pub(crate) fn check_scratch(bytes: usize) -> Result<(), Error> {
    if !memory::fits_scratch(bytes) {
        return Err(to_module_error(CommandError::NO_MEMORY));
    }
    Ok(())
}

struct Values<'a, 'ctx>(&'a mut Ctx<'ctx>);

impl Values<'_, '_> {
    fn len_of(&self, key: &[u8]) -> usize {
        let value = self
            .0
            .peek_key(self.0.db, key)
            .and_then(KeyRef::module_value);
        value.map_or(0, |(_, bytes)| bytes.len())
    }
}

fn check_type(key: Option<KeyRef<'_>>, expected: ValueType) -> Result<Option<&[u8]>, Error> {
    match key.map(KeyRef::module_value) {
        None => Ok(None),
        Some(Some((found, value))) if found == expected => {
            if value.len() <= PREFETCH_LEN_MAX {
                prefetch(value);
            }
            Ok(Some(value))
        }
        Some(_) => Err(Error::WRONG_TYPE),
    }
}

impl Host for Values<'_, '_> {
    fn read(&mut self, key: &[u8], expected: ValueType) -> Result<Option<&[u8]>, Error> {
        check_type(self.0.find(key), expected)
    }

    fn read_for_write(&mut self, key: &[u8], expected: ValueType) -> Result<Option<&[u8]>, Error> {
        check_type(self.0.find_write(key), expected)
    }

    fn set(&mut self, key: &[u8], value: &[u8]) -> Result<(), Error> {
        let mutation = Mutation::ModuleSet {
            db: self.0.db,
            key,
            value,
        };
        self.0.mutate(mutation).map_err(to_module_error)
    }

    fn write(&mut self, key: &[u8], offset: usize, bytes: &[u8]) -> Result<(), Error> {
        debug_assert!(offset > 0 && offset + bytes.len() <= pontoon_module::VALUE_LEN_MAX);
        // One BF.RESERVE of more than maxmemory would evict every key, and then the filter itself.
        let maxmemory = self.0.settings.maxmemory;
        if maxmemory != 0 && offset as u64 > maxmemory && offset > self.len_of(key) {
            return Err(to_module_error(CommandError::NO_MEMORY));
        }

        self.0
            .set_range(key, offset, bytes)
            .map_err(to_module_error)
    }

    fn delete(&mut self, key: &[u8]) -> Result<(), Error> {
        let mutation = Mutation::Del { db: self.0.db, key };
        self.0.mutate(mutation).map_err(to_module_error)
    }

    fn notify(&mut self, event: &'static str, key: &[u8]) {
        self.0.notify(notify::MODULE, event, key);
    }

    fn scratch_check(&self) -> ScratchCheck {
        check_scratch
    }
}

#[cfg(test)]
mod tests {

    use crate::command::settings::notify;
    use crate::command::testing::Shell;

    #[test]
    fn the_commands_of_other_types_cannot_read_or_change_a_value() {
        let mut shell = Shell::new();
        shell.run("json.set short $ 1");
        shell.run(&format!(r#"json.set long $ '"{}"'"#, "x".repeat(20_000)));
        shell.run("bf.add filter item");
        let digest = shell.ks.digest();

        let commands = "get K; getdel K; getex K; getset K v; set K v get; set K v ifeq v; \
            append K v; setrange K 1 v; getrange K 0 1; strlen K; incr K; incrbyfloat K 1; \
            setbit K 9 1; getbit K 1; bitcount K; bitpos K 1; bitfield K set u8 8 1; \
            bitop or target K; pfadd K v; pfcount K; pfmerge target K; hset K f v; lpush K v; sort K";
        for key in ["short", "long", "filter"] {
            for command in commands.split("; ") {
                let reply = shell.run(&command.replace('K', key));
                assert!(reply.starts_with("-WRONGTYPE"), "{command}: {reply}");
            }
            assert_eq!(shell.run(&format!("mget {key}")), "[nil]");
        }
        assert_eq!(shell.ks.digest(), digest);

        shell.run(r#"set string "\x01\x01""#);
        for command in ["json.get string", "json.get filter", "bf.add short item"] {
            assert!(shell.run(command).starts_with("-"), "{command}");
        }
    }

    #[test]
    fn a_value_keeps_its_type_and_expiry_like_any_other() {
        let mut shell = Shell::new();
        shell.settings.notify = notify::KEYSPACE | notify::ALL;
        shell.run("json.set a $ [1]");
        assert_eq!(shell.events, ["json.set@0 a"]);
        shell.run("expire a 100");
        assert!(shell.watched(b"a", |shell| shell.run("json.set a $ [2]")));

        shell.run("copy a b");
        shell.run("rename b c");
        shell.run("json.arrappend c $ 3");
        assert_eq!(shell.run("json.mget a c ."), r#"["[2]", "[2,3]"]"#);
        assert_eq!(shell.run("ttl c"), "100");

        shell.run("set a text");
        assert_eq!(shell.run("type a"), "string");
        assert_eq!(shell.run("scan 0 type ReJSON-RL"), r#"["0", ["c"]]"#);
    }

    #[test]
    fn a_document_takes_at_most_one_and_a_half_times_its_text() {
        let members = (0..40).map(|n| format!(r#""member{n:02}":"value {n:05}""#));
        let text = format!("{{{}}}", members.collect::<Vec<_>>().join(","));
        let mut shell = Shell::new();
        shell.call(&[b"json.set", b"key", b"$", text.as_bytes()]);

        let bytes = shell.ks.key(0, b"key").unwrap().bytes() as usize;
        assert!(bytes <= text.len() * 3 / 2, "{bytes} for {}", text.len());
    }
}
