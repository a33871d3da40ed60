//! MONITOR: streams executed commands to monitoring clients.
//!
//! A plain client of a service with shards also gets the lines of the other shards (`relay`). Its
//! lines are held for a moment, so that they can be ordered by time.
//!
//! Invariants: passwords are never shown. A client that does not read is disconnected at its buffer
//! limit. Without monitors the cost is two atomic loads.

mod relay;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

use bytes::Bytes;
use parking_lot::Mutex;

use pontoon_engine::command::args::is;
use pontoon_engine::command::table;

use self::relay::Relay;
use super::clients::Client;
use crate::limits::MONITORS_MAX;
use crate::stats::wall_us;

/// The bytes that are held for one monitor. Beyond that, lines are passed on without waiting.
const HELD_BYTES_MAX: usize = 256 * 1024;

/// The clients that are running MONITOR.
#[derive(Default)]
pub(crate) struct Monitors {
    clients: Mutex<BTreeMap<u64, Monitor>>,
    count: AtomicUsize,
    /// The service has shards, and plain clients.
    is_one_server: AtomicBool,
    pub(crate) relay: Arc<Relay>,
}

struct Monitor {
    client: Arc<Client>,
    held: Vec<Bytes>,
    held_bytes: usize,
    /// How many of the held lines were there at the last release.
    old: usize,
}

/// The time at the start of a line. Its width is fixed, so it sorts as text.
fn time_of(line: &[u8]) -> &[u8] {
    line.split(|byte| *byte == b' ').next().unwrap_or_default()
}

impl Monitor {
    fn new(client: &Arc<Client>) -> Monitor {
        Monitor {
            client: client.clone(),
            held: Vec::new(),
            held_bytes: 0,
            old: 0,
        }
    }

    fn hold(&mut self, line: Bytes) {
        self.held_bytes += line.len();
        self.held.push(line);
        while self.held_bytes > HELD_BYTES_MAX {
            self.release();
        }
    }

    /// Sends the old lines, and those that belong before one of them.
    fn release(&mut self) {
        let latest = self.held[..self.old].last().cloned().unwrap_or_default();
        self.held.sort_by(|a, b| time_of(a).cmp(time_of(b)));
        let due = self
            .held
            .partition_point(|line| time_of(line) <= time_of(&latest));

        for line in self.held.drain(..due) {
            self.held_bytes -= line.len();
            self.client.send(line);
        }
        self.old = self.held.len();
    }
}

impl Monitors {
    /// Adds a client. Returns false if there are too many monitors.
    pub(crate) fn add(&self, client: &Arc<Client>) -> bool {
        let mut clients = self.clients.lock();
        if clients.len() >= MONITORS_MAX {
            return false;
        }
        clients.insert(client.id, Monitor::new(client));
        self.count.store(clients.len(), Relaxed);
        true
    }

    /// Removes a client after a disconnect or RESET.
    pub(crate) fn remove(&self, id: u64) {
        let mut clients = self.clients.lock();
        clients.remove(&id);
        self.count.store(clients.len(), Relaxed);
    }

    /// Disconnects all monitors when this node stops being the primary, as they would see nothing
    /// more.
    pub(crate) fn disconnect_all(&self) {
        self.clients.lock().values().for_each(|m| m.client.kill());
    }

    /// Whether there is any monitor, on this shard or another.
    pub(crate) fn is_active(&self) -> bool {
        self.count.load(Relaxed) != 0 || self.relay.is_active()
    }

    /// Sends a command to all monitors, with its time in Unix microseconds, database and client
    /// address.
    pub(crate) fn broadcast(&self, at_us: u64, db: u32, addr: &str, args: &[&[u8]]) {
        let line = format_line(at_us, db, addr, args);
        self.relay.push(&line);
        for monitor in self.clients.lock().values_mut() {
            if self.sees_service(&monitor.client) {
                monitor.hold(line.clone());
            } else {
                monitor.client.send(line.clone());
            }
        }
    }

    fn sees_service(&self, client: &Client) -> bool {
        self.is_one_server.load(Relaxed) && !client.operator && !client.capa_shards.load(Relaxed)
    }

    /// Starts a monitor's lines now that the other shards send theirs, except as the `notices` say.
    pub(crate) fn begin(&self, client: &Arc<Client>, notices: impl Iterator<Item = String>) {
        if let Some(monitor) = self.clients.lock().get_mut(&client.id) {
            *monitor = Monitor::new(client);
            notices.for_each(|notice| monitor.hold(format_notice(&notice)));
        }
    }

    /// Takes the lines of another shard. Returns whether any monitor wants them.
    pub(crate) fn receive(&self, lines: &[&[u8]]) -> bool {
        let lines: Vec<Bytes> = lines.iter().copied().map(Bytes::copy_from_slice).collect();
        let mut is_wanted = false;
        for monitor in self.clients.lock().values_mut() {
            if self.sees_service(&monitor.client) {
                is_wanted = true;
                lines.iter().for_each(|line| monitor.hold(line.clone()));
            }
        }
        is_wanted
    }

    /// Tells the monitors of the whole service that they are missing something.
    pub(crate) fn notify(&self, notice: &str) {
        self.receive(&[&format_notice(notice)[..]]);
    }

