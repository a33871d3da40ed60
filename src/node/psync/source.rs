//! The replication protocol: the source sends its whole data set once, then each change in order.
//!
//! Invariants: the caller receives each change once, and can tell which changes form a transaction.
//! The offset acknowledged to the source never exceeds the offset that the caller has confirmed
//! with [`Source::applied`].

use std::io::{self, Read};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail, ensure};

use pontoon_resp::{Parser, put_request};

use super::conn::{Conn, IO_TIMEOUT};
use crate::limits::SOURCE_ARGS_MAX;

/// How often the applied offset is acknowledged to the source.
const ACK_INTERVAL: Duration = Duration::from_secs(1);
/// The longest line in the source's reply to PSYNC, in bytes.
const LINE_LEN_MAX: usize = 1024;
/// The newest Valkey whose RDB format and replication stream can be read.
const VALKEY_VERSION: &[u8] = b"9.1.0";

/// A position in a source's replication stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplOffset {
    /// The replication ID.
    pub id: String,
    /// The number of bytes of the stream that precede this position.
    pub offset: u64,
    /// The database that is selected at this position.
    pub db: u32,
}

impl ReplOffset {
    /// Reads what [`ReplOffset::text`] wrote.
    ///
    /// # Errors
    /// Fails if the text is not of the form `ID OFFSET DB`.
    pub fn parse(text: &[u8]) -> anyhow::Result<ReplOffset> {
        let text = std::str::from_utf8(text)?;
        let words: Vec<&str> = text.split(' ').collect();
        let [id, offset, db] = words[..] else {
            bail!("invalid replication position {text:?}");
        };
        Ok(ReplOffset {
            id: id.to_string(),
            offset: offset.parse()?,
            db: db.parse()?,
        })
    }

    /// Formats the position as `ID OFFSET DB`.
    pub fn text(&self) -> String {
        format!("{} {} {}", self.id, self.offset, self.db)
    }
}

/// The source's reply to PSYNC.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncReply {
    /// Partial resynchronization: the stream continues from the requested position.
    Continues,
    /// Full resynchronization: a snapshot of all data precedes the stream.
    Copies,
}

/// The header of the RDB snapshot that the source is about to send.
#[derive(Debug)]
pub struct Data {
    /// The snapshot's length in bytes, or 0 if the source does not know it in advance.
    pub len: u64,
    /// The marker that follows a snapshot of unknown length.
    mark: Vec<u8>,
}

/// A replicated command and its database.
#[derive(Debug, PartialEq, Eq)]
pub struct Change {
    pub db: u32,
    pub words: Vec<Vec<u8>>,
    /// Whether the command is part of a transaction.
    pub within: bool,
}

/// An event in the replication stream.
#[derive(Debug, PartialEq, Eq)]
pub enum ReplEvent {
    Change(Change),
    /// The end of the transaction that contains the preceding changes.
    Exec,
}

/// A replica's connection to its source.
pub struct Source {
    conn: Conn,
    position: ReplOffset,
    /// The offset up to which the caller has applied the stream.
    applied: u64,
    /// Whether the source has sent a REPLCONF GETACK that has not been answered yet.
    ack_requested: bool,
    last_ack: Instant,
    /// Whether the stream of changes has started. Before that, the replica's keepalive is an empty
    /// line instead of REPLCONF ACK.
    is_streaming: bool,
    parser: Parser,
    /// The stream is between MULTI and EXEC.
    in_transaction: bool,
    /// The source sends only its snapshot, and then closes the connection.
    is_copy_only: bool,
}

