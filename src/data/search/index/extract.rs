//! Takes the values of a field from a document, and checks their types and sizes.

use std::borrow::Cow;

use pontoon_json::{Node, View};
use pontoon_module::Error;
use pontoon_resp::number::parse_f64;
use smallvec::SmallVec;

use super::number_key;
use crate::arguments::about;
use crate::geo::Point;
use crate::host::Content;
use crate::limits::{self, INDEXED_LEN_MAX, INDEXED_VALUES_MAX};
use crate::schema::{Field, FieldType};

/// How much of one document has been indexed. The limits bound the time of a write.
#[derive(Default)]
pub(super) struct Quota {
    bytes: usize,
    values: usize,
}

impl Quota {
    fn add_bytes(&mut self, bytes: usize) -> Result<(), Error> {
        self.bytes += bytes;
        limits::check(self.bytes, INDEXED_LEN_MAX, "indexed bytes in one document")
    }

    pub(super) fn add_values(&mut self, values: usize) -> Result<(), Error> {
        self.values += values;
        limits::check(
            self.values,
            INDEXED_VALUES_MAX,
            "indexed values in one document",
        )
    }
}

/// The values of one field. The field's type decides which members are filled.
#[derive(Default)]
pub(super) struct Input<'a> {
    /// Texts, or tags that are not split yet.
    pub(super) strings: SmallVec<&'a [u8], 2>,
    /// Whether the field is one string, as opposed to an array or a boolean.
    pub(super) is_string: bool,
    /// The keys of numbers or points.
    pub(super) keys: SmallVec<u64, 2>,
    /// A hash's vector as it is stored, or a JSON document's vectors as little-endian `f32`.
    pub(super) blob: Cow<'a, [u8]>,
    pub(super) expire_at: u64,
}

/// Returns `None` if the document lacks the field.
pub(super) fn extract<'a>(
    field: &Field,
    content: Content<'a>,
    quota: &mut Quota,
) -> Result<Option<Input<'a>>, Error> {
    let mut input = Input::default();
    match (content, &field.location.path) {
        (Content::Hash(hash), _) => {
            let Some((value, expire_at)) = hash.get(&field.location.identifier) else {
                return Ok(None);
            };
            input.expire_at = expire_at;
            input.is_string = true;
            input.add_string(field, value, quota)?;
        }
        (Content::Json(value), Some(path)) => {
            let nodes = path.select(Node::root(value))?;
            if nodes.is_empty() {
                return Ok(None);
            }
            input.is_string = nodes.len() == 1 && matches!(nodes[0].view(), View::String(_));
            input.add_nodes(field, &nodes, quota)?;
        }
        (Content::Json(_), None) => return Ok(None),
    }

    quota.add_values(input.keys.len())?;
    Ok(Some(input))
}

fn number(node: Node<'_>) -> Option<f64> {
    match node.view() {
        View::Int(value) => Some(value as f64),
        View::Float(value) => Some(value),
        _ => None,
    }
}

fn wrong_type(field: &Field) -> Error {
    Error::text(format!(
        "Invalid JSON type for a {} field",
        field.field_type.name()
    ))
}

impl<'a> Input<'a> {
    fn add_string(
        &mut self,
        field: &Field,
        value: &'a [u8],
        quota: &mut Quota,
    ) -> Result<(), Error> {
        quota.add_bytes(value.len())?;
        match field.field_type {
            FieldType::Text | FieldType::Tag => self.strings.push(value),
            FieldType::Numeric => {
                let number =
                    parse_f64(value).ok_or_else(|| about("Invalid numeric value", value, ""))?;
                self.keys.push(number_key(number));
            }
            FieldType::Geo => {
                let point =
                    Point::parse(value).ok_or_else(|| about("Invalid geo string", value, ""))?;
                self.keys.push(point.key());
            }
            FieldType::Vector => self.blob = Cow::Borrowed(value),
        }
        Ok(())
    }

    fn add_nodes(
        &mut self,
        field: &Field,
        nodes: &[Node<'a>],
        quota: &mut Quota,
    ) -> Result<(), Error> {
        for &node in nodes {
            match (node.view(), &field.vector) {
                (View::Array, Some(options)) => {
                    self.add_vector(node.children(), options.dimensions, quota)?
                }
                // A path such as `$.vector[*]` selects the elements of one vector.
                (View::Int(_) | View::Float(_), Some(options)) => {
                    return self.add_vector(nodes.iter().copied(), options.dimensions, quota);
                }
                (View::Array, None) => {
                    for child in node.children() {
                        self.add_scalar(field, child, quota)?;
                    }
                }
                _ => self.add_scalar(field, node, quota)?,
            }
        }
        Ok(())
    }

    fn add_scalar(
        &mut self,
        field: &Field,
        node: Node<'a>,
        quota: &mut Quota,
    ) -> Result<(), Error> {
        // Nulls and empty strings also take time.
        quota.add_bytes(size_of::<&[u8]>())?;
        match (node.view(), field.field_type) {
            (View::Null, _) => {}
            (View::Bool(value), FieldType::Tag) => {
                self.strings.push(if value { b"true" } else { b"false" })
            }
            (View::String(value), FieldType::Text | FieldType::Tag | FieldType::Geo) => {
                self.add_string(field, value, quota)?
            }
            (_, FieldType::Numeric) => self
                .keys
                .push(number_key(number(node).ok_or_else(|| wrong_type(field))?)),
            _ => return Err(wrong_type(field)),
        }
        Ok(())
    }

    fn add_vector(
        &mut self,
        mut elements: impl Iterator<Item = Node<'a>>,
        dimensions: usize,
        quota: &mut Quota,
    ) -> Result<(), Error> {
        let invalid = || Error::text(format!("Invalid vector: expected {dimensions} numbers"));
        quota.add_values(1)?;
        quota.add_bytes(dimensions * size_of::<f32>())?;

        let blob = self.blob.to_mut();
        blob.reserve(dimensions * size_of::<f32>());
        for _ in 0..dimensions {
            let element = elements.next().and_then(number).ok_or_else(invalid)?;
            blob.extend_from_slice(&(element as f32).to_le_bytes());
        }
        elements.next().map_or(Ok(()), |_| Err(invalid()))
    }
}
