//! API tokens, and the members who are responsible for them.
//!
//! Invariants:
//! - A token that is created with another token has the same owner.
//! - The console's token file belongs to no member, so removing a member never revokes it.
//! - A token never has a higher role than its owner has now. It is refused if its owner was
//!   removed, even if a later member has the same name.
//! - The token of a single sign-on account is refused unless the provider has recently confirmed
//!   the account.

use std::time::Duration;

use rusqlite::{Connection, OptionalExtension, Row, params};
use serde::Serialize;
use utoipa::ToSchema;

use pontoon_common::background;
use pontoon_console_provisioning::limits;
use pontoon_control::model::{Principal, Role, Token};

use super::{ChangeResult, denied, has_session, role, role_in};
use crate::store::Store;

/// The minimum time between two writes of a token's last use, each of which syncs the disk.
const LAST_USE_INTERVAL_MS: i64 = 60_000;
/// How long a request waits for other writes before it leaves its token's use unrecorded.
const LAST_USE_LOCK_TIMEOUT: Duration = Duration::from_millis(250);
/// The error for a request whose session or token was revoked after it had been authenticated.
pub(super) const ACCESS_ENDED: &str = "your session or API token is no longer valid";

/// Selects tokens with the current access of their owners, as [`read_token`] needs them.
const SELECT_TOKENS: &str = "SELECT t.*, m.role AS owner_role,
        IIF(a.issuer IS NULL, NULL, a.confirmed_until_ms) AS confirmed_until_ms
    FROM tokens t
    LEFT JOIN memberships m ON m.name = t.owner AND m.org = t.org AND NOT t.owner_removed
    LEFT JOIN accounts a ON a.name = m.name";

/// What a caller authenticated with.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Credential {
    /// Nothing: the caller is code in this process.
    Internal,
    /// The browser session with this hash.
    Session(String),
    /// The API token with this ID.
    Token(String),
    /// The token file in the console's directory.
    TokenFile,
}

/// An API token, with its owner and last use.
#[derive(Debug, Serialize, ToSchema)]
pub struct DetailedToken {
    #[serde(flatten)]
    pub token: Token,
    /// The member who created the token, directly or through other tokens; null for the console's
    /// token file and the tokens created with it.
    pub owner: Option<String>,
    /// Whether the owner has been removed from the organization, so that the token is refused.
    pub owner_removed: bool,
    /// If the owner uses single sign-on, the time in Unix milliseconds from which the token is
    /// refused, unless the identity provider confirms the owner again.
    pub confirmed_until_ms: Option<i64>,
    /// Whether this is the token in the console's directory.
    pub token_file: bool,
    /// Creation time, in Unix milliseconds.
    pub created_ms: i64,
    /// Time of the last use, in Unix milliseconds and accurate to a minute; null if none is known.
    pub last_used_ms: Option<i64>,
}

impl DetailedToken {
    /// Whether the token is refused until its owner signs in with the identity provider again.
    pub fn needs_sign_in(&self, now_ms: i64) -> bool {
        self.confirmed_until_ms.is_some_and(|until| until <= now_ms)
    }

    /// Whether the current member `name` is responsible for the token.
    pub fn belongs_to(&self, name: &str) -> bool {
        !self.owner_removed && self.owner.as_deref() == Some(name)
    }
}

/// What to do with the tokens of a member who is demoted. A removed member can keep none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenPolicy {
    Keep,
    Revoke,
}

impl TokenPolicy {
    pub fn revoke_if(revoke: bool) -> TokenPolicy {
        if revoke {
            TokenPolicy::Revoke
        } else {
            TokenPolicy::Keep
        }
    }
}

/// What happened to the API tokens of a member who was removed or demoted.
#[derive(Debug, Default, Serialize, ToSchema)]
pub struct TokenOutcome {
    /// The member's tokens that were revoked.
    pub revoked_tokens: Vec<Token>,
    /// The member's tokens that were kept, with at most the member's new role.
    pub remaining_tokens: Vec<Token>,
}

impl TokenOutcome {
    /// A clause to append to the description of the change; empty if no token was concerned.
    pub fn clause(&self) -> String {
        let list = |verb: &str, tokens: &[Token]| {
            if tokens.is_empty() {
                return String::new();
            }
            let names: Vec<_> = tokens.iter().map(|token| token.name.as_str()).collect();
            format!("; API tokens {verb}: {}", names.join(", "))
        };
        [
            list("revoked", &self.revoked_tokens),
            list("kept", &self.remaining_tokens),
        ]
        .concat()
    }
}

