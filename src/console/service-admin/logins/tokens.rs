//! Lists, adds and removes the rules in the setting `token-rules`.
//!
//! Invariant: a change keeps all other rules, with their keys and in their order.

use std::collections::BTreeMap;

use serde_json::Value;

use pontoon_common::input;
use pontoon_console_provisioning::Error;
use pontoon_control::model::Service;
pub use pontoon_login::Rule as TokenRule;
use pontoon_login::{InvalidRules, Rules};

use super::{Changes, Current, Logins};

const TOKEN_RULES: &str = "token-rules";

/// Parses one `NAME=VALUE` per line. Every value is a text.
pub fn parse_claims(text: &str) -> Result<BTreeMap<String, Value>, Error> {
    let mut claims = BTreeMap::new();
    for line in text.lines().map(input::trim).filter(|l| !l.is_empty()) {
        let parts = line.split_once('=');
        let Some((name, value)) =
            parts.filter(|(name, value)| !name.is_empty() && !value.is_empty())
        else {
            return Err(Error::Invalid(format!(
                "invalid claim {line:?}; write NAME=VALUE, such as sub=shop"
            )));
        };

        let name = input::trim(name);
        if claims
            .insert(name.into(), input::trim(value).into())
            .is_some()
        {
            return Err(Error::Invalid(format!(
                "the claim {name:?} is given twice; for alternatives, add more rules"
            )));
        }
    }
    Ok(claims)
}

pub(super) fn list(current: &Current) -> Result<Vec<TokenRule>, Error> {
    let rules = Rules::parse(current.value(TOKEN_RULES)).map_err(|error| {
        Error::Conflict(format!(
            "the console cannot read the setting {TOKEN_RULES}; upgrade the console: {error}"
        ))
    });
    Ok(rules?.0)
}

fn change_to(rules: Vec<TokenRule>) -> Changes {
    vec![(TOKEN_RULES.into(), Rules(rules).to_text())]
}

/// The changes that remove the matching rules. There are none if no rule matches.
pub(super) fn removal(
    current: &Current,
    matches: impl Fn(&TokenRule) -> bool,
) -> Result<Changes, Error> {
    let (removed, kept): (Vec<_>, Vec<_>) = list(current)?.into_iter().partition(matches);
    Ok(if removed.is_empty() {
        Changes::new()
    } else {
        change_to(kept)
    })
}

impl Logins {
    /// Appends a rule.
    pub async fn add_token_rule(&self, service: &Service, rule: &TokenRule) -> Result<(), Error> {
        // Check the rule alone, because its position among the others means nothing to the caller.
        match Rules::parse(&Rules(vec![rule.clone()]).to_text()) {
            Err(InvalidRules::Rule { problem, .. }) => return Err(Error::Invalid(problem)),
            Err(error) => return Err(Error::Invalid(error.to_string())),
            Ok(_) => {}
        }

        let mut rules = list(&self.current(service).await?)?;
        if rules.iter().any(|other| other.id() == rule.id()) {
            return Err(Error::Conflict(format!(
                "user {} already has a rule with this issuer, audience and claims",
                rule.user
            )));
        }
        rules.push(rule.clone());
        self.settings.set(&service.id, &change_to(rules)).await
    }

    /// Removes the rule with this [`TokenRule::id`], and returns it.
    pub async fn remove_token_rule(&self, service: &Service, id: &str) -> Result<TokenRule, Error> {
        let current = self.current(service).await?;
        let is_named = |rule: &TokenRule| rule.id().to_string() == id;
        let found = list(&current)?.into_iter().find(is_named);
        let found = found.ok_or_else(|| {
            Error::Conflict("the token rule has been changed or removed in the meantime".into())
        })?;

        let changes = removal(&current, is_named)?;
        self.settings.set(&service.id, &changes).await?;
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn claims_are_read_as_people_type_them() {
        let claims = parse_claims("\u{feff}sub = a=b \r\n\r\n/k8s/ns=12\r\n").unwrap();
        assert_eq!(json!(claims), json!({ "sub": "a=b", "/k8s/ns": "12" }));
        for invalid in ["sub", "sub=", "=a", "sub=a\nsub=b"] {
            parse_claims(invalid).unwrap_err();
        }
    }
}
