//! A plain client of the service URI, with a second connection to Valkey.
//!
//! Invariant: an error is [`Interrupted`] only if `documented.rs` lists its cause. A reply that
//! never arrives is a difference.

use std::fmt;
use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail, ensure};

use super::{PEER, Run, documented};
use crate::wire::{Conn, Reply, Request, line};
use crate::{grammar, later, same};

/// The error of a step that a fault has ended in a documented way.
#[derive(Debug)]
pub(super) struct Interrupted(pub String);

impl fmt::Display for Interrupted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Interrupted {}

/// Splits a request at its spaces.
pub(super) fn request(text: &str) -> Request {
    text.split(' ').map(Vec::from).collect()
}

/// Like [`request`], with further arguments that are not split.
pub(super) fn request_with(
    text: &str,
    more: impl IntoIterator<Item = impl AsRef<[u8]>>,
) -> Request {
    let mut words = request(text);
    words.extend(more.into_iter().map(|word| word.as_ref().to_vec()));
    words
}

pub(super) fn transaction(commands: impl IntoIterator<Item = Request>) -> Vec<Request> {
    let mut requests = vec![request("MULTI")];
    requests.extend(commands);
    requests.push(request("EXEC"));
    requests
}

pub(super) fn text(reply: &Reply) -> String {
    String::from_utf8_lossy(&reply.text).into_owned()
}

pub(super) struct Client<'a> {
    run: &'a Run,
    pontoon: Conn,
    pub valkey: Conn,
    /// The messages that were pushed before the latest reply.
    pub pushes: Vec<Reply>,
    /// No key that this client compares was written before this time.
    pub keys_created: Instant,
}