/// The member who is responsible for a request.
pub(super) struct Owner {
    /// `None` stands for the console's token file.
    pub name: Option<String>,
    is_removed: bool,
}

impl Store {
    /// An organization's tokens, the oldest first.
    pub fn tokens(&self, org: &str) -> anyhow::Result<Vec<Token>> {
        let all = self.detailed_tokens(org)?;
        Ok(all.into_iter().map(|detailed| detailed.token).collect())
    }

    /// Like [`Store::tokens`], with each token's owner and last use.
    pub fn detailed_tokens(&self, org: &str) -> anyhow::Result<Vec<DetailedToken>> {
        let db = self.reader.lock();
        Ok(list_tokens(&db, org)?)
    }

    /// Adds a token with the hash of its secret, and deletes expired tokens.
    pub fn add_token(&self, org: &str, token: &Token, hash: &str, now_ms: i64) -> ChangeResult {
        self.add_token_with(&Credential::Internal, org, token, hash, now_ms)
    }

    /// Like [`Store::add_token`]. The token's owner is the member responsible for `credential`.
    pub fn add_token_with(
        &self,
        credential: &Credential,
        org: &str,
        token: &Token,
        hash: &str,
        now_ms: i64,
    ) -> ChangeResult {
        self.transact(|db| {
            db.execute("DELETE FROM tokens WHERE expires_ms <= ?", [now_ms])?;
            let sql = "SELECT count(*) FROM tokens WHERE org = ?";
            let count: u32 = db.query_row(sql, [org], |row| row.get(0))?;
            if count >= limits::TOKENS_MAX {
                return denied(format!(
                    "token limit reached ({count} tokens); revoke a token first"
                ));
            }

            let Some(owner) = owner_of(db, credential, org, &token.by)? else {
                return denied(ACCESS_ENDED);
            };
            db.execute(
                "INSERT INTO tokens
                 (id, name, org, role, hash, by, created_ms, expires_ms, owner, owner_removed)
                 VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
                params![
                    token.id,
                    token.name,
                    org,
                    token.role.name(),
                    hash,
                    token.by,
                    now_ms,
                    token.expires_ms,
                    owner.name,
                    owner.is_removed
                ],
            )?;
            Ok(Ok(()))
        })
    }

    /// Records which token is in the console's token file. Writes nothing if that is unchanged, so
    /// that a console can start on a full disk.
    pub fn mark_token_file(&self, hash: &str) -> anyhow::Result<()> {
        let sql = "UPDATE tokens SET token_file = NOT token_file
                   WHERE token_file <> (hash = ? AND owner IS NULL)";
        self.execute(sql, [hash])
    }

    /// Removes a token and returns whether it existed.
    pub fn remove_token(&self, org: &str, id: &str) -> anyhow::Result<bool> {
        let sql = "DELETE FROM tokens WHERE org = ? AND id = ?";
        Ok(self.writer.lock().execute(sql, [org, id])? > 0)
    }

    /// Authenticates a token by its hash, if it is valid at `now_ms`.
    pub fn token(&self, hash: &str, now_ms: i64) -> anyhow::Result<Option<Principal>> {
        Ok(self.find_token(hash, now_ms)?.map(|(who, _)| who))
    }

    /// Like [`Store::token`], and records the use. A failure to record it is not an error.
    pub fn use_token(
        &self,
        hash: &str,
        now_ms: i64,
    ) -> anyhow::Result<Option<(Principal, Credential)>> {
        let Some((who, found)) = self.find_token(hash, now_ms)? else {
            return Ok(None);
        };
        if found
            .last_used_ms
            .is_none_or(|at| (now_ms - at).abs() >= LAST_USE_INTERVAL_MS)
        {
            background::in_place(|| self.record_token_use(&found, now_ms));
        }

        let credential = if found.token_file {
            Credential::TokenFile
        } else {
            Credential::Token(found.token.id)
        };
        Ok(Some((who, credential)))
    }

    fn record_token_use(&self, found: &DetailedToken, now_ms: i64) {
        let Some(db) = self.writer.try_lock_for(LAST_USE_LOCK_TIMEOUT) else {
            return;
        };
        // The condition on the old value lets only the first of several concurrent requests write.
        let sql = "UPDATE tokens SET last_used_ms = ? WHERE id = ? AND last_used_ms IS ?";
        if let Err(error) = db.execute(sql, params![now_ms, found.token.id, found.last_used_ms]) {
            // On a full disk, a warning would be repeated for every request.
            tracing::debug!(%error, "cannot record the use of an API token");
        }
    }

