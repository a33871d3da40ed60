//! Turns the URL and body of an HTTP request into RESP requests.
//!
//! Invariants: an invalid request yields no command at all. An argument that is not a JSON string
//! keeps its text, so that no number is rounded.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::ops::Range;

use jiter::{Jiter, Peek};

use pontoon_common::limits::ARGS_MAX;
use pontoon_resp::put_request;

use crate::{Error, url};

/// The RESP requests take at most this many bytes for each byte of the body.
pub const EXPANSION_MAX: usize = 4;

/// A pipeline with more refused commands than this is refused as a whole.
const REFUSALS_MAX: usize = 256;
/// The JavaScript SDK sends `undefined` as null, and null as a string.
const NULL_ARGUMENT: &str = "ERR an argument cannot be null or undefined";

/// The form of a request, which its path selects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Command,
    Pipeline,
    Transaction,
    /// A subscription or MONITOR, whose replies are server-sent events.
    Events,
}

impl Kind {
    fn of(path: &str) -> Kind {
        const PATHS: [(&str, Kind); 5] = [
            ("pipeline", Kind::Pipeline),
            ("multi-exec", Kind::Transaction),
            ("subscribe", Kind::Events),
            ("psubscribe", Kind::Events),
            ("monitor", Kind::Events),
        ];

        let first = path.split_once('/').map_or(path, |(first, _)| first);
        let found = PATHS
            .iter()
            .find(|(name, _)| name.eq_ignore_ascii_case(first));
        found.map_or(Kind::Command, |(_, kind)| *kind)
    }
}

/// What an [`Encoder`](crate::Encoder) needs to know about a request.
#[derive(Debug, Clone)]
pub struct Request {
    pub kind: Kind,
    /// The number of RESP requests, including MULTI and EXEC. It can be zero for a pipeline.
    pub commands: usize,
    /// The position and error of each command that was left out of a pipeline.
    pub(crate) refusals: VecDeque<(usize, &'static str)>,
}

/// Appends the commands of an HTTP request to `out`, as RESP requests.
///
/// `refuse` gets the name and first argument of each command, except for [`Kind::Events`], and
/// returns an error if the command must not run. The rest of a pipeline still runs, because the SDK
/// combines the commands of unrelated callers.
///
/// # Errors
/// Fails if the request is malformed or refused. `out` is then unchanged.
pub fn parse(
    path: &str,
    query: &str,
    body: &[u8],
    mut refuse: impl FnMut(&[u8], &[u8]) -> Option<&'static str>,
    out: &mut Vec<u8>,
) -> Result<Request, Error> {
    let path = path.trim_start_matches('/');
    let start = out.len();
    let mut translate = |body: &[u8]| {
        let translator = Translator {
            request: Request {
                kind: Kind::of(path),
                commands: 0,
                refusals: VecDeque::new(),
            },
            refuse: &mut refuse,
            out: &mut *out,
        };
        let result = translator.run(path, query, body);
        result.inspect_err(|_| out.truncate(start))
    };

    let result = translate(body);
    if matches!(result, Err(Error::Json(_)))
        && let Cow::Owned(repaired) = replace_lone_surrogates(body)
    {
        return translate(&repaired);
    }
    result
}

struct Translator<'a, F> {
    request: Request,
    refuse: F,
    out: &'a mut Vec<u8>,
}

impl<F: FnMut(&[u8], &[u8]) -> Option<&'static str>> Translator<'_, F> {
    fn run(mut self, path: &str, query: &str, body: &[u8]) -> Result<Request, Error> {
        match self.request.kind {
            Kind::Command if path.is_empty() => {
                let mut json = Jiter::new(body);
                self.json_command(&mut json)?;
                json.finish()?;
            }
            Kind::Command => self.url_command(path, query, body)?,
            Kind::Pipeline => self.json_commands(body)?,
            Kind::Transaction => {
                self.put(&["MULTI"]);
                self.json_commands(body)?;
                self.put(&["EXEC"]);
            }
            Kind::Events if url::query_arguments(query).next().is_some() => {
                return Err(Error::EventParameters);
            }
            // The body is not an argument here: the SDK sends `[]`.
            Kind::Events => self.put(&url::path_arguments(path)),
        }
        Ok(self.request)
    }

    fn put(&mut self, words: &[impl AsRef<[u8]>]) {
        put_request(self.out, words);
        self.request.commands += 1;
    }

