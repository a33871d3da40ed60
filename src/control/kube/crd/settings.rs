//! The schema of a `Cache`'s settings, which follows from each setting's kind.

use serde_json::json;

use pontoon_settings::{DOCUMENT_LEN_MAX, Kind, Setting};

use super::{LIST_LEN_MAX, Schema};
use crate::settings::{ALLOW_LIST, fields};

pub(super) fn define(schema: &mut Schema) {
    restrict(schema, "spec.allowList", Setting::declared(ALLOW_LIST));
    for (field, setting) in fields() {
        let mut property = match setting.kind {
            Kind::Bool => json!({ "type": "boolean" }),
            Kind::Number(min, max, _) => {
                json!({ "type": "integer", "format": "int64", "minimum": min, "maximum": max })
            }
            Kind::Addresses | Kind::Commands | Kind::Subcommands => {
                json!({ "type": "array", "items": { "type": "string" } })
            }
            _ => json!({ "type": "string" }),
        };
        property["description"] = json!(description(setting));

        schema.at("spec.settings")["properties"][&field] = property;
        restrict(schema, &format!("spec.settings.{field}"), setting);
    }
}

fn description(setting: &Setting) -> String {
    let Setting { about, default, .. } = *setting;
    match setting.kind {
        Kind::Bool => format!("{about}. The default is {}.", default == "yes"),
        Kind::Word(_) => {
            let choices = setting.choices().join(", ");
            format!("{about}. The choices are {choices}. The default is {default}.")
        }
        Kind::Number(..) | Kind::Text if !default.is_empty() => {
            format!("{about}. The default is {default}.")
        }
        Kind::OutputLimits => format!("{about}: HARD SOFT SECONDS, such as \"32mb 8mb 60\"."),
        _ => format!("{about}."),
    }
}

/// Adds the validation rules for a string, or for a list and its items.
fn restrict(schema: &mut Schema, path: &str, setting: &Setting) {
    let mut path = path.to_string();
    if schema.at(&path)["type"] == "array" {
        schema.at(&path)["maxItems"] = json!(LIST_LEN_MAX);
        path.push_str(".[]");
    }

    match setting.kind {
        Kind::Word(_) => schema.choice(&path, &setting.choices()),
        Kind::Addresses => {
            let message = "must be an IP address or a CIDR block, such as 10.0.0.0/8";
            schema.text(&path, 64, "isIP(self) || isCIDR(self)", message);
        }
        Kind::Commands => {
            let message = "must be a command or a subcommand, such as flushall or config|set";
            schema.pattern(&path, 64, r"[A-Za-z][-A-Za-z_.]*(\|[-A-Za-z_]+)?", message);
        }
        Kind::Subcommands => {
            let message = "must be a subcommand, such as command|info";
            schema.pattern(&path, 64, r"[A-Za-z]+\|[-A-Za-z_]+", message);
        }
        Kind::Events => {
            let message = "must consist of letters from Ag$lshzxeKEtmdn";
            schema.pattern(&path, 32, "[Ag$lshzxeKEtmdn]*", message);
        }
        Kind::OutputLimits => {
            let message = "must be HARD SOFT SECONDS, such as \"32mb 8mb 60\"";
            schema.pattern(&path, 64, "(?i)([0-9]+([kmg]?b?) +){2}[0-9]+", message);
        }
        Kind::Document(_) => schema.at(&path)["maxLength"] = json!(DOCUMENT_LEN_MAX),
        Kind::Version => {
            let message = "must be a version such as 7.4.0";
            schema.pattern(&path, 11, r"[0-9]{1,3}(\.[0-9]{1,3}){2}", message);
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CacheSpec;

    #[test]
    fn every_setting_has_a_field_that_reaches_config_set() {
        let mut crd = crate::crd::definition();
        let mut schema = Schema(&mut crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]);
        let properties = &schema.at("spec.settings")["properties"];

        let mut given = json!({ "plan": "startup", "allowList": [] });
        for (field, property) in properties.as_object().unwrap() {
            given["settings"][field] = match property["type"].as_str().unwrap() {
                "boolean" => json!(true),
                "integer" => property["maximum"].clone(),
                "array" => json!(["item"]),
                _ => json!("text"),
            };
        }

        let spec: CacheSpec = serde_json::from_value(given.clone()).unwrap();
        assert_eq!(json!(spec), given);
        assert!(spec.is_tiered());
        for setting in pontoon_settings::SETTINGS {
            assert!(spec.config().contains_key(setting.name), "{}", setting.name);
        }
    }
}
