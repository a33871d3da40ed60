//! Checks a request's command, keys and channels against a user's permissions.

use pontoon_resp::glob;

use super::selector::{READ, Selector, WRITE};
use super::user::User;
use crate::command::table::{self, Keys, Spec, key};

/// The part of a request that failed the ACL check. If a user's selectors fail on different parts,
/// the error names `Channel` in preference to `Key`, then `Command`, then `Database`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Why {
    Database,
    Command,
    Key,
    Channel,
}

/// The reason why a request failed the ACL check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Denied {
    pub why: Why,
    /// The argument index of the denied key, channel or database; 0 for the command.
    pub at: usize,
}

impl Denied {
    /// The user may not run the command.
    pub const COMMAND: Denied = Denied {
        why: Why::Command,
        at: 0,
    };

    /// Returns EXEC's error for a queued command that the user has since lost permission to run.
    pub fn in_exec(self) -> String {
        let reason = match self.why {
            Why::Database => "no permission to access one of the databases",
            Why::Command => "no permission to execute the command or subcommand",
            Why::Key => "no permission to touch the specified keys",
            Why::Channel => "no permission to access one of the channels used as arguments",
        };
        format!(
            "NOPERM ACLs rules changed between the moment the transaction was accumulated and the EXEC call. This command is no longer allowed for the following reason: {reason}"
        )
    }
}

/// The error message for the client, without the NOPERM prefix.
pub fn denial_message(denied: Denied, user: &[u8], spec: &Spec) -> String {
    match denied.why {
        Why::Command => format!(
            "User {} has no permissions to run the '{}' command",
            String::from_utf8_lossy(user),
            spec.full_name
        ),
        Why::Database => "No permissions to access database".into(),
        Why::Key => "No permissions to access a key".into(),
        Why::Channel => "No permissions to access a channel".into(),
    }
}

/// The message for ACL DRYRUN, which names the key or channel.
pub fn denial_details(denied: Denied, user: &[u8], spec: &Spec, args: &[&[u8]]) -> Vec<u8> {
    let what = match denied.why {
        Why::Command => return denial_message(denied, user, spec).into_bytes(),
        Why::Database => {
            let start = b" has no permissions to access database ";
            return [b"User ", user, start, args[denied.at]].concat();
        }
        Why::Key => "key",
        Why::Channel => "channel",
    };
    let mut text = b"User ".to_vec();
    text.extend_from_slice(user);
    text.extend_from_slice(b" has no permissions to access the '");
    text.extend_from_slice(args[denied.at]);
    text.extend_from_slice(format!("' {what}").as_bytes());
    text
}

/// Maps the flags of a key specification (`table::key`) to the permissions that they require.
fn required_access(flags: u16) -> u8 {
    let reads = flags & key::ACCESS != 0;
    let writes = flags & (key::INSERT | key::DELETE | key::UPDATE) != 0;
    (u8::from(reads) * READ) | (u8::from(writes) * WRITE)
}

/// Whether `pattern` matches every key that starts with `prefix`: it matches the prefix itself, and
/// ends with a star that is neither escaped nor inside brackets.
fn covers(pattern: &[u8], prefix: &[u8]) -> bool {
    let mut bytes = pattern.iter();
    let mut in_brackets = false;
    let mut ends_with_star = false;
    while let Some(&byte) = bytes.next() {
        ends_with_star = byte == b'*' && !in_brackets;
        match byte {
            b'[' => in_brackets = true,
            b']' => in_brackets = false,
            b'\\' => _ = bytes.next(),
            // A range may end with a bracket, as in `[A-]]`.
            b'-' if in_brackets && matches!(bytes.as_slice(), [b']' | b'\\', ..]) => return false,
            _ => {}
        }
    }
    pattern == b"*" || ends_with_star && glob::matches(pattern, prefix)
}

impl Selector {
    fn allows_key(&self, name: &[u8], flags: u16) -> bool {
        let wanted = required_access(flags);
        self.all_keys
            || self
                .patterns
                .iter()
                .any(|p| p.access & wanted == wanted && glob::matches(&p.pattern, name))
    }