impl Source {
    /// Performs the replica's handshake, announcing `port` as its listening port if given.
    ///
    /// # Errors
    /// Fails if the connection is lost or the source refuses the handshake.
    pub fn open(mut conn: Conn, port: Option<u16>) -> anyhow::Result<Source> {
        if let Some(port) = port {
            let port = port.to_string();
            conn.ask(&[b"REPLCONF", b"listening-port", port.as_bytes()])?;
        }

        // `capa pontoon` asks a Pontoon source for a lossless snapshot. Other servers ignore it.
        let words = "REPLCONF capa eof capa psync2 capa pontoon".split(' ');
        conn.ask(&words.map(str::as_bytes).collect::<Vec<_>>())?;

        // If a replica does not announce its version, Valkey sends an old RDB format, and
        // disconnects if that format cannot hold the data. Redis rejects this option; its error
        // reply is ignored.
        conn.queue(&[b"REPLCONF", b"version", VALKEY_VERSION]);
        conn.send()?;
        conn.reply()?;

        let mut parser = Parser::new();
        parser.args_max = SOURCE_ARGS_MAX;
        Ok(Source {
            conn,
            position: ReplOffset {
                id: "?".into(),
                offset: 0,
                db: 0,
            },
            applied: 0,
            ack_requested: false,
            last_ack: Instant::now(),
            is_streaming: false,
            parser,
            in_transaction: false,
            is_copy_only: false,
        })
    }

    /// Like [`Source::open`], for a client that wants the snapshot without the stream.
    ///
    /// # Errors
    /// Fails in the same cases as [`Source::open`].
    pub fn open_for_copy(mut conn: Conn) -> anyhow::Result<Source> {
        conn.ask(&[b"REPLCONF", b"rdb-only", b"1"])?;
        let mut source = Source::open(conn, None)?;
        source.is_copy_only = true;
        Ok(source)
    }

    /// Reads a line, skipping the empty lines that the source sends as keepalives.
    fn line(&mut self) -> anyhow::Result<String> {
        let mut last_read = Instant::now();
        loop {
            let buffered = self.conn.buffered();
            if let Some(end) = buffered.iter().position(|&b| b == b'\n') {
                let line = String::from_utf8_lossy(&buffered[..end]).trim().to_string();
                self.conn.take(end + 1);
                if !line.is_empty() {
                    return Ok(line);
                }
                continue;
            }

            ensure!(
                buffered.len() < LINE_LEN_MAX,
                "the source does not use the Redis replication protocol"
            );
            if self.conn.read_more()? {
                last_read = Instant::now();
            }
            ensure!(last_read.elapsed() < IO_TIMEOUT, "the source timed out");
        }
    }

    /// Sends PSYNC. The source continues at `from` if it can, and otherwise sends a snapshot.
    ///
    /// # Errors
    /// Fails if the connection is lost or the source refuses PSYNC.
    pub fn begin(&mut self, from: Option<&ReplOffset>) -> anyhow::Result<SyncReply> {
        let (id, next) = from.map_or(("?", "-1".into()), |position| {
            (&*position.id, (position.offset + 1).to_string())
        });
        let mut request = Vec::new();
        put_request(&mut request, &["PSYNC", id, &next]);
        self.conn.send_bytes(&request)?;

        let line = self.line()?;
        let words: Vec<&str> = line.split(' ').collect();
        match (words[..].split_first(), from) {
            (Some((&"+CONTINUE", rest)), Some(from)) => {
                self.position = from.clone();
                // After a failover, the source continues under a new replication ID.
                if let Some(id) = rest.first() {
                    self.position.id = id.to_string();
                }
                self.applied()?;
                Ok(SyncReply::Continues)
            }
            (Some((&"+FULLRESYNC", &[id, offset])), _) => {
                self.position = ReplOffset {
                    id: id.to_string(),
                    offset: offset
                        .parse()
                        .context("invalid offset in the source's FULLRESYNC reply")?,
                    db: 0,
                };
                Ok(SyncReply::Copies)
            }
            _ => Err(anyhow!(line.clone()).context("the source refused replication")),
        }
    }

    /// Returns the connection, which takes commands again after a refused [`Source::begin`].
    pub fn into_conn(self) -> Conn {
        self.conn
    }