    fn url_command(&mut self, path: &str, query: &str, body: &[u8]) -> Result<(), Error> {
        let mut words = url::path_arguments(path);
        if !body.is_empty() {
            words.push(Cow::Borrowed(body));
        }
        words.extend(url::query_arguments(query).map(Cow::Owned));

        let first_argument = words.get(1).map(|word| &**word).unwrap_or_default();
        if let Some(error) = (self.refuse)(&words[0], first_argument) {
            return Err(Error::Refused(error));
        }
        self.put(&words);
        Ok(())
    }

    fn json_commands(&mut self, body: &[u8]) -> Result<(), Error> {
        let mut json = Jiter::new(body);
        if json.peek() != Ok(Peek::Array) {
            return Err(Error::NoCommands);
        }

        let mut next = json.known_array()?;
        while next.is_some() {
            let can_skip =
                self.request.kind == Kind::Pipeline && self.request.refusals.len() < REFUSALS_MAX;
            match self.json_command(&mut json) {
                Err(Error::Refused(error)) if can_skip => {
                    let position = self.request.commands + self.request.refusals.len();
                    self.request.refusals.push_back((position, error));
                }
                Err(Error::NoCommand) => return Err(Error::NoCommands),
                result => result?,
            }
            next = json.array_step()?;
        }
        Ok(json.finish()?)
    }

    /// Translates one array. A refused command is read to its end, and leaves no output.
    fn json_command(&mut self, json: &mut Jiter<'_>) -> Result<(), Error> {
        if json.peek() != Ok(Peek::Array) {
            return Err(Error::NoCommand);
        }

        // The number of arguments is filled in at the end.
        let start = self.out.len();
        self.out.extend_from_slice(b"*0\r\n");

        let mut count = 0;
        let mut first_words = [0..0, 0..0];
        let mut refusal = None;
        let mut next = Some(json.known_array()?.ok_or(Error::NoCommand)?);
        while let Some(peek) = next {
            if count == ARGS_MAX {
                return Err(Error::TooManyArguments);
            }
            if peek == Peek::Null {
                refusal = Some(NULL_ARGUMENT);
            }

            let word = put_bulk(self.out, read_argument(json, peek)?);
            if count < first_words.len() {
                first_words[count] = word;
            }
            count += 1;
            next = json.array_step()?;
        }

        let [name, first_argument] = first_words;
        if let Some(error) = (self.refuse)(&self.out[name], &self.out[first_argument]).or(refusal) {
            self.out.truncate(start);
            return Err(Error::Refused(error));
        }

        let mut digits = itoa::Buffer::new();
        self.out
            .splice(start + 1..start + 2, digits.format(count).bytes());
        self.request.commands += 1;
        Ok(())
    }
}

fn read_argument<'a>(json: &'a mut Jiter<'_>, peek: Peek) -> Result<&'a [u8], Error> {
    if peek == Peek::String {
        return Ok(json.known_str()?.as_bytes());
    }

    let start = json.current_index();
    json.known_skip(peek)?;
    Ok(json.slice_to_current(start))
}

/// Appends a bulk string, and returns the position of its contents.
fn put_bulk(out: &mut Vec<u8>, word: &[u8]) -> Range<usize> {
    // With room for the framing, a large value does not double the buffer for its last two bytes.
    out.reserve(word.len() + 32);
    out.push(b'$');
    out.extend_from_slice(itoa::Buffer::new().format(word.len()).as_bytes());
    out.extend_from_slice(b"\r\n");

    let start = out.len();
    out.extend_from_slice(word);
    out.extend_from_slice(b"\r\n");
    start..start + word.len()
}

