//! The replication protocol: the source sends its whole data set once, then each change in order.
//!
//! Invariants: each change is returned once, and the source's transactions are marked. The offset
//! acknowledged to the source never exceeds what the caller has reported as applied.

use std::io::{self, Read};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail, ensure};

use pontoon_resp::{Parser, put_request};

use super::conn::{Conn, IO_TIMEOUT};
use crate::limits::SOURCE_ARGS_MAX;

/// How often the source is told how far its replica is.
const ACK_EVERY: Duration = Duration::from_secs(1);
/// The longest line of its answers, bytes.
const LINE_LEN_MAX: usize = 1024;
/// The newest Valkey whose RDB format and replication stream can be read.
const VALKEY_VERSION: &[u8] = b"9.1.0";

/// A place in the history of a source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplOffset {
    /// Which history.
    pub id: String,
    /// Bytes of it that were taken.
    pub offset: u64,
    /// The database that its next command is about.
    pub db: u32,
}

impl ReplOffset {
    /// Reads what [`ReplOffset::text`] wrote.
    ///
    /// # Errors
    /// When it is something else.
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

    /// It in words.
    pub fn text(&self) -> String {
        format!("{} {} {}", self.id, self.offset, self.db)
    }
}

/// How a source begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncReply {
    /// With what has happened since the place that it was given.
    Continues,
    /// With all of its data.
    Copies,
}

/// The data that are about to come, as an RDB file.
#[derive(Debug)]
pub struct Data {
    /// How long it is, bytes; 0 where the source does not know yet.
    pub len: u64,
    /// What stands behind it then.
    mark: Vec<u8>,
}

/// A change and the database that it is about.
#[derive(Debug, PartialEq, Eq)]
pub struct Change {
    pub db: u32,
    pub words: Vec<Vec<u8>>,
    /// It is part of a transaction.
    pub within: bool,
}

/// What the stream of changes says.
#[derive(Debug, PartialEq, Eq)]
pub enum ReplEvent {
    Change(Change),
    /// The transaction that the last changes were of is over.
    Exec,
}

/// The source, as its replica sees it.
pub struct Source {
    conn: Conn,
    place: ReplOffset,
    /// Bytes of its history that are applied.
    applied: u64,
    /// It asks how far that is.
    asked: bool,
    told: Instant,
    /// The stream of changes has begun: until then it is only told that its replica lives.
    streams: bool,
    parser: Parser,
    /// Within a transaction of the source.
    multi: bool,
}

impl Source {
    /// Introduces its replica, which listens at `port` if it is reached at all.
    ///
    /// # Errors
    /// When the source is lost or refuses.
    pub fn open(mut conn: Conn, port: Option<u16>) -> anyhow::Result<Source> {
        if let Some(port) = port {
            let port = port.to_string();
            conn.ask(&[b"REPLCONF", b"listening-port", port.as_bytes()])?;
        }
        // Other servers ignore the last capability; a Pontoon then sends every value exactly.
        let words = "REPLCONF capa eof capa psync2 capa pontoon".split(' ');
        conn.ask(&words.map(str::as_bytes).collect::<Vec<_>>())?;
        // Valkey sends an old RDB version to a replica that announces none, and closes the link if
        // that cannot hold the data. Redis replies with an error, which does no harm.
        conn.queue(&[b"REPLCONF", b"version", VALKEY_VERSION]);
        conn.send()?;
        conn.reply()?;
        let mut parser = Parser::new();
        parser.args_max = SOURCE_ARGS_MAX;
        Ok(Source {
            conn,
            place: ReplOffset {
                id: "?".into(),
                offset: 0,
                db: 0,
            },
            applied: 0,
            asked: false,
            told: Instant::now(),
            streams: false,
            parser,
            multi: false,
        })
    }

