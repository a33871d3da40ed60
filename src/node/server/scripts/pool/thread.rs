//! One thread of the pool: its Lua VM, and the host that passes commands to the coordinator.
//!
//! Invariant: once a script is stopped, the thread sends no event but its last.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, mpsc};
use std::time::Instant;

use bytes::{Bytes, BytesMut};

use pontoon_common::memory::pressure;
use pontoon_engine::command::args::is;
use pontoon_engine::command::{CommandError, blocking, table};
use pontoon_resp::ReplyBuffer;
use pontoon_script::{
    Ended, Host, Run, Script, collect_garbage, report_unused_replies, seed_random, share_memory,
};

use super::{Call, Event, Job, Need, Signals};
use crate::limits::{LIBRARY_RELOAD_TIMEOUT, SCRIPT_RUN_MAX};
use crate::scripts::program::Program;
use crate::scripts::{CachedVm, Library};

/// The memory, and the number of libraries, that an idle thread's VM may keep.
const IDLE_BYTES_MAX: usize = 4 << 20;
const LIBRARIES_MAX: usize = 16;

/// The most memory of the deferred commands of one event, and what each argument adds to it.
const DEFERRED_BYTES_MAX: usize = 1 << 20;
const ARGUMENT_OVERHEAD: usize = 64;

const STOPPED: &[u8] = b"-ERR the script was stopped\r\n";

/// The thread's end of its connection to the pool.
pub(super) struct Channel {
    pub events: mpsc::Sender<Event>,
    pub replies: mpsc::Receiver<BytesMut>,
    pub signals: Arc<Signals>,
}

impl Channel {
    fn send(&self, event: Event) {
        // If the run was dropped, the script has been stopped too.
        let _ = self.events.send(event);
        self.signals.has_event.notify_one();
    }
}

/// Runs the `jobs` until the pool drops the thread.
pub(super) fn serve(jobs: &mpsc::Receiver<(Job, usize)>, channel: &Channel) {
    let mut machine = None;
    for (job, memory_divisor) in jobs {
        // A cancelled script may have left the reply that was meant to wake it.
        channel.replies.try_iter().for_each(drop);

        let mut host = RemoteHost {
            channel,
            is_reply_unused: None,
            deferred: Vec::new(),
            deferred_bytes: 0,
        };
        let result = match machine.take().map_or_else(|| Machine::new(channel), Ok) {
            Ok(ready) => machine.insert(ready).run(&job, memory_divisor, &mut host),
            Err(error) => Err(error),
        };

        channel.send(Event {
            deferred: host.deferred,
            need: Need::Nothing(result),
        });
        machine = machine.filter(Machine::is_worth_keeping);
    }
}

struct Machine {
    cached: CachedVm,
    libraries: Vec<Library>,
    is_reply_unused: Arc<AtomicBool>,
}

impl Machine {
    fn new(channel: &Channel) -> Result<Machine, CommandError> {
        let cached = CachedVm::new(channel.signals.kill.clone())?;
        let is_reply_unused = Arc::<AtomicBool>::default();
        report_unused_replies(&cached.vm, is_reply_unused.clone());
        Ok(Machine {
            cached,
            libraries: Vec::new(),
            is_reply_unused,
        })
    }

    fn run(
        &mut self,
        job: &Job,
        memory_divisor: usize,
        host: &mut RemoteHost<'_>,
    ) -> Result<(Ended, BytesMut), CommandError> {
        let bytes_before = self.cached.vm.memory();
        share_memory(&self.cached.vm, memory_divisor);
        let script = self.compile(&job.program)?;

        let signals = &host.channel.signals;
        signals
            .kill
            .fetch_or(signals.is_stopped.load(Relaxed), Relaxed);
        host.is_reply_unused = job.may_defer.then(|| self.is_reply_unused.clone());

        let words = Vec::from_iter(job.command.iter().map(|word| &word[..]));
        let (keys, args) = words[3..].split_at(job.program.keys);
        let run = Run {
            name: &job.program.name,
            keys,
            args,
            function: job.program.is_function,
            until: Instant::now() + SCRIPT_RUN_MAX,
        };

        let vm = &self.cached.vm;
        let mut out = ReplyBuffer::new(job.proto).budgeted();
        seed_random(vm, job.seed.0);
        let ended = vm.run(&script, &run, host, &mut out);
        pressure::note_growth(vm.memory().saturating_sub(bytes_before));
        match CommandError::of_overflow(&mut out) {
            Some(error) => Err(error),
            None => Ok((ended, out.take())),
        }
    }