    /// Waits for the snapshot's header after [`SyncReply::Copies`]. The caller then reads the
    /// snapshot through [`Read`].
    ///
    /// # Errors
    /// Fails if the connection is lost or the source sends no snapshot.
    pub fn copy_begins(&mut self) -> anyhow::Result<Data> {
        let head = self.line()?;
        let form = head.strip_prefix('$');
        let form = form.with_context(|| format!("the source sent no data: {head}"))?;
        Ok(match form.strip_prefix("EOF:") {
            Some(mark) => Data {
                len: 0,
                mark: mark.into(),
            },
            None => Data {
                len: form
                    .parse()
                    .context("invalid length of the source's RDB data")?,
                mark: Vec::new(),
            },
        })
    }

    /// Consumes the end marker of a snapshot that the caller has read. `db` is the selected
    /// database recorded in the snapshot. It is needed because a source that is itself a replica
    /// relays its primary's stream without a new SELECT.
    ///
    /// # Errors
    /// Fails if the snapshot is not followed by the end marker from its header.
    pub fn copy_ends(&mut self, snapshot: &Data, db: u32) -> anyhow::Result<()> {
        let mut end = vec![0; snapshot.mark.len()];
        self.read_exact(&mut end)?;
        ensure!(
            end == snapshot.mark,
            "the source's RDB data does not end with the announced marker"
        );
        self.position.db = db;
        Ok(())
    }

    /// The position up to which the stream has been parsed. Outside a transaction, replication can
    /// resume from it.
    pub fn place(&self) -> &ReplOffset {
        &self.position
    }

    /// Whether the stream is inside a transaction.
    pub fn within(&self) -> bool {
        self.in_transaction
    }

    /// Confirms that the snapshot and all returned changes are applied. The offset is acknowledged
    /// at once the first time or if the source requested it, and otherwise with the next keepalive.
    ///
    /// # Errors
    /// Fails if the connection is lost.
    pub fn applied(&mut self) -> anyhow::Result<()> {
        self.applied = self.position.offset;
        if std::mem::take(&mut self.ack_requested)
            || !std::mem::replace(&mut self.is_streaming, true)
        {
            return self.send_ack();
        }
        Ok(())
    }

    /// Sends a keepalive if one is due. Call this regularly while not reading from the source.
    ///
    /// # Errors
    /// Fails if the connection is lost.
    pub fn alive(&mut self) -> anyhow::Result<()> {
        // A write would reset a closed connection, and lose the unread end of the snapshot.
        if self.is_copy_only || self.last_ack.elapsed() < ACK_INTERVAL {
            return Ok(());
        }
        self.send_ack()
    }

    fn send_ack(&mut self) -> anyhow::Result<()> {
        self.last_ack = Instant::now();
        if !self.is_streaming {
            return self.conn.send_bytes(b"\n");
        }

        debug_assert!(
            self.applied <= self.position.offset,
            "only received changes are acknowledged"
        );
        let offset = self.applied.to_string();
        let mut message = Vec::new();
        put_request(&mut message, &["REPLCONF", "ACK", &offset]);
        self.conn.send_bytes(&message)
    }

    /// Waits for more bytes for at most the connection's read timeout, and returns whether any
    /// arrived.
    ///
    /// # Errors
    /// Fails if the connection is lost.
    pub fn wait(&mut self) -> anyhow::Result<bool> {
        self.alive()?;
        self.conn
            .read_more()
            .context("lost the connection to the source")
    }

    /// Returns the next event that has been received completely, without waiting.
    ///
    /// # Errors
    /// Fails if the received data is not a valid replication stream.
    pub fn next_told(&mut self) -> anyhow::Result<Option<ReplEvent>> {
        while let Some(request) = self.parser.next(self.conn.buffered(), true)? {
            let words: Vec<Vec<u8>> = request
                .words(self.conn.buffered())
                .iter()
                .map(|word| word.to_vec())
                .collect();
            let consumed = request.consumed;
            self.conn.take(consumed);
            self.position.offset += consumed as u64;
            if let Some(event) = self.handle_command(words)? {
                return Ok(Some(event));
            }
        }
        Ok(None)
    }

