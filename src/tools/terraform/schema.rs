//! Declares attributes, and plans the change of a resource from those declarations.
//!
//! Invariant: a value that means the same as the one in the state never replaces it. So a second
//! plan is empty, however the console spells the value.

use serde_json::{Value as Json, json};

use crate::plugin::{Block, Field, Schema};
use crate::value::{is_known, unknown};

#[derive(Clone, Copy)]
pub(crate) enum Type {
    Text,
    Number,
    Bool,
    TextSet,
    TextMap,
}

/// Where an attribute's value comes from if the configuration has none.
enum Source {
    Required,
    Nowhere,
    Default(Json),
    /// The state, or this value for a new resource.
    Initial(Json),
    /// The state, so that an argument of the creation can be removed afterwards.
    State,
    /// The console chooses it, and later changes outside Terraform are not undone.
    Console,
    /// As `Console`, and the configuration cannot set it.
    Output,
}

pub(crate) struct Attribute {
    pub name: &'static str,
    kind: Type,
    about: &'static str,
    source: Source,
    is_sensitive: bool,
    is_permanent: bool,
    /// The attributes whose change can change this output.
    inputs: &'static [&'static str],
    is_same: fn(&Json, &Json) -> bool,
    check: fn(&Json) -> Result<(), String>,
}

impl Attribute {
    /// An attribute that may be null.
    pub(crate) fn new(name: &'static str, kind: Type, about: &'static str) -> Attribute {
        Attribute {
            name,
            kind,
            about,
            source: Source::Nowhere,
            is_sensitive: false,
            is_permanent: false,
            inputs: &[],
            is_same: |a, b| a == b,
            check: |_| Ok(()),
        }
    }

    pub(crate) fn required(mut self) -> Attribute {
        self.source = Source::Required;
        self
    }

    pub(crate) fn or(mut self, default: Json) -> Attribute {
        self.source = Source::Default(default);
        self
    }

    /// For a protection, which must not end because the configuration does not mention it.
    pub(crate) fn or_initially(mut self, initial: Json) -> Attribute {
        self.source = Source::Initial(initial);
        self
    }

    pub(crate) fn or_kept(mut self) -> Attribute {
        self.source = Source::State;
        self
    }

    pub(crate) fn or_chosen_by_console(mut self) -> Attribute {
        self.source = Source::Console;
        self
    }

    pub(crate) fn output(mut self) -> Attribute {
        self.source = Source::Output;
        self
    }

    pub(crate) fn changed_by(mut self, inputs: &'static [&'static str]) -> Attribute {
        self.inputs = inputs;
        self
    }

    pub(crate) fn sensitive(mut self) -> Attribute {
        self.is_sensitive = true;
        self
    }

    /// Makes a change of this attribute replace the resource.
    pub(crate) fn permanent(mut self) -> Attribute {
        self.is_permanent = true;
        self
    }

    pub(crate) fn compared_by(mut self, is_same: fn(&Json, &Json) -> bool) -> Attribute {
        self.is_same = is_same;
        self
    }

    pub(crate) fn checked_by(mut self, check: fn(&Json) -> Result<(), String>) -> Attribute {
        self.check = check;
        self
    }

    /// Returns what is wrong with this attribute in a configuration, once its value is known.
    pub(crate) fn problem(&self, config: &Json) -> Option<String> {
        let value = &config[self.name];
        let can_check = !value.is_null() && is_known(value);
        can_check.then(|| (self.check)(value).err())?
    }

    /// Returns `old` if it means the same as `new`, and otherwise `new`.
    pub(crate) fn updated(&self, old: &Json, new: &Json) -> Json {
        let is_comparable = !old.is_null() && !new.is_null() && is_known(new);
        let keeps_old = is_comparable && (self.is_same)(old, new);
        if keeps_old { old } else { new }.clone()
    }

    fn field(&self) -> Field {
        let kind = match self.kind {
            Type::Text => json!("string"),
            Type::Number => json!("number"),
            Type::Bool => json!("bool"),
            Type::TextSet => json!(["set", "string"]),
            Type::TextMap => json!(["map", "string"]),
        };
        Field {
            name: self.name.into(),
            type_json: kind.to_string().into_bytes(),
            description: self.about.into(),
            required: matches!(self.source, Source::Required),
            optional: !matches!(self.source, Source::Required | Source::Output),
            computed: !matches!(self.source, Source::Required | Source::Nowhere),
            sensitive: self.is_sensitive,
        }
    }
}

