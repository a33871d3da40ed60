//! A host for tests and fuzzing. Like the engine, it undoes a command that runs out of memory.

use pontoon_module::testing::{MemoryHost, reply_of};
use pontoon_module::{Args, Error, Host, ScratchCheck, ValueType, find_handler};
use pontoon_resp::{Proto, Value};

use crate::COMMANDS;

const OUT_OF_MEMORY: &str = "OOM not enough memory";

pub(crate) struct LimitedHost {
    pub(crate) memory: MemoryHost,
    /// The number of writes that the last command made.
    pub(crate) writes: usize,
    value_len_max: usize,
}

impl LimitedHost {
    pub(crate) fn new(value_len_max: usize) -> LimitedHost {
        LimitedHost {
            memory: MemoryHost::default(),
            writes: 0,
            value_len_max,
        }
    }

    pub(crate) fn call(&mut self, args: Args<'_>) -> Value {
        let handler = find_handler(COMMANDS, args[0]).expect("the command exists");
        let before = self.memory.values.clone();
        self.writes = 0;

        let reply = reply_of(Proto::Resp2, |out| handler(self, args, out));
        match reply.as_error() {
            Some(OUT_OF_MEMORY) => self.memory.values = before,
            Some(error) => assert!(self.memory.values == before, "wrote before: {error}"),
            None => {}
        }
        reply
    }

    /// Runs a command whose arguments are separated by spaces.
    pub(crate) fn run(&mut self, line: &str) -> Value {
        self.call(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>())
    }

    /// Checks that both dump formats reproduce a filter exactly.
    pub(crate) fn assert_round_trips(&mut self, key: &str) {
        let mut iterator = "0".to_owned();
        loop {
            let reply = self.run(&format!("bf.scandump {key} {iterator}"));
            let Some([Value::Int(next @ 1..), Value::Bulk(chunk)]) = reply.as_slice() else {
                break;
            };
            iterator = next.to_string();
            let reply = self.call(&[b"bf.loadchunk", b"copy", iterator.as_bytes(), chunk]);
            assert_eq!(reply.as_error(), None);
        }

        let value = &self.memory.values[key.as_bytes()];
        assert!(self.memory.values[b"copy".as_slice()] == *value);
        assert!(crate::from_parts(&crate::to_parts(value)).as_ref() == Ok(value));
    }
}

impl Host for LimitedHost {
    fn read(&mut self, key: &[u8], expected: ValueType) -> Result<Option<&[u8]>, Error> {
        self.memory.read(key, expected)
    }

    fn read_for_write(&mut self, key: &[u8], expected: ValueType) -> Result<Option<&[u8]>, Error> {
        self.memory.read_for_write(key, expected)
    }

    fn set(&mut self, key: &[u8], value: &[u8]) -> Result<(), Error> {
        self.memory.set(key, value)
    }

    fn write(&mut self, key: &[u8], offset: usize, bytes: &[u8]) -> Result<(), Error> {
        if offset + bytes.len() > self.value_len_max {
            return Err(Error::new(OUT_OF_MEMORY));
        }
        self.writes += 1;
        self.memory.write(key, offset, bytes)
    }

    fn delete(&mut self, key: &[u8]) -> Result<(), Error> {
        self.memory.delete(key)
    }

    fn notify(&mut self, event: &'static str, key: &[u8]) {
        self.memory.notify(event, key);
    }

    fn scratch_check(&self) -> ScratchCheck {
        self.memory.scratch_check()
    }
}
