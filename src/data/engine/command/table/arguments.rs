//! Parses the `arguments` of a declaration into the argument descriptions of COMMAND DOCS.
//!
//! A word without lower-case letters is a literal token; any other word names a value. `EX seconds`
//! is a token with one value, and `LIMIT (offset count)` a token with two. `[ ]` is optional,
//! `a | b` is a choice, `( )` groups, and `...` repeats the preceding item: only the value in
//! `KEYS key...`, but token and value in `[GET pattern]...`. A value's type follows from its name
//! or is given explicitly, as in `start:string`.

/// Maps each COMMAND DOCS argument type to the space-separated argument names that have it. Any
/// other name has the type `string`.
const TYPES: [(&str, &str); 6] = [
    (
        "integer",
        "bit bits client-id cluster-bus-port config-epoch count cursor db decrement destination-db end \
         end-slot entries-added entries-read frequency idle increment index index1 index2 len limit \
         maxage milliseconds min-match-len ms num-matches num-vertices numfields numids numkeys \
         numlocal numreplicas offset port protover rank seconds slot start start-slot stop ttl \
         version weight",
    ),
    (
        "double",
        "height latitude longitude radius score timeout width",
    ),
    (
        "key",
        "destination destkey dst key key1 key2 newkey source sourcekey src",
    ),
    ("pattern", "pattern"),
    ("unix-time", "unix-time-milliseconds unix-time-seconds"),
    ("string", "ip:port"),
];

/// An argument's description in COMMAND DOCS.
#[derive(Debug, Default)]
pub struct Argument {
    /// The argument's name. A `oneof` or `block` takes the name of its first child.
    pub name: String,
    /// The type of a value, or `pure-token`, `oneof`, `block`.
    pub kind: &'static str,
    /// The literal keyword that is the argument or precedes it.
    pub token: Option<&'static str>,
    /// Any of `optional`, `multiple` and `multiple_token`, in that order.
    pub flags: Vec<&'static str>,
    /// The children of a `oneof` or `block`.
    pub arguments: Vec<Argument>,
}

/// Parses a syntax string. Returns `None` if it is malformed.
pub(super) fn parse(syntax: &'static str) -> Option<Vec<Argument>> {
    let mut parser = Parser(syntax);
    let arguments = parser.sequence()?;
    parser.0.is_empty().then_some(arguments)
}

/// Holds the remaining input, without leading whitespace.
struct Parser(&'static str);

impl Parser {
    /// Consumes `symbol` if it is next, and returns whether it was.
    fn skip(&mut self, symbol: &str) -> bool {
        let rest = self.0.strip_prefix(symbol);
        self.0 = rest.map_or(self.0, str::trim_start);
        rest.is_some()
    }

    /// Consumes the next word. Returns `None` at punctuation or the end of the input.
    fn word(&mut self) -> Option<&'static str> {
        let ends = |c: char| c.is_whitespace() || "[]()|.".contains(c);
        let (word, rest) = self.0.split_at(self.0.find(ends).unwrap_or(self.0.len()));
        self.0 = rest.trim_start();
        (!word.is_empty()).then_some(word)
    }

    /// Parses arguments up to a closing bracket, a `|` or the end of the input.
    fn sequence(&mut self) -> Option<Vec<Argument>> {
        let mut found = Vec::new();
        while !self.0.is_empty() && !self.0.starts_with([')', ']', '|']) {
            found.push(self.argument()?);
        }
        Some(found)
    }

    /// Parses alternatives up to and including the closing bracket `end`.
    fn choice(&mut self, end: &str) -> Option<Argument> {
        let mut alternatives = vec![group("block", self.sequence()?)?];
        while self.skip("|") {
            alternatives.push(group("block", self.sequence()?)?);
        }
        let choice = group("oneof", alternatives)?;
        self.skip(end).then_some(choice)
    }

    fn argument(&mut self) -> Option<Argument> {
        let mut argument = if self.skip("[") {
            let mut inner = self.choice("]")?;
            inner.flags.insert(0, "optional");
            inner
        } else if self.skip("(") {
            self.choice(")")?
        } else {
            let word = self.word()?;
            let is_lowercase = |c: char| c.is_ascii_lowercase();
            if word.contains(is_lowercase) {
                value(word)?
            } else if self.0.starts_with('(') || self.0.starts_with(is_lowercase) {
                let value = self.argument()?;
                return Some(Argument {
                    token: Some(word),
                    ..value
                });
            } else {
                Argument {
                    name: word.to_ascii_lowercase(),
                    kind: "pure-token",
                    // `""` denotes an empty token.
                    token: Some(word.trim_matches('"')),
                    ..Argument::default()
                }
            }
        };

        if self.skip("...") {
            argument.flags.push("multiple");
            if argument.token.is_some() {
                argument.flags.push("multiple_token");
            }
        }
        Some(argument)
    }
}

