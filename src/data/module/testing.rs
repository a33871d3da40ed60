//! Runs a module's commands without an engine, for tests and fuzzing.
//!
//! Replies print on one line: `OK` a status, `-ERR …` an error, `5` an integer, `"text"` a bulk
//! string, `nil`, `nil*` a null array, `[a, b]`, `{k: v}`, `~[…]` a set, `>[…]` a push, `,1.5` a
//! double, `#t`, `(123` a big number, `=txt:"…"` verbatim text.

use std::collections::BTreeMap;

use pontoon_resp::{Proto, ReplyBuffer, Value, parse_value};

use crate::{Args, Command, Error, Host, ScratchCheck, ValueType, find_handler};

/// The largest value or temporary buffer for which a [`MemoryHost`] has memory.
const ALLOCATION_MAX: usize = 64 << 20;

/// A database in a map. A value whose first byte is no [`ValueType`] stands for any other type.
#[derive(Default)]
pub struct MemoryHost {
    pub values: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The notifications so far, each as `event key`.
    pub events: Vec<String>,
    /// The number of bytes that the writes so far would have added to the log.
    pub logged: usize,
}

impl MemoryHost {
    /// Runs one of `commands`, without checking its arity.
    pub fn call(&mut self, commands: &[Command], proto: Proto, args: Args<'_>) -> Value {
        let handler = find_handler(commands, args[0]).expect("the command exists");
        reply_of(proto, |out| handler(self, args, out))
    }
}

fn check_allocation(bytes: usize) -> Result<(), Error> {
    if bytes > ALLOCATION_MAX {
        return Err(Error::new("OOM not enough memory"));
    }
    Ok(())
}

impl Host for MemoryHost {
    fn read(&mut self, key: &[u8], expected: ValueType) -> Result<Option<&[u8]>, Error> {
        match self.values.get(key) {
            Some(value) if ValueType::of(value) != Some(expected) => Err(Error::WRONG_TYPE),
            value => Ok(value.map(Vec::as_slice)),
        }
    }

    fn read_for_write(&mut self, key: &[u8], expected: ValueType) -> Result<Option<&[u8]>, Error> {
        self.read(key, expected)
    }

    fn set(&mut self, key: &[u8], value: &[u8]) -> Result<(), Error> {
        assert!(
            ValueType::of(value).is_some(),
            "a value starts with its type"
        );
        self.logged += value.len();
        self.values.insert(key.to_vec(), value.to_vec());
        Ok(())
    }

    fn write(&mut self, key: &[u8], offset: usize, bytes: &[u8]) -> Result<(), Error> {
        assert!(offset > 0, "a value keeps its type");
        let end = offset + bytes.len();
        check_allocation(end)?;

        let value = self.values.get_mut(key).expect("the key exists");
        value.resize(value.len().max(end), 0);
        value[offset..end].copy_from_slice(bytes);
        self.logged += bytes.len();
        Ok(())
    }

    fn delete(&mut self, key: &[u8]) -> Result<(), Error> {
        self.values.remove(key).expect("the key exists");
        Ok(())
    }

    fn notify(&mut self, event: &'static str, key: &[u8]) {
        self.events.push(format!("{event} {}", key.escape_ascii()));
    }

    fn scratch_check(&self) -> ScratchCheck {
        check_allocation
    }
}

/// Returns the reply or the error of a command, and checks that it wrote exactly one reply.
pub fn reply_of(
    proto: Proto,
    command: impl FnOnce(&mut ReplyBuffer) -> Result<(), Error>,
) -> Value {
    let mut out = ReplyBuffer::new(proto);
    if let Err(error) = command(&mut out) {
        return Value::Error(error.to_string());
    }

    let (value, len) = parse_value(out.as_slice())
        .expect("the reply is valid")
        .expect("the reply is complete");
    assert_eq!(len, out.len(), "a command writes one reply");
    value
}

/// Renders a reply on one line, in the notation described at the top of this file.
pub fn render(value: &Value) -> String {
    let list = |values: &[Value]| values.iter().map(render).collect::<Vec<_>>().join(", ");
    match value {
        Value::Simple(s) => s.clone(),
        Value::Error(e) => format!("-{e}"),
        Value::Int(i) => i.to_string(),
        Value::Bulk(b) => format!("\"{}\"", b.escape_ascii()),
        Value::Null => "nil".into(),
        Value::NullArray => "nil*".into(),
        Value::Array(v) => format!("[{}]", list(v)),
        Value::Set(v) => format!("~[{}]", list(v)),
        Value::Push(v) => format!(">[{}]", list(v)),
        Value::Map(pairs) => {
            let pairs: Vec<String> = pairs
                .iter()
                .map(|(k, v)| format!("{}: {}", render(k), render(v)))
                .collect();
            format!("{{{}}}", pairs.join(", "))
        }
        Value::Double(d) => format!(",{d}"),
        Value::Bool(b) => if *b { "#t" } else { "#f" }.into(),
        Value::BigNumber(n) => format!("({n}"),
        Value::Verbatim(f, t) => {
            format!("={}:\"{}\"", f.escape_ascii(), t.escape_ascii())
        }
        Value::Attribute(_, v) => render(v),
    }
}