    fn compile(&mut self, program: &Program) -> Result<Script, CommandError> {
        if !program.is_function {
            return Ok(self.cached.script(&program.name, &program.source)?.0);
        }

        let known = self
            .libraries
            .iter()
            .position(|library| library.code == program.source);
        let position = known.unwrap_or(self.libraries.len());
        if known.is_none() {
            let (_, library) = self
                .cached
                .load(&program.source, LIBRARY_RELOAD_TIMEOUT, |_| Ok(()))?;
            self.libraries.push(library);
        }

        let mut functions = self.libraries[position].functions.iter();
        let function =
            functions.find(|function| function.name.eq_ignore_ascii_case(program.name.as_bytes()));
        let function = function.ok_or(CommandError::new("ERR Function not found"))?;
        Ok(function.callback.clone())
    }

    fn is_worth_keeping(&self) -> bool {
        let vm = &self.cached.vm;
        if vm.memory() > IDLE_BYTES_MAX {
            collect_garbage(vm);
        }
        vm.memory() <= IDLE_BYTES_MAX && self.libraries.len() <= LIBRARIES_MAX
    }
}

struct RemoteHost<'a> {
    channel: &'a Channel,
    /// `None` if no command may be deferred.
    is_reply_unused: Option<Arc<AtomicBool>>,
    deferred: Vec<Call>,
    deferred_bytes: usize,
}

impl RemoteHost<'_> {
    /// Waits for the coordinator's answer. Returns `None` if the script was stopped.
    fn ask(&mut self, need: Need) -> Option<BytesMut> {
        let is_stopped = || self.channel.signals.is_stopped.load(Relaxed);
        if is_stopped() {
            return None;
        }

        self.deferred_bytes = 0;
        let deferred = std::mem::take(&mut self.deferred);
        self.channel.send(Event { deferred, need });
        self.channel.replies.recv().ok().filter(|_| !is_stopped())
    }

    /// Returns a stand-in for the reply that the script discards.
    fn defer(&mut self, call: Call) -> Option<BytesMut> {
        let sizes = call.args.iter().map(|arg| ARGUMENT_OVERHEAD + arg.len());
        self.deferred_bytes += sizes.sum::<usize>();
        self.deferred.push(call);

        if self.deferred_bytes > DEFERRED_BYTES_MAX {
            self.ask(Need::Room)?;
        }
        Some(":0\r\n".into())
    }
}

impl Host for RemoteHost<'_> {
    fn call(&mut self, args: &[&[u8]], is_resp3: bool, reply: &mut Vec<u8>) {
        let is_unused = self
            .is_reply_unused
            .as_ref()
            .is_some_and(|flag| flag.load(Relaxed));
        let call = Call {
            args: blocking::own(args),
            is_resp3,
        };

        // The coordinator must know whether SELECT has succeeded before it sends the next command.
        let answer = if is_unused && !is(args[0], "select") {
            self.defer(call)
        } else {
            self.ask(Need::Reply(call))
        };
        *reply = answer.map_or_else(|| STOPPED.to_vec(), Vec::from);
    }

    fn may(&mut self, args: &[&[u8]]) -> Option<bool> {
        table::resolve(args).ok()?;
        let args: Vec<Bytes> = blocking::own(args);
        let answer = self.ask(Need::Permission(Call {
            args,
            is_resp3: false,
        }));
        Some(answer.is_some_and(|answer| answer.starts_with(b":1")))
    }
}
