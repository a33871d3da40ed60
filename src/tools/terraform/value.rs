//! Converts Terraform's values, which travel as MessagePack, to and from JSON.
//!
//! Invariant: a value that is decoded and encoded again is the same to Terraform. So a fraction
//! travels as decimal text, as Terraform sends those that binary floating point cannot hold.

use std::collections::BTreeMap;

use anyhow::bail;
use rmpv::Value;
use serde_json::value::RawValue;
use serde_json::{Value as Json, json};

use crate::plugin::Packed;

/// The only key of the object that stands for an unknown value.
const UNKNOWN_KEY: &str = "\0unknown";

/// A value that is known only after the apply.
pub(crate) fn unknown() -> Json {
    json!({ UNKNOWN_KEY: true })
}

/// Whether neither the value nor any of its elements is unknown.
pub(crate) fn is_known(value: &Json) -> bool {
    match value {
        Json::Array(items) => items.iter().all(is_known),
        Json::Object(map) => !map.contains_key(UNKNOWN_KEY) && map.values().all(is_known),
        _ => true,
    }
}

/// A string's text; empty for any other value.
pub(crate) fn text(value: &Json) -> &str {
    value.as_str().unwrap_or_default()
}

/// The elements of a list or a set.
pub(crate) fn items(value: &Json) -> impl Iterator<Item = &Json> {
    value.as_array().into_iter().flatten()
}

pub(crate) fn number(value: &Json) -> Option<f64> {
    value.as_f64().or_else(|| value.as_str()?.parse().ok())
}

pub(crate) fn decode(packed: Option<&Packed>) -> anyhow::Result<Json> {
    match packed.map(|packed| packed.msgpack.as_slice()) {
        None | Some([]) => Ok(Json::Null),
        Some(mut bytes) => to_json(rmpv::decode::read_value(&mut bytes)?),
    }
}

/// Decodes the attributes in a state file. A fraction keeps its text, because rounding it would show
/// as a change.
pub(crate) fn decode_stored(stored: &[u8]) -> serde_json::Result<Json> {
    let attributes: BTreeMap<String, &RawValue> = serde_json::from_slice(stored)?;

    let mut state = json!({});
    for (name, raw) in attributes {
        let value: Json = serde_json::from_str(raw.get())?;
        state[name] = if value.is_f64() {
            json!(raw.get())
        } else {
            value
        };
    }
    Ok(state)
}

pub(crate) fn encode(value: &Json) -> Option<Packed> {
    let mut msgpack = Vec::new();
    rmpv::encode::write_value(&mut msgpack, &from_json(value)).ok()?;
    Some(Packed { msgpack })
}

fn to_json(value: Value) -> anyhow::Result<Json> {
    let entry = |(key, value): (Value, Value)| -> anyhow::Result<(String, Json)> {
        Ok((key.as_str().unwrap_or_default().into(), to_json(value)?))
    };

    Ok(match value {
        Value::Nil => Json::Null,
        Value::Boolean(value) => json!(value),
        Value::Integer(value) => value.as_i64().map_or(json!(value.as_u64()), Json::from),
        Value::F32(value) => json!(value),
        Value::F64(value) => json!(value),
        Value::String(value) => json!(value.as_str()),
        Value::Array(items) => items.into_iter().map(to_json).collect::<Result<_, _>>()?,
        Value::Map(map) => Json::Object(map.into_iter().map(entry).collect::<Result<_, _>>()?),
        Value::Ext(..) => unknown(),
        Value::Binary(_) => bail!("Terraform sent a binary value, which no attribute has"),
    })
}

fn from_json(value: &Json) -> Value {
    let entry = |(key, value): (&String, &Json)| (key.as_str().into(), from_json(value));

    match value {
        Json::Null => Value::Nil,
        Json::Bool(value) => (*value).into(),
        Json::Number(value) => value.as_i64().map_or(value.to_string().into(), Value::from),
        Json::String(value) => value.as_str().into(),
        Json::Array(items) => Value::Array(items.iter().map(from_json).collect()),
        Json::Object(map) if map.contains_key(UNKNOWN_KEY) => Value::Ext(0, vec![0]),
        Json::Object(map) => Value::Map(map.iter().map(entry).collect()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_survives_encoding() {
        let value = json!({ "list": ["a", unknown()], "hour": 3, "on": true, "none": null });
        assert_eq!(decode(encode(&value).as_ref()).unwrap(), value);
        assert!(!is_known(&value) && is_known(&value["hour"]));
    }

    #[test]
    fn a_stored_fraction_keeps_all_of_its_digits() {
        let state = decode_stored(br#"{"third": 0.333333333333333333333333, "hour": 3}"#).unwrap();
        let expected = json!({ "third": "0.333333333333333333333333", "hour": 3 });
        assert_eq!(state, expected);
    }

    #[test]
    fn a_fraction_travels_as_decimal_text() {
        let decoded = decode(encode(&json!(0.1)).as_ref()).unwrap();
        assert_eq!(decoded, "0.1");
        assert_eq!(number(&decoded), Some(0.1));
    }
}