    /// Turns a command into an event. Commands that only control the stream are handled here.
    fn handle_command(&mut self, mut words: Vec<Vec<u8>>) -> anyhow::Result<Option<ReplEvent>> {
        let Some(name) = words.first().map(|w| w.to_ascii_lowercase()) else {
            return Ok(None);
        };

        match &name[..] {
            b"ping" => {}
            b"replconf" => self.ack_requested = true,
            b"multi" => self.in_transaction = true,
            b"exec" => {
                self.in_transaction = false;
                return Ok(Some(ReplEvent::Exec));
            }
            b"select" => {
                let db = words
                    .get(1)
                    .and_then(|w| std::str::from_utf8(w).ok()?.parse().ok());
                self.position.db = db.context("invalid SELECT in the replication stream")?;
            }
            _ => {
                if matches!(&name[..], b"xadd" | b"xtrim") {
                    drop_limit(&mut words);
                }
                return Ok(Some(ReplEvent::Change(Change {
                    db: self.position.db,
                    words,
                    within: self.in_transaction,
                })));
            }
        }
        Ok(None)
    }
}

/// Returns the number of bytes received but not yet parsed, such as the start of a large change.
pub fn unparsed_len(source: &Source) -> usize {
    source.conn.buffered().len()
}

/// Removes the LIMIT option. A source replicates an approximate trim as an exact one but keeps its
/// LIMIT, a combination that servers reject from ordinary clients.
fn drop_limit(words: &mut Vec<Vec<u8>>) {
    let mut at = 2;
    while let Some(word) = words.get(at) {
        at += match &word.to_ascii_lowercase()[..] {
            b"nomkstream" | b"keepref" | b"delref" | b"acked" => 1,
            b"idmpauto" => 2,
            b"idmp" => 3,
            b"maxlen" | b"minid" => {
                2 + usize::from(words.get(at + 1).is_some_and(|mark| mark == b"="))
            }
            b"limit" if at + 1 < words.len() => {
                words.drain(at..at + 2);
                return;
            }
            _ => return,
        };
    }
}

/// Reads the snapshot, and sends keepalives while waiting for it.
impl Read for Source {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let mut last_read = Instant::now();
        while self.conn.buffered().is_empty() {
            if self.wait().map_err(io::Error::other)? {
                last_read = Instant::now();
            }
            if last_read.elapsed() > IO_TIMEOUT {
                return Err(io::Error::other("the source timed out"));
            }
        }

        let count = out.len().min(self.conn.buffered().len());
        out[..count].copy_from_slice(&self.conn.buffered()[..count]);
        self.conn.take(count);
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::{TcpListener, TcpStream};

    use pontoon_common::limits::ARGS_MAX;

    use super::*;
    use crate::Uri;

    /// Connects to a mock source that sends `reply` in response to PSYNC. Returns both ends.
    fn source(reply: &'static str) -> (Source, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let uri = Uri::parse(&format!("redis://{}", listener.local_addr().unwrap())).unwrap();
        let server = std::thread::spawn(move || {
            let mut stream = listener.accept().unwrap().0;
            let mut lines = BufReader::new(stream.try_clone().unwrap());
            loop {
                let mut line = String::new();
                lines.read_line(&mut line).unwrap();
                match line.trim() {
                    "PING" | "REPLCONF" => stream.write_all(b"+OK\r\n").unwrap(),
                    "PSYNC" => break stream.write_all(reply.as_bytes()).unwrap(),
                    _ => {}
                }
            }
            stream
        });

        let conn = Conn::open(&uri, None, Duration::from_millis(20)).unwrap();
        let mut source = Source::open(conn, Some(7)).unwrap();
        let place = ReplOffset {
            id: "old".into(),
            offset: 100,
            db: 2,
        };
        let result = source.begin(Some(&place));
        assert_eq!(result.is_ok(), reply.starts_with('+'), "{result:?}");
        (source, server.join().unwrap())
    }

    #[test]
    fn an_offset_round_trips_through_text() {
        let place = ReplOffset {
            id: "0123abcd".into(),
            offset: 77,
            db: 3,
        };
        assert_eq!(ReplOffset::parse(place.text().as_bytes()).unwrap(), place);
        assert!(ReplOffset::parse(b"something else, of the user").is_err());
    }