pub(crate) fn describe(about: &str, attributes: &[Attribute]) -> Schema {
    let block = Block {
        attributes: attributes.iter().map(Attribute::field).collect(),
        description: about.into(),
    };
    Schema { block: Some(block) }
}

/// Builds a state with exactly these attributes, as Terraform requires.
pub(crate) fn object(attributes: &[Attribute], value: impl Fn(&Attribute) -> Json) -> Json {
    let entries = attributes.iter();
    entries.map(|a| (a.name, value(a))).collect()
}

/// Returns the planned state, and the attributes that require a replacement. `prior` is null for a
/// new resource.
pub(crate) fn plan(
    attributes: &[Attribute],
    prior: &Json,
    config: &Json,
) -> (Json, Vec<&'static str>) {
    let mut planned = object(attributes, |attribute| {
        let old = &prior[attribute.name];
        match (&config[attribute.name], &attribute.source) {
            (Json::Null, Source::Default(default)) => attribute.updated(old, default),
            (Json::Null, Source::Initial(initial)) if old.is_null() => initial.clone(),
            (Json::Null, Source::Initial(_)) => old.clone(),
            (Json::Null, Source::Console | Source::Output) if prior.is_null() => unknown(),
            (Json::Null, Source::State | Source::Console | Source::Output) => old.clone(),
            (new, _) => attribute.updated(old, new),
        }
    });

    let mut replacing = Vec::new();
    for attribute in attributes.iter().filter(|_| !prior.is_null()) {
        let changes = |name: &&str| planned[*name] != prior[*name];
        if attribute.is_permanent && changes(&attribute.name) {
            replacing.push(attribute.name);
        }
        if attribute.inputs.iter().any(changes) {
            planned[attribute.name] = unknown();
        }
    }
    (planned, replacing)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::is_same_word;

    fn planned(prior: Json, config: Json) -> (Json, Vec<&'static str>) {
        let text = |name| Attribute::new(name, Type::Text, "");
        let attributes = [
            text("plan").or(json!("small")).compared_by(is_same_word),
            text("region").or_chosen_by_console().permanent(),
            text("uri").output().changed_by(&["plan"]),
        ];
        plan(&attributes, &prior, &config)
    }

    #[test]
    fn a_new_resource_has_defaults_and_unknown_outputs() {
        let expected = json!({ "plan": "small", "region": unknown(), "uri": unknown() });
        assert_eq!(planned(Json::Null, json!({})), (expected, vec![]));
    }

    #[test]
    fn a_protection_ends_only_if_the_configuration_says_so() {
        let attributes = [Attribute::new("on", Type::Bool, "").or_initially(json!(false))];
        let is_on = |prior, config| plan(&attributes, &prior, &config).0["on"].as_bool();

        assert_eq!(is_on(Json::Null, json!({})), Some(false));
        assert_eq!(is_on(json!({ "on": true }), json!({})), Some(true));
        assert_eq!(
            is_on(json!({ "on": true }), json!({ "on": false })),
            Some(false)
        );
    }

    #[test]
    fn another_spelling_is_no_change() {
        let prior = json!({ "plan": "large", "region": "north", "uri": "u" });
        let config = json!({ "plan": "Large" });
        assert_eq!(planned(prior.clone(), config), (prior, vec![]));
    }

    #[test]
    fn only_a_permanent_attribute_requires_a_replacement() {
        let prior = json!({ "plan": "large", "region": "north", "uri": "u" });
        let expected = json!({ "plan": "small", "region": "south", "uri": unknown() });
        let config = json!({ "region": "south" });
        assert_eq!(planned(prior, config), (expected, vec!["region"]));
    }
}