    /// Sends the lines that were already held at the previous call.
    pub(crate) fn release(&self, is_one_server: bool) {
        self.is_one_server.store(is_one_server, Relaxed);
        self.clients.lock().values_mut().for_each(Monitor::release);
    }
}

fn format_line(at_us: u64, db: u32, addr: &str, args: &[&[u8]]) -> Bytes {
    let s = at_us / 1_000_000;
    let us = at_us % 1_000_000;
    let mut line = format!("+{s}.{us:06} [{db} {addr}]").into_bytes();
    for arg in args {
        line.push(b' ');
        quote(arg, &mut line);
    }
    line.extend_from_slice(b"\r\n");
    line.into()
}

/// Formats a notice as a command, which every driver can parse.
fn format_notice(notice: &str) -> Bytes {
    format_line(wall_us(), 0, "pontoon:0", &[b"ECHO", notice.as_bytes()])
}

/// Appends `text` in quotes, with Redis's escapes.
fn quote(text: &[u8], into: &mut Vec<u8>) {
    into.push(b'"');
    for &byte in text {
        match byte {
            b'\\' | b'"' => into.extend_from_slice(&[b'\\', byte]),
            b'\n' => into.extend_from_slice(b"\\n"),
            b'\r' => into.extend_from_slice(b"\\r"),
            b'\t' => into.extend_from_slice(b"\\t"),
            7 => into.extend_from_slice(b"\\a"),
            8 => into.extend_from_slice(b"\\b"),
            b' '..=b'~' => into.push(byte),
            _ => into.extend_from_slice(format!("\\x{byte:02x}").as_bytes()),
        }
    }
    into.push(b'"');
}

const REDACTED: &[u8] = b"(redacted)";

/// Returns a command's arguments with its secrets redacted, for MONITOR and the slow log. Returns
/// `None` if the command never has secrets.
pub(crate) fn redacted<'a>(name: &str, args: &[&'a [u8]]) -> Option<Vec<&'a [u8]>> {
    let mut args = args.to_vec();
    match name {
        "auth" => args[1..].fill(REDACTED),
        "hello" => {
            let mut at = 1;
            while at < args.len() {
                // Skip the client name, which could itself be `auth`.
                if is(args[at], "setname") {
                    at += 1;
                } else if is(args[at], "auth") {
                    args.iter_mut()
                        .skip(at + 1)
                        .take(2)
                        .for_each(|a| *a = REDACTED);
                    at += 2;
                }
                at += 1;
            }
        }
        "config|set" => {
            for pair in args[2..].chunks_mut(2) {
                let secret = [
                    "masteruser",
                    "masterauth",
                    "requirepass",
                    "tls-key-file-pass",
                    "tls-client-key-file-pass",
                    // These are Valkey's names. CONFIG SET refuses them, but the refused command
                    // can still be logged.
                    "primaryuser",
                    "primaryauth",
                ];
                if pair.len() == 2 && secret.iter().any(|s| is(pair[0], s)) {
                    pair[1] = REDACTED;
                }
            }
        }
        "acl|setuser" => args[2..].fill(REDACTED),
        // Other shards pass on their clients' commands and messages.
        "debug" => {
            let is_request = pontoon_net::shard_requests::has_prefix(&args);
            args.get_mut(2..).filter(|_| is_request)?.fill(REDACTED);
        }
        // These take another command, with its secrets, as their arguments.
        "acl|dryrun" | "command|getkeys" | "command|getkeysandflags" => {
            let inner = args.split_off((2 + usize::from(name == "acl|dryrun")).min(args.len()));
            let spec = inner.first().and_then(|_| table::resolve(&inner).ok())?;
            let nests = spec.full_name == "acl|dryrun" || spec.full_name.starts_with("command|");
            if nests {
                args.push(REDACTED)
            } else {
                args.extend(redacted(spec.full_name, &inner)?)
            }
        }
        "migrate" => {
            for at in 0..args.len() {
                let secrets = if is(args[at], "auth") {
                    1
                } else if is(args[at], "auth2") {
                    2
                } else {
                    continue;
                };
                args.iter_mut()
                    .skip(at + 1)
                    .take(secrets)
                    .for_each(|a| *a = REDACTED);
            }
        }
        _ => return None,
    }
    Some(args)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_are_quoted() {
        let mut out = Vec::new();
        quote(b"a\"\\\n\x01\xff", &mut out);
        assert_eq!(out, br#""a\"\\\n\x01\xff""#);
    }

    #[test]
    fn secrets_are_hidden() {
        let args: [&[u8]; 5] = [b"hello", b"3", b"AUTH", b"u", b"p"];
        assert_eq!(redacted("hello", &args).unwrap()[3..], [REDACTED, REDACTED]);
        let args: [&[u8]; 7] = [b"hello", b"3", b"setname", b"auth", b"auth", b"u", b"p"];
        assert_eq!(redacted("hello", &args).unwrap()[5..], [REDACTED, REDACTED]);
        let args: [&[u8]; 6] = [b"config", b"set", b"hz", b"9", b"requirepass", b"x"];
        let hidden = redacted("config|set", &args).unwrap();
        assert_eq!((hidden[3], hidden[5]), (&b"9"[..], REDACTED));
        assert!(redacted("get", &[b"get", b"auth"]).is_none());
    }
}