/// Wraps several arguments in a parent of type `kind`. A single argument is returned unchanged.
fn group(kind: &'static str, mut arguments: Vec<Argument>) -> Option<Argument> {
    if arguments.len() == 1 {
        return arguments.pop();
    }
    Some(Argument {
        name: arguments.first()?.name.clone(),
        kind,
        arguments,
        ..Argument::default()
    })
}

fn value(word: &'static str) -> Option<Argument> {
    let by_name = TYPES
        .iter()
        .find(|(_, names)| names.split(' ').any(|name| name == word));
    let (name, kind) = match (by_name, word.split_once(':')) {
        (Some((kind, _)), _) => (word, *kind),
        (None, None) => (word, "string"),
        (None, Some((name, written))) => {
            let known = TYPES.iter().find(|(kind, _)| *kind == written)?;
            (name, known.0)
        }
    };

    Some(Argument {
        name: name.to_owned(),
        kind,
        ..Argument::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Formats each argument as `TOKEN=name/type(children)+flag`.
    fn render(arguments: &[Argument]) -> String {
        let one = |argument: &Argument| {
            let mut text = String::new();
            if let Some(token) = argument.token {
                text = format!("{token}=");
            }
            text += &format!("{}/{}", argument.name, argument.kind);
            if !argument.arguments.is_empty() {
                text += &format!("({})", render(&argument.arguments));
            }
            for flag in &argument.flags {
                text += &format!("+{flag}");
            }
            text
        };
        arguments.iter().map(one).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn valid_syntax_is_parsed() {
        for (syntax, expected) in [
            ("", ""),
            (
                "key value start:string ip:port",
                "key/key value/string start/string ip:port/string",
            ),
            (
                "[NX | EX seconds]",
                "nx/oneof(NX=nx/pure-token EX=seconds/integer)+optional",
            ),
            (
                "(key | \"\") (* | id)",
                "key/oneof(key/key =\"\"/pure-token) */oneof(*=*/pure-token id/string)",
            ),
            (
                "LIMIT (offset count)",
                "LIMIT=offset/block(offset/integer count/integer)",
            ),
            (
                "(host port | NO ONE)",
                "host/oneof(host/block(host/string port/integer) no/block(NO=no/pure-token ONE=one/pure-token))",
            ),
            (
                "(field value)...",
                "field/block(field/string value/string)+multiple",
            ),
            ("[KEYS key...]", "KEYS=key/key+optional+multiple"),
            (
                "[GET pattern]...",
                "GET=pattern/pattern+optional+multiple+multiple_token",
            ),
        ] {
            let arguments = parse(syntax).expect(syntax);
            assert_eq!(render(&arguments), expected, "{syntax}");
        }
    }

    #[test]
    fn malformed_syntax_is_rejected() {
        let wrong = "(key,key),(),[a | ],|,...,key..,start:word";
        for syntax in wrong.split(',') {
            assert!(parse(syntax).is_none(), "{syntax}");
        }
    }
}