    #[test]
    fn a_partial_resync_continues_at_the_offset() {
        let (mut source, mut stream) = source("+CONTINUE new\r\n");
        assert_eq!(source.place().text(), "new 100 2");
        let change = |db, key: &[u8], within| {
            let words = vec![b"INCR".to_vec(), key.to_vec()];
            ReplEvent::Change(Change { db, words, within })
        };

        let mut sent = Vec::new();
        for words in ["PING", "INCR a", "SELECT 5", "MULTI", "INCR b", "EXEC"] {
            put_request(&mut sent, &words.split(' ').collect::<Vec<_>>());
        }
        stream.write_all(&sent).unwrap();

        let mut next = || loop {
            if let Some(event) = source.next_told().unwrap() {
                break (event, source.within());
            }
            source.wait().unwrap();
        };
        assert_eq!(next(), (change(2, b"a", false), false));
        assert_eq!(next(), (change(5, b"b", true), true));
        assert_eq!(next(), (ReplEvent::Exec, false));
        assert_eq!(source.place().offset, 100 + sent.len() as u64);

        // A returned change does not count as applied until the caller confirms it.
        assert_eq!(source.applied, 100);
        source.applied().unwrap();
        assert_eq!(source.applied, source.place().offset);
    }

    /// If the replica rejected a command with more than `ARGS_MAX` arguments, it would reconnect
    /// and receive the same command again, forever.
    #[test]
    fn a_change_may_exceed_the_argument_limit_for_clients() {
        let (mut source, mut stream) = source("+CONTINUE\r\n");
        let mut sent = format!("*{}\r\n$3\r\nDEL\r\n", ARGS_MAX + 1).into_bytes();
        sent.extend(b"$1\r\na\r\n".repeat(ARGS_MAX));
        // The command exceeds the socket buffers, so another thread sends it.
        let sender = std::thread::spawn(move || stream.write_all(&sent).map(|()| stream));

        let event = loop {
            if let Some(event) = source.next_told().unwrap() {
                break event;
            }
            source.wait().unwrap();
        };
        let ReplEvent::Change(change) = event else {
            panic!("the end of a transaction");
        };
        assert_eq!(change.words.len(), ARGS_MAX + 1);
        sender.join().unwrap().unwrap();
    }

    #[test]
    fn an_exact_trim_has_no_limit() {
        for (command, expected) in [
            (
                "XADD s MAXLEN = 5 LIMIT 10 7-0 limit 1",
                "XADD s MAXLEN = 5 7-0 limit 1",
            ),
            (
                "xadd s nomkstream limit 10 minid = 3-0 7-0 f v",
                "xadd s nomkstream minid = 3-0 7-0 f v",
            ),
            (
                "XADD s DELREF IDMP limit 1 MAXLEN = 5 LIMIT 10 7-0 f v",
                "XADD s DELREF IDMP limit 1 MAXLEN = 5 7-0 f v",
            ),
            ("XADD s 7-0 limit 1", "XADD s 7-0 limit 1"),
            ("XTRIM s MAXLEN = 5 LIMIT 10", "XTRIM s MAXLEN = 5"),
        ] {
            let mut words: Vec<Vec<u8>> = command.split(' ').map(|w| w.into()).collect();
            drop_limit(&mut words);
            assert_eq!(words.join(&b' '), expected.as_bytes());
        }
    }

    #[test]
    fn a_snapshot_ends_at_its_marker() {
        let (mut source, mut stream) = source("+FULLRESYNC id 9\r\n\n$EOF:abcd\r\n");
        let snapshot = source.copy_begins().unwrap();
        stream.write_all(b"DATAabcd").unwrap();
        let mut data = [0; 4];
        source.read_exact(&mut data).unwrap();
        source.copy_ends(&snapshot, 3).unwrap();
        assert_eq!((&data, source.place().text()), (b"DATA", "id 9 3".into()));
    }

    #[test]
    fn a_refused_psync_is_an_error() {
        source("-NOMASTERLINK Can't SYNC while not connected with my master\r\n");
    }
}