    fn find_token(
        &self,
        hash: &str,
        now_ms: i64,
    ) -> rusqlite::Result<Option<(Principal, DetailedToken)>> {
        let db = self.reader.lock();
        let sql = format!(
            "{SELECT_TOKENS} WHERE t.hash = ? AND (t.expires_ms IS NULL OR t.expires_ms > ?)"
        );
        let found = db.query_row(&sql, params![hash, now_ms], |row| {
            let found = read_token(row)?;
            let who = Principal {
                name: found.token.name.clone(),
                org: row.get("org")?,
                role: found.token.role,
            };
            Ok((who, found))
        });
        let found = found.optional()?;
        Ok(found.filter(|(_, token)| !token.owner_removed && !token.needs_sign_in(now_ms)))
    }
}

/// Finds the member responsible for a request by `caller`. Returns `None` if the credential is
/// no longer an administrator's, so that a request that races with a removal leaves no access
/// behind.
pub(super) fn owner_of(
    db: &Connection,
    credential: &Credential,
    org: &str,
    caller: &str,
) -> rusqlite::Result<Option<Owner>> {
    match credential {
        Credential::Session(hash) if !has_session(db, caller, hash)? => Ok(None),
        Credential::Session(_) | Credential::Internal => Ok(Some(Owner {
            name: Some(caller.into()),
            is_removed: role_in(db, org, caller)?.is_none(),
        })),
        Credential::TokenFile => Ok(Some(Owner {
            name: None,
            is_removed: false,
        })),
        Credential::Token(id) => {
            let sql = format!("{SELECT_TOKENS} WHERE t.id = ?");
            let parent = db.query_row(&sql, [id], read_token).optional()?;
            let parent = parent.filter(|p| !p.owner_removed && p.token.role == Role::Admin);
            Ok(parent.map(|parent| Owner {
                name: parent.owner,
                is_removed: false,
            }))
        }
    }
}

/// The tokens that the member `name` owns in `org`.
pub(super) fn owned_by(db: &Connection, org: &str, name: &str) -> rusqlite::Result<Vec<Token>> {
    let all = list_tokens(db, org)?.into_iter();
    let owned = all.filter(|detailed| detailed.belongs_to(name));
    Ok(owned.map(|detailed| detailed.token).collect())
}

/// Revokes or keeps the tokens of the member `name`, whose role in `org` is about to be `role`.
pub(super) fn apply_policy(
    db: &Connection,
    org: &str,
    name: &str,
    role: Option<Role>,
    policy: TokenPolicy,
) -> rusqlite::Result<TokenOutcome> {
    let mut outcome = TokenOutcome::default();
    for mut token in owned_by(db, org, name)? {
        if let Some(role) = role.filter(|_| policy == TokenPolicy::Keep) {
            token.role = token.role.min(role);
            outcome.remaining_tokens.push(token);
        } else {
            db.execute("DELETE FROM tokens WHERE id = ?", [&token.id])?;
            outcome.revoked_tokens.push(token);
        }
    }
    Ok(outcome)
}

fn list_tokens(db: &Connection, org: &str) -> rusqlite::Result<Vec<DetailedToken>> {
    let sql = format!("{SELECT_TOKENS} WHERE t.org = ? ORDER BY t.created_ms, t.id");
    let mut query = db.prepare(&sql)?;
    query.query_map([org], read_token)?.collect()
}

fn read_token(row: &Row<'_>) -> rusqlite::Result<DetailedToken> {
    let owner: Option<String> = row.get("owner")?;
    let is_member = row.get::<_, Option<String>>("owner_role")?.is_some();
    let role_max = if is_member {
        role(row, "owner_role")?
    } else {
        Role::Admin
    };

    Ok(DetailedToken {
        token: Token {
            id: row.get("id")?,
            name: row.get("name")?,
            role: role(row, "role")?.min(role_max),
            by: row.get("by")?,
            expires_ms: row.get("expires_ms")?,
        },
        owner_removed: owner.is_some() && !is_member,
        owner,
        confirmed_until_ms: row.get("confirmed_until_ms")?,
        token_file: row.get("token_file")?,
        created_ms: row.get("created_ms")?,
        last_used_ms: row.get("last_used_ms")?,
    })
}