impl<'a> Client<'a> {
    pub(super) fn connect(run: &'a Run, resp: u8) -> anyhow::Result<Client<'a>> {
        let pontoon = run.service.connect(0, run.service.timeout);
        let mut client = Client {
            run,
            pontoon: pontoon
                .map_err(|error| classify(run, error))
                .context("AUTH")?,
            valkey: run.service.connect_valkey()?,
            pushes: Vec::new(),
            keys_created: Instant::now(),
        };
        client.compare(&[request(&format!("HELLO {resp}"))])?;
        Ok(client)
    }

    pub(super) fn send(&mut self, requests: &[Request]) -> anyhow::Result<()> {
        self.pontoon
            .send_all(requests)
            .map_err(|error| classify(self.run, error))
    }

    /// Waits for a reply or a pushed message.
    pub(super) fn receive(&mut self) -> anyhow::Result<Reply> {
        self.pontoon
            .reply()
            .map_err(|error| classify(self.run, error))
    }

    /// Waits for the replies to `requests`, which may be refusals.
    pub(super) fn replies(&mut self, requests: &[Request]) -> anyhow::Result<Vec<Reply>> {
        let mut replies = Vec::new();
        while let Some(request) = requests.get(replies.len()) {
            let reply = self
                .receive()
                .with_context(|| format!("{:.200}", line(request)))?;
            match reply.kind {
                b'>' => self.pushes.push(reply),
                _ => replies.push(reply),
            }
        }
        Ok(replies)
    }

    /// Fails with [`Interrupted`] if `reply` reports that its request has not run.
    pub(super) fn require_run(&self, reply: &Reply) -> anyhow::Result<()> {
        if let Some(reason) = documented::reason_not_run(reply) {
            self.run.accepted.add(reason, 1);
            bail!(Interrupted(text(reply)));
        }
        Ok(())
    }

    /// Waits for the replies to `requests`, all of which must have run.
    pub(super) fn results(&mut self, requests: &[Request]) -> anyhow::Result<Vec<Reply>> {
        let replies = self.replies(requests)?;
        replies
            .iter()
            .try_for_each(|reply| self.require_run(reply))?;
        Ok(replies)
    }

    /// Runs a pipeline on Pontoon alone.
    pub(super) fn pipeline(&mut self, requests: &[Request]) -> anyhow::Result<Vec<Reply>> {
        self.send(requests)?;
        self.results(requests)
    }

    /// Runs a command on Pontoon alone, where it must succeed.
    pub(super) fn call(&mut self, command: &str) -> anyhow::Result<Reply> {
        let reply = self.pipeline(&[request(command)])?.remove(0);
        ensure!(reply.kind != b'-', "{command}: {reply:?}");
        Ok(reply)
    }

    /// Runs a pipeline on both servers, and compares the replies.
    pub(super) fn compare(&mut self, requests: &[Request]) -> anyhow::Result<()> {
        let replies = self.pipeline(requests)?;
        self.check(requests, &replies)
    }

    /// Runs a pipeline on Valkey alone.
    pub(super) fn replay(&mut self, requests: &[Request]) -> anyhow::Result<Vec<Reply>> {
        self.valkey.send_all(requests)?;
        requests.iter().map(|_| self.valkey.reply()).collect()
    }

    /// Runs `requests` on Valkey, which must agree with Pontoon's `replies`.
    pub(super) fn check(&mut self, requests: &[Request], replies: &[Reply]) -> anyhow::Result<()> {
        let expected = self.replay(requests)?;
        for (at, (ours, theirs)) in replies.iter().zip(&expected).enumerate() {
            let count = theirs.items.len();
            if requests[at][0] != b"EXEC" || count == 0 || ours.items.len() != count {
                self.check_reply(&requests[at], ours, theirs, false)?;
                continue;
            }

            let mut follows_empty_string = false;
            let results = ours.items.iter().zip(&theirs.items);
            for (queued, (ours, theirs)) in requests[at - count..at].iter().zip(results) {
                self.check_reply(queued, ours, theirs, follows_empty_string)
                    .context("in a transaction")?;
                follows_empty_string = later::sorts_empty_string(ours, theirs);
            }
        }
        Ok(())
    }

    fn check_reply(
        &self,
        request: &Request,
        ours: &Reply,
        theirs: &Reply,
        follows_empty_string: bool,
    ) -> anyhow::Result<()> {
        let command = grammar::command(request);
        if documented::is_rebuilt_set(command, ours, theirs) {
            self.run.accepted.add(documented::SET_REBUILT, 1);
            return Ok(());
        }

        ensure!(
            same::same(request, ours, theirs)
                || is_same_expiry(command, ours, theirs, self.keys_created.elapsed())
                || later::rule(PEER, request, ours, theirs, follows_empty_string).is_some(),
            "{:.300}\n  pontoon: {:.1500}\n  valkey:  {:.1500}",
            line(request),
            format!("{ours:?}"),
            format!("{theirs:?}")
        );
        Ok(())
    }
}

/// Whether two expiry times are equal, given that Valkey ran the same writes up to `delay` later.
fn is_same_expiry(command: &str, ours: &Reply, theirs: &Reply, delay: Duration) -> bool {
    let seconds = delay.as_secs() + 2;
    let tolerance = match command.trim_start_matches('h') {
        "ttl" | "expiretime" => seconds,
        "pttl" | "pexpiretime" => seconds * 1000,
        _ => return false,
    };

    let is_close = match (text(ours).parse::<u64>(), text(theirs).parse()) {
        (Ok(ours), Ok(theirs)) => ours.abs_diff(theirs) <= tolerance,
        _ => ours.text == theirs.text,
    };
    let mut fields = ours.items.iter().zip(&theirs.items);
    is_close
        && ours.kind == theirs.kind
        && ours.items.len() == theirs.items.len()
        && fields.all(|(ours, theirs)| is_same_expiry(command, ours, theirs, delay))
}

/// Separates a closed connection from a timeout and from a malformed reply.
fn classify(run: &Run, error: anyhow::Error) -> anyhow::Error {
    match error.downcast_ref::<io::Error>().map(io::Error::kind) {
        Some(ErrorKind::WouldBlock) => anyhow!("nothing arrived for {:?}", run.service.timeout),
        Some(ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe) => {
            run.accepted.add(documented::CLOSED, 1);
            Interrupted(format!("{error:#}")).into()
        }
        _ => error,
    }
}
