//! Reads a user's name and groups from verified claims.
//!
//! Invariant: a claim of the ID token takes precedence over the same claim from userinfo.

use serde_json::Value;

use pontoon_console_controller::sso::refusal::Refusal;

/// The most groups that a refusal names, and the most characters of each.
const GROUPS_SHOWN_MAX: usize = 20;
const GROUP_LEN_MAX: usize = 100;

/// The verified claims about a user.
pub(crate) struct Claims {
    pub id_token: Value,
    /// Null unless the ID token lacked a claim.
    pub userinfo: Value,
}

impl Claims {
    /// The claim `name`, in which dots may separate the names of nested objects.
    pub(crate) fn get(&self, name: &str) -> Option<&Value> {
        find(&self.id_token, name).or_else(|| find(&self.userinfo, name))
    }

    /// The provider's permanent ID of the user.
    pub(crate) fn subject(&self) -> &str {
        self.id_token["sub"].as_str().unwrap_or_default()
    }

    /// The user's name: the value of `claim`, or else the email address, or else the subject.
    pub(crate) fn name(&self, claim: &str) -> &str {
        [claim, "email"]
            .into_iter()
            .filter_map(|claim| self.get(claim)?.as_str())
            .find(|name| !name.trim().is_empty())
            .unwrap_or_else(|| self.subject())
    }

    /// The groups in `claim`. Providers omit the claim for a user who has no groups.
    pub(crate) fn groups(&self, claim: &str) -> Result<Vec<&str>, Refusal> {
        let is_member = |value: &Value| !matches!(value, Value::Null | Value::Bool(false));
        let groups: Option<Vec<&str>> = match self.get(claim) {
            _ if self.is_unverified(claim) => Some(Vec::new()),
            Some(Value::Object(roles)) => {
                let granted = roles.iter().filter(|(_, value)| is_member(value));
                Some(granted.map(|(name, _)| name.as_str()).collect())
            }
            Some(Value::Array(groups)) => groups.iter().map(Value::as_str).collect(),
            Some(group) => group.as_str().map(|group| vec![group]),
            // The provider replaced a long list with a reference. Reading that as "no groups" would
            // remove the user from every organization.
            None if self.id_token["_claim_names"].get(claim).is_some() => None,
            None => Some(Vec::new()),
        };
        groups.ok_or_else(|| Refusal::Groups(claim.into()))
    }

    /// Whether the provider says that anybody could have entered the value of `claim`, as
    /// `email_verified` does for `email`.
    fn is_unverified(&self, claim: &str) -> bool {
        let flag = format!("{claim}_verified");
        let flags = [&self.id_token, &self.userinfo].map(|claims| find(claims, &flag));
        flags
            .into_iter()
            .flatten()
            .any(|flag| *flag == false || *flag == "false")
    }

    /// Says which `groups` were read from `claim`, for a user who is refused.
    pub(crate) fn describe_groups(&self, claim: &str, groups: &[&str]) -> String {
        if self.is_unverified(claim) {
            return format!("the provider has not verified the claim {claim:?}");
        }
        if groups.is_empty() {
            return format!("the provider sent no group in the claim {claim:?}");
        }

        let shown = groups.iter().take(GROUPS_SHOWN_MAX);
        let quote = |group: &&str| format!("{:?}", format!("{group:.GROUP_LEN_MAX$}"));
        let mut names = shown.map(quote).collect::<Vec<_>>().join(", ");
        if groups.len() > GROUPS_SHOWN_MAX {
            names += &format!(" and {} more", groups.len() - GROUPS_SHOWN_MAX);
        }
        format!("the claim {claim:?} has {names}")
    }
}

/// Tries every dot as a separator, because a name such as `https://example.com/groups` has its own.
fn find<'a>(object: &'a Value, name: &str) -> Option<&'a Value> {
    let whole = object.get(name).filter(|value| !value.is_null());
    whole.or_else(|| {
        name.match_indices('.')
            .find_map(|(dot, _)| find(object.get(&name[..dot])?, &name[dot + 1..]))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn groups_are_read_in_every_usual_shape() {
        let claims = Claims {
            id_token: json!({
                "list": ["a", "b"],
                "empty": [],
                "https://example.com/group": "a b",
                "access": { "my.app": { "roles": ["c"] } },
                "number": 1,
                "roles": { "e": { "1": "example.com" }, "f": false },
                "email": "ada@example.com",
                "email_verified": false,
                "_claim_names": { "long": "source" },
            }),
            userinfo: json!({ "empty": ["ignored"], "late": ["d"] }),
        };
        let groups = |claim: &str| claims.groups(claim).unwrap().join(",");

        assert_eq!(groups("list"), "a,b");
        assert_eq!(groups("https://example.com/group"), "a b");
        assert_eq!(groups("access.my.app.roles"), "c");
        assert_eq!(groups("late"), "d");
        assert_eq!(groups("roles"), "e");
        assert_eq!(groups("email"), "");
        assert_eq!(groups("empty"), "");
        assert_eq!(groups("absent"), "");
        assert!(claims.groups("number").is_err());
        assert!(claims.groups("long").is_err());
    }

    #[test]
    fn the_name_falls_back_to_the_email_address_and_the_subject() {
        let mut claims = Claims {
            id_token: json!({ "sub": "17", "login": "ada", "blank": " " }),
            userinfo: Value::Null,
        };
        assert_eq!(claims.name("blank"), "17");
        claims.userinfo = json!({ "email": "ada@example.com" });
        assert_eq!(claims.name("blank"), "ada@example.com");
        assert_eq!(claims.name("login"), "ada");
    }
}
