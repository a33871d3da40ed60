//! Reads named values from documents, for replies, sorting and expressions.

use std::cell::Cell;

use pontoon_json::{Node, View};
use pontoon_module::Error;

use crate::budget::Budget;
use crate::host::Content;
use crate::schema::{FieldType, Location, Schema};
use crate::value::Value;

/// What a name in RETURN, LOAD, SORTBY or an expression refers to.
pub(crate) enum Property {
    Key,
    /// A field of the schema, by position.
    Field(usize),
    /// A hash field or JSON path outside the schema.
    Other(Box<Location>),
    /// The distances of a vector clause, by position in the query.
    Distance(usize),
    /// Scores of FT.HYBRID, by position in the query.
    Score(usize),
    /// A name that no document can have.
    Absent,
}

impl Property {
    pub(crate) fn resolve(schema: &Schema, name: &[u8]) -> Result<Property, Error> {
        Ok(match schema.find(name) {
            Some(field) => Property::Field(field),
            None if name == b"__key" => Property::Key,
            None if schema.on_json && !name.starts_with(b"$") => Property::Absent,
            None => Property::Other(Box::new(Location::parse(name, schema.on_json)?)),
        })
    }
}

/// One document, as it appears at a given time.
pub(crate) struct Reader<'a> {
    schema: &'a Schema,
    key: &'a [u8],
    content: Content<'a>,
    pub(crate) now_ms: u64,
    /// From dialect 3 on, a JSON path gives an array of all its matches.
    pub(crate) returns_arrays: bool,
    budget: &'a Budget,
    pub(crate) observed_expiry: Cell<bool>,
}

impl<'a> Reader<'a> {
    /// A reader that also sees expired fields.
    pub(crate) fn raw(
        schema: &'a Schema,
        key: &'a [u8],
        content: Content<'a>,
        budget: &'a Budget,
    ) -> Reader<'a> {
        Reader {
            schema,
            key,
            content,
            now_ms: 0,
            returns_arrays: false,
            budget,
            observed_expiry: Cell::new(false),
        }
    }

    fn is_live(&self, expire_at: u64) -> bool {
        let is_live = expire_at == 0 || expire_at > self.now_ms;
        if !is_live {
            self.observed_expiry.set(true);
        }
        is_live
    }

    fn location<'b>(&'b self, property: &'b Property) -> Option<&'b Location> {
        match property {
            Property::Field(field) => Some(&self.schema.fields[*field].location),
            Property::Other(location) => Some(location),
            _ => None,
        }
    }

    /// The first value at a location, as text.
    pub(crate) fn at(&self, location: &Location) -> Result<Value, Error> {
        let value = match self.content {
            Content::Hash(hash) => hash
                .get(&location.identifier)
                .filter(|(_, expire_at)| self.is_live(*expire_at))
                .map(|(value, _)| Value::text(value)),
            Content::Json(_) => self.select(location)?.first().map(|&node| json_text(node)),
        };
        Ok(value.unwrap_or_default())
    }

    fn select(&self, location: &Location) -> Result<Vec<Node<'a>>, Error> {
        match (self.content, &location.path) {
            (Content::Json(value), Some(path)) => {
                // The cost of a filter is not bounded by the size of the document.
                if !path.is_singular() {
                    self.budget.check_time()?;
                }
                self.budget.spend_bytes(value.len())?;
                path.select(Node::root(value))
            }
            _ => Ok(Vec::new()),
        }
    }

    /// A property as FT.SEARCH returns it, which keeps every digit of a number.
    pub(crate) fn text(&self, property: &Property) -> Result<Value, Error> {
        match self.location(property) {
            Some(location) if self.returns_arrays => {
                json_array(&self.select(location)?, self.budget)
            }
            Some(location) => self.at(location),
            None if matches!(property, Property::Key) => Ok(Value::text(self.key)),
            None => Ok(Value::Missing),
        }
    }

    /// A property for computing and sorting, in which NUMERIC fields and JSON numbers are numbers.
    pub(crate) fn typed(&self, property: &Property) -> Result<Value, Error> {
        let Some(location) = self.location(property) else {
            return self.text(property);
        };
        if self.schema.on_json {
            let typed = |&node: &Node<'_>| match node.view() {
                View::Int(number) => Value::Number(number as f64),
                View::Float(number) => Value::Number(number),
                View::Bool(value) => Value::boolean(value),
                _ => json_text(node),
            };
            return Ok(self
                .select(location)?
                .first()
                .map(typed)
                .unwrap_or_default());
        }

        let value = self.at(location)?;
        Ok(match property {
            Property::Field(field)
                if self.schema.fields[*field].field_type == FieldType::Numeric =>
            {
                value.to_number().map_or(value, Value::Number)
            }
            _ => value,
        })
    }

    /// Visits every field of a hash except its payload, or a JSON document under the name `$`.
    pub(crate) fn each(&self, visit: &mut dyn FnMut(&[u8], &[u8])) {
        match self.content {
            Content::Hash(hash) => hash.each(&mut |name, value, expire_at| {
                let is_payload = self
                    .schema
                    .payload_field
                    .as_ref()
                    .is_some_and(|payload| payload.identifier == name);
                if !is_payload && self.is_live(expire_at) {
                    visit(name, value);
                }
            }),
            Content::Json(value) => {
                let mut text = Vec::new();
                text.extend(self.returns_arrays.then_some(b'['));
                Node::root(value).write_text(&mut text);
                text.extend(self.returns_arrays.then_some(b']'));
                visit(b"$", &text);
            }
        }
    }
}

fn json_text(node: Node<'_>) -> Value {
    match node.view() {
        View::Null => Value::Null,
        View::Bool(value) => Value::boolean(value),
        View::String(text) => Value::text(text),
        _ => {
            let mut text = Vec::new();
            node.write_text(&mut text);
            Value::text(&text)
        }
    }
}

fn json_array(nodes: &[Node<'_>], budget: &Budget) -> Result<Value, Error> {
    if nodes.is_empty() {
        return Ok(Value::Missing);
    }

    let mut text = Vec::new();
    for node in nodes {
        let start = text.len();
        text.push(if start == 0 { b'[' } else { b',' });
        node.write_text(&mut text);
        budget.reserve(text.len() - start)?;
    }
    budget.release(text.len());
    text.push(b']');
    Ok(Value::text(&text))
}