/// Replaces each escape of half a character by U+FFFD, as Redis drivers for JavaScript do. That
/// language produces them when a string is cut inside an emoji, but the JSON parser refuses them.
fn replace_lone_surrogates(json: &[u8]) -> Cow<'_, [u8]> {
    const ESCAPE_LEN: usize = 6;
    let code_unit = |at: usize| {
        let digits = json.get(at..at + ESCAPE_LEN)?.strip_prefix(br"\u")?;
        u16::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()
    };

    let mut repaired = Cow::Borrowed(json);
    let mut escape_end = 0;
    for at in memchr::memchr_iter(b'\\', json) {
        if at < escape_end {
            continue;
        }
        escape_end = at + 2;

        match (code_unit(at), code_unit(at + ESCAPE_LEN)) {
            (Some(0xd800..0xdc00), Some(0xdc00..0xe000)) => escape_end = at + 2 * ESCAPE_LEN,
            (Some(0xd800..0xe000), _) => {
                repaired.to_mut()[at..at + ESCAPE_LEN].copy_from_slice(br"\ufffd");
            }
            _ => {}
        }
    }
    repaired
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fuzz::{REFUSAL, commands_in, refuse};

    /// Returns the commands, with `|` between arguments and `;` between commands.
    fn translated(url: &str, body: &str) -> Result<String, Error> {
        let (path, query) = url.split_once('?').unwrap_or((url, ""));
        let mut out = Vec::new();
        let result = parse(path, query, body.as_bytes(), refuse, &mut out);
        assert!(result.is_ok() || out.is_empty());

        let commands = commands_in(&out);
        let request = result?;
        assert_eq!(request.commands, commands.len());
        let lines: Vec<_> = commands.iter().map(|words| words.join(&b'|')).collect();
        Ok(String::from_utf8(lines.join(&b';')).unwrap())
    }

    #[test]
    fn each_form_of_request_yields_its_commands() {
        for (url, body, expected) in [
            ("/?_token=t", r#" [ "get" , "k" ] "#, "get|k"),
            ("/", "[0,1,2,3,4,5,6,7,8,9,10]", "0|1|2|3|4|5|6|7|8|9|10"),
            ("/set/a%2Fb+c/", "", "set|a/b+c|"),
            ("/set/k?EX=9&_token=t&NX", "[\r\n", "set|k|[\r\n|EX|9|NX"),
            ("/scan/0?MATCH=a+b%2B&%5Ftoken=t", "", "scan|0|MATCH|a b+"),
            ("//pipeline/", r#"[["a",1],["b"]]"#, "a|1;b"),
            ("/pipeline", r#"[["select",1],["a"],["b",null]]"#, "a"),
            ("/pipeline", "[]", ""),
            ("/multi-exec", r#"[["a"],["b"]]"#, "MULTI;a;b;EXEC"),
            ("/SUBSCRIBE/a/b?_token=t", "[]", "SUBSCRIBE|a|b"),
        ] {
            assert_eq!(translated(url, body).unwrap(), expected, "{url} {body}");
        }
    }

    #[test]
    fn an_argument_that_is_not_a_string_keeps_its_text() {
        for text in [
            "18446744073709551617",
            "-1.50e+3",
            "true",
            r#"{"a": [null, "\n"]}"#,
        ] {
            let found = translated("/", &format!("[ {text} , {text} ]"));
            assert_eq!(found.unwrap(), format!("{text}|{text}"));
        }
    }

    #[test]
    fn half_a_character_is_replaced() {
        let found = translated("/", r#"["\ud83d\ude00\ud83d","\\ud83d\ude00\n"]"#);
        assert_eq!(found.unwrap(), "\u{1f600}\u{fffd}|\\ud83d\u{fffd}\n");
    }

    #[test]
    fn an_invalid_request_yields_no_command() {
        let many_arguments = format!("[{}1]", "1,".repeat(ARGS_MAX));
        let many_refusals = format!("[{}[1]]", "[null],".repeat(REFUSALS_MAX + 1));
        for (url, body, expected) in [
            ("/", "", Error::NoCommand),
            ("/", "[]", Error::NoCommand),
            ("/", many_arguments.as_str(), Error::TooManyArguments),
            ("/pipeline", "{}", Error::NoCommands),
            ("/pipeline", r#"[["a"],"b"]"#, Error::NoCommands),
            (
                "/pipeline",
                many_refusals.as_str(),
                Error::Refused(NULL_ARGUMENT),
            ),
            (
                "/multi-exec",
                r#"[["a"],["select"]]"#,
                Error::Refused(REFUSAL),
            ),
            ("/%73elect/1", "", Error::Refused(REFUSAL)),
            ("/client", "reply", Error::Refused(REFUSAL)),
            ("/", r#"["client","\u0072eply"]"#, Error::Refused(REFUSAL)),
            ("/psubscribe/h?llo", "", Error::EventParameters),
        ] {
            assert_eq!(translated(url, body), Err(expected), "{url}");
        }

        let deep = "[".repeat(100_000);
        for body in [
            r#"[["a"],["b"#,
            r#"[["a"]] x"#,
            r#"[["a",]]"#,
            deep.as_str(),
        ] {
            assert!(matches!(translated("/pipeline", body), Err(Error::Json(_))));
        }
    }
}
