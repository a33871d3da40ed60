//! `spec.settings` of a `Cache`, which has a field for each setting but the allow-list.

use std::borrow::Cow;
use std::collections::BTreeMap;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

use pontoon_settings::{Kind, SETTINGS, Setting};

/// The setting that is in `spec.allowList` instead.
pub(crate) const ALLOW_LIST: &str = "allow-list";

/// The values of settings, by field name. A null counts as omitted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Settings(BTreeMap<String, Option<Value>>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
enum Value {
    Switch(bool),
    Number(i64),
    Text(String),
    List(Vec<String>),
}

impl Settings {
    /// Returns the names and values for CONFIG SET.
    pub(crate) fn config(&self) -> impl Iterator<Item = (&'static str, String)> {
        fields().filter_map(move |(field, setting)| {
            let value = match (self.0.get(&field)?.as_ref()?, setting.kind) {
                (Value::Switch(on), _) => if *on { "yes" } else { "no" }.to_string(),
                (Value::Number(number), _) => number.to_string(),
                (Value::Text(limit), Kind::OutputLimits) => format!("pubsub {limit}"),
                (Value::Text(text), _) => text.clone(),
                (Value::List(items), _) => items.join(" "),
            };
            Some((setting.name, value))
        })
    }
}

/// The name of each field, with its setting.
pub(crate) fn fields() -> impl Iterator<Item = (String, &'static Setting)> {
    SETTINGS.iter().filter_map(|setting| match setting.name {
        ALLOW_LIST => None,
        "client-output-buffer-limit" => Some(("pubsubBufferLimit".to_string(), setting)),
        name => Some((camel_case(name), setting)),
    })
}

fn camel_case(name: &str) -> String {
    let mut field = name.to_string();
    while let Some(at) = field.find('-') {
        field.remove(at);
        field[at..=at].make_ascii_uppercase();
    }
    field
}

// The module `crd` adds the fields.
impl JsonSchema for Settings {
    fn schema_name() -> Cow<'static, str> {
        "Settings".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({ "type": "object" })
    }
}