    /// A line of text; empty ones only say that the source lives.
    fn line(&mut self) -> anyhow::Result<String> {
        let mut since = Instant::now();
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
                since = Instant::now();
            }
            ensure!(since.elapsed() < IO_TIMEOUT, "the source timed out");
        }
    }

    /// Asks for what has happened since a place, where there is one that the source still has, else for all data.
    ///
    /// # Errors
    /// When the source is lost or refuses both.
    pub fn begin(&mut self, from: Option<&ReplOffset>) -> anyhow::Result<SyncReply> {
        let (id, next) = from.map_or(("?", "-1".into()), |place| {
            (&*place.id, (place.offset + 1).to_string())
        });
        let mut request = Vec::new();
        put_request(&mut request, &["PSYNC", id, &next]);
        self.conn.send_bytes(&request)?;
        let line = self.line()?;
        let words: Vec<&str> = line.split(' ').collect();
        match (words[..].split_first(), from) {
            (Some((&"+CONTINUE", rest)), Some(from)) => {
                self.place = from.clone();
                // After a failover of its own the source calls its history by a new name.
                if let Some(id) = rest.first() {
                    self.place.id = id.to_string();
                }
                self.applied()?;
                Ok(SyncReply::Continues)
            }
            (Some((&"+FULLRESYNC", &[id, offset])), _) => {
                self.place = ReplOffset {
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

    /// Waits for the data that [`Source::begin`] said would come. They are read from this itself.
    ///
    /// # Errors
    /// When the source is lost, or sends none.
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

    /// Says that the data were read to their end. `db`: the one that the stream is about then, as they say; a source that is a
    /// replica itself passes on its primary's stream and selects none anew.
    ///
    /// # Errors
    /// When that is not where the source ends them.
    pub fn copy_ends(&mut self, copy: &Data, db: u32) -> anyhow::Result<()> {
        let mut end = vec![0; copy.mark.len()];
        self.read_exact(&mut end)?;
        ensure!(
            end == copy.mark,
            "the source's RDB data does not end with the announced marker"
        );
        self.place.db = db;
        Ok(())
    }

    /// Up to where the history was taken: outside of a transaction a place to go on from.
    pub fn place(&self) -> &ReplOffset {
        &self.place
    }

    /// Whether the last change was of a transaction that goes on.
    pub fn within(&self) -> bool {
        self.multi
    }

    /// All data, and all changes that were given, are applied: the source is told now where it asked for that, else soon.
    ///
    /// # Errors
    /// When the source is lost.
    pub fn applied(&mut self) -> anyhow::Result<()> {
        self.applied = self.place.offset;
        if std::mem::take(&mut self.asked) || !std::mem::replace(&mut self.streams, true) {
            return self.tell();
        }
        Ok(())
    }

    /// Says that its replica lives, now and then. To be called while the source is not waited for.
    ///
    /// # Errors
    /// When the source is lost.
    pub fn alive(&mut self) -> anyhow::Result<()> {
        if self.told.elapsed() < ACK_EVERY {
            return Ok(());
        }
        self.tell()
    }

    fn tell(&mut self) -> anyhow::Result<()> {
        self.told = Instant::now();
        if !self.streams {
            return self.conn.send_bytes(b"\n");
        }
        let offset = self.applied.to_string();
        let mut message = Vec::new();
        put_request(&mut message, &["REPLCONF", "ACK", &offset]);
        self.conn.send_bytes(&message)
    }

    /// Waits for bytes, at most a tick; whether some came.
    ///
    /// # Errors
    /// When the source is lost.
    pub fn wait(&mut self) -> anyhow::Result<bool> {
        self.alive()?;
        self.conn
            .read_more()
            .context("lost the connection to the source")
    }

    /// The next thing that has come whole.
    ///
    /// # Errors
    /// When what came is no stream of changes.
    pub fn next_told(&mut self) -> anyhow::Result<Option<ReplEvent>> {
        while let Some(request) = self.parser.next(self.conn.buffered(), true)? {
            let words: Vec<Vec<u8>> = request
                .words(self.conn.buffered())
                .iter()
                .map(|word| word.to_vec())
                .collect();
            let consumed = request.consumed;
            self.conn.take(consumed);
            self.place.offset += consumed as u64;
            if let Some(told) = self.understand(words)? {
                return Ok(Some(told));
            }
        }
        Ok(None)
    }

    /// A command of the stream, unless it is about the stream itself.
    fn understand(&mut self, mut words: Vec<Vec<u8>>) -> anyhow::Result<Option<ReplEvent>> {
        let Some(name) = words.first().map(|w| w.to_ascii_lowercase()) else {
            return Ok(None);
        };
        match &name[..] {
            b"ping" => {}
            b"replconf" => self.asked = true,
            b"multi" => self.multi = true,
            b"exec" => {
                self.multi = false;
                return Ok(Some(ReplEvent::Exec));
            }
            b"select" => {
                let db = words
                    .get(1)
                    .and_then(|w| std::str::from_utf8(w).ok()?.parse().ok());
                self.place.db = db.context("invalid SELECT in the replication stream")?;
            }
            _ => {
                if matches!(&name[..], b"xadd" | b"xtrim") {
                    drop_limit(&mut words);
                }
                return Ok(Some(ReplEvent::Change(Change {
                    db: self.place.db,
                    words,
                    within: self.multi,
                })));
            }
        }
        Ok(None)
    }
}

/// The bytes that have arrived and were not returned yet, such as the start of a large change.
pub fn unparsed_len(source: &Source) -> usize {
    source.conn.buffered().len()
}

/// A trim that was approximate is told as an exact one, but with its LIMIT, which only a replica takes then: it goes.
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

/// The data that the source sends, told now and then that its replica lives.
impl Read for Source {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let mut since = Instant::now();
        while self.conn.buffered().is_empty() {
            if self.wait().map_err(io::Error::other)? {
                since = Instant::now();
            }
            if since.elapsed() > IO_TIMEOUT {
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

    /// A source that reads requests until `PSYNC`, answers this to it, and the other end of its connection.
    fn source(answer: &'static str) -> (Source, TcpStream) {
        let door = TcpListener::bind("127.0.0.1:0").unwrap();
        let uri = Uri::parse(&format!("redis://{}", door.local_addr().unwrap())).unwrap();
        let server = std::thread::spawn(move || {
            let mut stream = door.accept().unwrap().0;
            let mut lines = BufReader::new(stream.try_clone().unwrap());
            loop {
                let mut line = String::new();
                lines.read_line(&mut line).unwrap();
                match line.trim() {
                    "PING" | "REPLCONF" => stream.write_all(b"+OK\r\n").unwrap(),
                    "PSYNC" => break stream.write_all(answer.as_bytes()).unwrap(),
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
        let begun = source.begin(Some(&place));
        assert_eq!(begun.is_ok(), answer.starts_with('+'), "{begun:?}");
        (source, server.join().unwrap())
    }

    #[test]
    fn a_place_comes_back() {
        let place = ReplOffset {
            id: "0123abcd".into(),
            offset: 77,
            db: 3,
        };
        assert_eq!(ReplOffset::parse(place.text().as_bytes()).unwrap(), place);
        assert!(ReplOffset::parse(b"something else, of the user").is_err());
    }

    #[test]
    fn the_history_goes_on_where_it_was_left() {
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
            if let Some(told) = source.next_told().unwrap() {
                break (told, source.within());
            }
            source.wait().unwrap();
        };
        assert_eq!(next(), (change(2, b"a", false), false));
        assert_eq!(next(), (change(5, b"b", true), true));
        assert_eq!(next(), (ReplEvent::Exec, false));
        assert_eq!(source.place().offset, 100 + sent.len() as u64);
        // What was given is not applied before the caller says so.
        assert_eq!(source.applied, 100);
        source.applied().unwrap();
        assert_eq!(source.applied, source.place().offset);
    }

    /// Else it would be asked for the same command again and again.
    #[test]
    fn a_change_may_have_more_arguments_than_a_request_of_ours() {
        let (mut source, mut stream) = source("+CONTINUE\r\n");
        let mut sent = format!("*{}\r\n$3\r\nDEL\r\n", ARGS_MAX + 1).into_bytes();
        sent.extend(b"$1\r\na\r\n".repeat(ARGS_MAX));
        // More than the connection holds.
        let sender = std::thread::spawn(move || stream.write_all(&sent).map(|()| stream));
        let told = loop {
            if let Some(told) = source.next_told().unwrap() {
                break told;
            }
            source.wait().unwrap();
        };
        let ReplEvent::Change(change) = told else {
            panic!("the end of a transaction");
        };
        assert_eq!(change.words.len(), ARGS_MAX + 1);
        sender.join().unwrap().unwrap();
    }

    #[test]
    fn an_exact_trim_has_no_limit() {
        for (told, taken) in [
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
            let mut words: Vec<Vec<u8>> = told.split(' ').map(|w| w.into()).collect();
            drop_limit(&mut words);
            assert_eq!(words.join(&b' '), taken.as_bytes());
        }
    }

    #[test]
    fn data_end_where_their_mark_stands() {
        let (mut source, mut stream) = source("+FULLRESYNC id 9\r\n\n$EOF:abcd\r\n");
        let copy = source.copy_begins().unwrap();
        stream.write_all(b"DATAabcd").unwrap();
        let mut data = [0; 4];
        source.read_exact(&mut data).unwrap();
        source.copy_ends(&copy, 3).unwrap();
        assert_eq!((&data, source.place().text()), (b"DATA", "id 9 3".into()));
    }

    #[test]
    fn a_refusal_is_told() {
        source("-NOMASTERLINK Can't SYNC while not connected with my master\r\n");
    }
}
