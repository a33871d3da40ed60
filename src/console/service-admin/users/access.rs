//! A user's access, which is a preset or limited permissions, and changes to it.
//!
//! Invariants:
//! - A change is one ACL SETUSER, so it applies entirely or not at all.
//! - A change keeps the user's passwords, and whether the user is enabled.
//! - Rules that the console cannot express are replaced only on request.

use pontoon_console_provisioning::Error;
use pontoon_console_provisioning::names::hashed;

use super::permissions::{List, Permissions};
use super::{Preset, User, UserDurability};
use crate::session::CommandError;
use crate::users::Users;

/// The maximum number of characters with which an event describes a user's permissions.
const SUMMARY_LEN_MAX: usize = 400;

/// What a user may do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Access {
    Preset(Preset),
    Limited(Permissions),
}

impl Access {
    /// Recognizes a user's rules. Returns `None` for custom rules, which ACL SETUSER has set.
    pub fn of(user: &User) -> Option<Access> {
        let rules = access_rules(user);
        match Preset::ALL
            .into_iter()
            .find(|preset| preset.matches(&rules))
        {
            Some(preset) => Some(Access::Preset(preset)),
            None => Permissions::from_rules(&rules).map(Access::Limited),
        }
    }

    /// Returns a value that changes whenever the user's access does.
    pub fn version(user: &User) -> String {
        hashed(&access_rules(user).join(" "))
    }

    /// Describes the access for an event.
    pub fn summary(&self) -> String {
        let permissions = match self {
            Access::Preset(preset) => return format!("preset {}", preset.name()),
            Access::Limited(permissions) => permissions,
        };

        let lists = List::ALL.into_iter().filter_map(|list| {
            let entries = permissions.entries(list).iter().map(|entry| entry.trim());
            let entries = entries.collect::<Vec<_>>().join(" ");
            (!entries.is_empty()).then(|| format!("{} {entries}", list.name()))
        });
        let mut text = lists.collect::<Vec<_>>().join("; ");
        if let Some((end, _)) = text.char_indices().nth(SUMMARY_LEN_MAX) {
            text.replace_range(end.., "…");
        }
        format!("limits ({text})")
    }

    /// Returns the rules that replace the `current` access with this one.
    pub(super) fn rules(&self, current: Option<&Access>) -> Result<Vec<String>, Error> {
        // Even a new user has all channels if `acl-pubsub-default` says so.
        let mut rules = vec!["resetkeys".to_string(), "resetchannels".to_string()];
        rules.extend(match (self, current) {
            (Access::Preset(preset), _) => preset.rules().iter().map(ToString::to_string).collect(),
            (Access::Limited(new), Some(Access::Limited(old))) => new.or(old).rules()?,
            (Access::Limited(new), _) => new.or(&Permissions::initial()).rules()?,
        });
        Ok(rules)
    }
}

/// A user's rules without its flags, which are the only rules that start with a letter.
fn access_rules(user: &User) -> Vec<&str> {
    let is_flag = |rule: &str| rule.starts_with(|c: char| c.is_ascii_alphabetic());
    user.rules
        .split(' ')
        .filter(|rule| !is_flag(rule))
        .collect()
}

/// A change to a user. Whatever is `None` stays the same.
#[derive(Debug, Default)]
pub struct UserUpdate {
    pub access: Option<Access>,
    pub durability: Option<UserDurability>,
    /// Whether `access` may replace custom rules.
    pub replace_rules: bool,
    /// The [`Access::version`] that the caller last saw.
    pub version: Option<String>,
}

impl UserUpdate {
    fn rules(&self, user: &User) -> Result<Vec<String>, Error> {
        let name = &user.name;
        if self
            .version
            .as_ref()
            .is_some_and(|seen| *seen != Access::version(user))
        {
            return Err(Error::Conflict(format!(
                "the permissions of {name} have changed in the meantime; review them and save again"
            )));
        }

        let mut rules = Vec::new();
        if let Some(access) = &self.access {
            let current = Access::of(user);
            if current.is_none() && !self.replace_rules {
                return Err(Error::Conflict(format!(
                    "user {name} has custom ACL rules, which this change would discard; confirm \
                     that they are replaced (--replace-rules, or replace_rules in the API)"
                )));
            }
            // The defaults of a new user would take away all keys and allow all commands.
            if matches!(access, Access::Limited(new) if !new.is_self_contained())
                && !matches!(current, Some(Access::Limited(_)))
            {
                return Err(Error::Invalid(format!(
                    "user {name} is not a limited user yet, so the change replaces all of its \
                     access; give both its keys and its allowed commands (--keys and --allow)"
                )));
            }

            rules = access.rules(current.as_ref())?;
            if current.is_none() {
                rules.push("clearselectors".into());
            }
        }

        let durability = self
            .durability
            .filter(|mode| *mode != UserDurability::of(user));
        rules.extend(durability.map(UserDurability::rule));
        Ok(rules)
    }
}

impl Users {
    /// Changes a user in place. The change also applies to the user's open connections.
    pub async fn update(&self, id: &str, name: &str, update: &UserUpdate) -> Result<(), Error> {
        // The lookup also keeps ACL SETUSER from creating a user that does not exist.
        let rules = update.rules(&self.get(id, name).await?)?;
        if rules.is_empty() {
            return Ok(());
        }
        self.apply_user_rules(id, name, &rules).await
    }

    pub(super) async fn apply_user_rules(
        &self,
        id: &str,
        name: &str,
        rules: &[String],
    ) -> Result<(), Error> {
        let mut words = vec!["ACL", "SETUSER", name];
        words.extend(rules.iter().map(String::as_str));

        let mut session = self.services.admin_session(id).await?;
        let reply = self.set_user(id, &mut session, &words).await;
        reply.map_err(|error| unknown_name(&error).unwrap_or_else(|| error.into()))?;
        self.rules.copy_change_if_local(id).await;
        Ok(())
    }
}

/// Rewords the refusal of an unknown command. Only the node knows the commands of its release.
fn unknown_name(error: &CommandError) -> Option<Error> {
    let message = error.to_string();
    let rest = message.strip_prefix("Error in ACL SETUSER modifier '")?;
    let (rule, _) = rest.split_once("': Unknown command")?;
    let (list, entry) = List::of_rule(rule)?;
    Some(list.error(&format!(
        "unknown command or category {entry:?}; use a name such as get, script|load or @read"
    )))
}
