//! Lists, adds and removes the rules in the setting `token-rules`, and reports on their keys.
//!
//! Invariant: a change keeps all other rules, with their keys and in their order.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::Value;

use pontoon_common::input;
use pontoon_console_provisioning::Error;
use pontoon_control::model::Service;
pub use pontoon_login::Rule as TokenRule;
use pontoon_login::{InvalidRules, Rules};
use pontoon_pem::Content;

use super::{Changes, Current, Logins};
use crate::settings::config_value;

const TOKEN_RULES: &str = "token-rules";
/// The read-only parameter with the results of a node's fetches of keys.
const KEY_ERRORS: &str = "token-key-errors";
/// How long a new rule's first fetch is awaited. A node starts one at most every three seconds.
const FIRST_FETCH_TIMEOUT: Duration = Duration::from_secs(4);
const FIRST_FETCH_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// What a service's primary reports about the keys of one rule.
#[derive(Debug, PartialEq, Eq)]
pub enum KeyStatus<'a> {
    /// The keys are part of the rule.
    Fixed,
    /// The service's release does not report on its keys.
    Unknown,
    Fetching,
    Fetched,
    /// Why the last fetch has failed.
    Failed(&'a str),
}

/// The error of the last fetch from each source of keys, if the service's release reports them.
#[derive(Debug, Default)]
pub struct KeyErrors(Option<BTreeMap<String, Option<String>>>);

impl KeyErrors {
    pub fn status(&self, rule: &TokenRule) -> KeyStatus<'_> {
        let Some(source) = rule.key_source() else {
            return KeyStatus::Fixed;
        };
        match self.0.as_ref().map(|errors| errors.get(source.name())) {
            None => KeyStatus::Unknown,
            Some(None) => KeyStatus::Fetching,
            Some(Some(None)) => KeyStatus::Fetched,
            Some(Some(Some(error))) => KeyStatus::Failed(error),
        }
    }
}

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

/// Converts the CAs of an issuer's server to PEM text. Returns `None` for an empty text.
pub fn parse_ca(text: &str) -> Result<Option<String>, Error> {
    let pem = pontoon_pem::normalize(text.as_bytes(), Content::ServerAuthorities);
    let pem = pem.map_err(|error| Error::Invalid(format!("invalid CA: {error}")))?;
    Ok((!pem.is_empty()).then(|| pem.replace("\r\n", "\n")))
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
    pub(super) async fn key_errors(&self, service: &Service) -> Result<KeyErrors, Error> {
        let mut session = self.services.admin_session(&service.id).await?;
        let text = config_value(&mut session, KEY_ERRORS).await?;
        Ok(KeyErrors(serde_json::from_str(&text).ok()))
    }

    /// Waits briefly until the primary has tried to fetch a new rule's keys, so that the next page
    /// shows the result.
    pub async fn await_keys(&self, service: &Service, rule: &TokenRule) {
        let fetch = async {
            while let Ok(errors) = self.key_errors(service).await
                && errors.status(rule) == KeyStatus::Fetching
            {
                tokio::time::sleep(FIRST_FETCH_POLL_INTERVAL).await;
            }
        };
        let _ = tokio::time::timeout(FIRST_FETCH_TIMEOUT, fetch).await;
    }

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