    /// Whether the channel matches an allowed pattern. If `name` is itself a pattern (PSUBSCRIBE),
    /// it must equal an allowed pattern exactly.
    fn allows_channel(&self, name: &[u8], is_pattern: bool) -> bool {
        self.all_channels
            || self.channels.iter().any(|c| {
                if is_pattern {
                    c == name
                } else {
                    glob::matches(c, name)
                }
            })
    }

    fn check(
        &self,
        spec: &Spec,
        args: &[&[u8]],
        db: u32,
        keys: &mut Option<Keys>,
    ) -> Result<(), Denied> {
        if let Err(at) = self.databases.check(spec, args, db) {
            let why = Why::Database;
            return Err(Denied { why, at });
        }
        if !self.permits(spec, args) {
            return Err(Denied::COMMAND);
        }

        if !self.all_keys && spec.has_keys() {
            let keys = keys.get_or_insert_with(|| table::keys(spec, args));
            for found in keys.iter() {
                if !self.allows_key(args[found.at], found.flags) {
                    return Err(Denied {
                        why: Why::Key,
                        at: found.at,
                    });
                }
            }
        }

        if !self.all_channels
            && let Some(channels) = table::channels(spec, args)
            && !channels.unsubscribes
        {
            for at in channels.at {
                if !self.allows_channel(args[at], channels.patterns) {
                    return Err(Denied {
                        why: Why::Channel,
                        at,
                    });
                }
            }
        }
        Ok(())
    }
}

/// Checks that at least one of the user's selectors allows a request in the database `db`.
pub fn check_request(user: &User, spec: &Spec, args: &[&[u8]], db: u32) -> Result<(), Denied> {
    let mut keys = None;
    let mut worst = None;
    for selector in &user.selectors {
        match selector.check(spec, args, db, &mut keys) {
            Ok(()) => return Ok(()),
            Err(denied) => worst = worst.max(Some(denied)),
        }
    }
    Err(worst.unwrap_or(Denied::COMMAND))
}

impl User {
    /// Whether a selector both allows the request and can read every key, as SORT's BY and GET
    /// require.
    pub(crate) fn can_read_all_keys(&self, spec: &Spec, args: &[&[u8]], db: u32) -> bool {
        let mut keys = None;
        self.selectors.iter().any(|s| {
            let all = s
                .patterns
                .iter()
                .any(|p| p.access & READ != 0 && p.pattern == b"*");
            (s.all_keys || all) && s.check(spec, args, db, &mut keys).is_ok()
        })
    }

    /// Whether a selector both allows the command and can read every key that starts with `prefix`.
    /// With `write`, it must also be able to change those keys.
    pub(crate) fn covers_prefix(
        &self,
        spec: &Spec,
        args: &[&[u8]],
        db: u32,
        prefix: &[u8],
        write: bool,
    ) -> bool {
        let wanted = if write { READ | WRITE } else { READ };
        self.selectors.iter().any(|selector| {
            let mut patterns = selector.patterns.iter();
            let is_covered = selector.all_keys
                || patterns.any(|p| p.access & wanted == wanted && covers(&p.pattern, prefix));
            is_covered
                && selector.permits(spec, args)
                && selector.databases.check(spec, args, db).is_ok()
        })
    }

    /// Whether any selector allows reading the key.
    pub fn can_read_key(&self, name: &[u8]) -> bool {
        let mut selectors = self.selectors.iter();
        selectors.any(|s| s.allows_key(name, key::ACCESS))
    }

    /// Whether the user may subscribe to a channel or pattern.
    pub fn allows_channel(&self, name: &[u8], is_pattern: bool) -> bool {
        let mut selectors = self.selectors.iter();
        selectors.any(|s| s.allows_channel(name, is_pattern))
    }

    /// Whether this user lacks any channel permission that its earlier version, `before`, had.
    pub fn lost_channels(&self, before: &User) -> bool {
        if self.selectors.iter().any(|s| s.all_channels) {
            return false;
        }
        let has = |channel: &Vec<u8>| self.selectors.iter().any(|s| s.channels.contains(channel));
        let mut old = before.selectors.iter();
        old.any(|s| s.all_channels || !s.channels.iter().all(has))
    }
}
