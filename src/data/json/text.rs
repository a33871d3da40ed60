//! Prints values as JSON text. Parsing the text returns the same values, bit for bit.

use pontoon_module::{Error, ScratchCheck};
use pontoon_resp::ReplyBuffer;

use crate::budget::{Meter, UNCHECKED, reply_too_large};
use crate::node::{Node, View};

/// Room for the text of a typical member, so that printing it allocates once.
const INITIAL_CAPACITY: usize = 256;

/// The formatting options of JSON.GET. The default is compact.
#[derive(Clone, Copy, Default)]
pub(crate) struct Style<'a> {
    pub(crate) indent: &'a [u8],
    pub(crate) newline: &'a [u8],
    pub(crate) space: &'a [u8],
}

impl Node<'_> {
    /// Appends the value's compact text.
    pub fn write_text(self, out: &mut Vec<u8>) {
        let mut printer = Printer {
            text: std::mem::take(out),
            style: Style::default(),
            depth: 0,
            meter: Meter::new(usize::MAX, reply_too_large, UNCHECKED),
        };
        printer.value(self).expect("the meter has no limit");
        *out = printer.text;
    }
}

/// Prints the texts of one reply, and limits their total size.
pub(crate) struct Printer<'a> {
    text: Vec<u8>,
    style: Style<'a>,
    depth: usize,
    meter: Meter,
}

impl<'a> Printer<'a> {
    pub(crate) fn new(style: Style<'a>, check: ScratchCheck) -> Printer<'a> {
        Printer {
            text: Vec::with_capacity(INITIAL_CAPACITY),
            style,
            depth: 0,
            meter: Meter::for_reply(check),
        }
    }

    /// Moves the text so far into a bulk string.
    pub(crate) fn flush(&mut self, out: &mut ReplyBuffer) {
        out.bulk(&self.text);
        self.text.clear();
    }

    pub(crate) fn value(&mut self, node: Node<'_>) -> Result<(), Error> {
        if let Some(value) = node.unsigned() {
            return self.put(itoa::Buffer::new().format(value).as_bytes());
        }
        match node.view() {
            View::Array => self.list(b"[]", node.children(), Self::value),
            View::Object => self.list(b"{}", node.members(), |printer, (name, value)| {
                printer.name(name)?;
                printer.value(value)
            }),
            scalar => self.scalar(scalar),
        }
    }

    pub(crate) fn scalar(&mut self, view: View<'_>) -> Result<(), Error> {
        match view {
            View::Null => self.put(b"null"),
            View::Bool(true) => self.put(b"true"),
            View::Bool(false) => self.put(b"false"),
            View::Int(value) => self.put(itoa::Buffer::new().format(value).as_bytes()),
            View::Float(value) => {
                // Redis writes a positive exponent without a sign.
                let mut buffer = zmij::Buffer::new();
                let mut parts = buffer.format_finite(value).split('+');
                parts.try_for_each(|part| self.put(part.as_bytes()))
            }
            View::String(string) => self.string(string),
            View::Array | View::Object => unreachable!("a container is printed from its node"),
        }
    }

    /// Prints items between a pair of brackets.
    pub(crate) fn list<T>(
        &mut self,
        brackets: &[u8; 2],
        items: impl Iterator<Item = T>,
        mut print: impl FnMut(&mut Self, T) -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.put(&brackets[..1])?;
        self.depth += 1;

        let mut is_empty = true;
        for item in items {
            if !is_empty {
                self.put(b",")?;
            }
            is_empty = false;
            self.start_line()?;
            print(self, item)?;
        }

        self.depth -= 1;
        if !is_empty {
            self.start_line()?;
        }
        self.put(&brackets[1..])
    }

    /// Prints a member's name and its colon.
    pub(crate) fn name(&mut self, name: &[u8]) -> Result<(), Error> {
        self.string(name)?;
        self.put(b":")?;
        self.put(self.style.space)
    }

    fn string(&mut self, mut rest: &[u8]) -> Result<(), Error> {
        const HEX: &[u8; 16] = b"0123456789abcdef";

        self.put(b"\"")?;
        while let Some(index) = rest
            .iter()
            .position(|byte| matches!(byte, 0..0x20 | b'"' | b'\\'))
        {
            self.put(&rest[..index])?;
            match rest[index] {
                byte @ (b'"' | b'\\') => self.put(&[b'\\', byte])?,
                b'\n' => self.put(b"\\n")?,
                b'\r' => self.put(b"\\r")?,
                b'\t' => self.put(b"\\t")?,
                0x08 => self.put(b"\\b")?,
                0x0c => self.put(b"\\f")?,
                byte => {
                    self.put(b"\\u00")?;
                    self.put(&[HEX[usize::from(byte / 16)], HEX[usize::from(byte % 16)]])?;
                }
            }
            rest = &rest[index + 1..];
        }

        self.put(rest)?;
        self.put(b"\"")
    }

    fn start_line(&mut self) -> Result<(), Error> {
        self.put(self.style.newline)?;
        if !self.style.indent.is_empty() {
            for _ in 0..self.depth {
                self.put(self.style.indent)?;
            }
        }
        Ok(())
    }

    #[inline]
    fn put(&mut self, bytes: &[u8]) -> Result<(), Error> {
        if !bytes.is_empty() {
            self.meter.add(bytes.len())?;
            self.text.extend_from_slice(bytes);
        }
        Ok(())
    }
}
