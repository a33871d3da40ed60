//! Accounts: organizations, members, API tokens and sessions. Secrets are stored as hashes.
//!
//! Invariants:
//! - Every organization has at least one administrator.
//! - A removed member has no session.

use rusqlite::{OptionalExtension, Row, Transaction, params};

use pontoon_control::model::{Member, Organization, Principal, Role, Token};

use super::Store;
use crate::limits;

/// Why an account change was refused, as a message for the user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Denied(pub String);

/// The outer error is a database failure, and the inner one a refused change.
type ChangeResult = anyhow::Result<Result<(), Denied>>;

fn denied(why: impl Into<String>) -> ChangeResult {
    Ok(Err(Denied(why.into())))
}

fn role(row: &Row<'_>, column: &str) -> rusqlite::Result<Role> {
    let name: String = row.get(column)?;
    // An unknown role gets the fewest permissions.
    Ok(Role::of(&name).unwrap_or(Role::Viewer))
}

fn read_principal(row: &Row<'_>) -> rusqlite::Result<Principal> {
    Ok(Principal {
        name: row.get("name")?,
        org: row.get("org")?,
        role: role(row, "role")?,
    })
}

impl Store {
    /// All organizations, oldest first.
    pub fn organizations(&self) -> anyhow::Result<Vec<Organization>> {
        let db = self.reader.lock();
        let mut query = db.prepare("SELECT id, name FROM organizations ORDER BY created_ms, id")?;
        let query = query.query_map([], |row| {
            Ok(Organization {
                id: row.get(0)?,
                name: row.get(1)?,
            })
        })?;
        Ok(query.collect::<Result<_, _>>()?)
    }

    /// Adds an organization and its first administrator. `password` is a hash.
    pub fn add_organization(
        &self,
        org: &Organization,
        admin: &str,
        password: &str,
        now_ms: i64,
    ) -> ChangeResult {
        let mut db = self.writer.lock();
        let tx = db.transaction()?;
        let count: u32 = tx.query_row("SELECT count(*) FROM organizations", [], |r| r.get(0))?;
        if count >= limits::ORGANIZATIONS_MAX {
            return denied(format!(
                "organization limit reached ({count} organizations)"
            ));
        }

        let sql = "INSERT INTO organizations VALUES (?, ?, ?)";
        tx.execute(sql, params![org.id, org.name, now_ms])?;
        let member = Member {
            name: admin.into(),
            role: Role::Admin,
        };
        match insert_member(&tx, &org.id, &member, password, now_ms)? {
            Ok(()) => tx.commit()?,
            Err(why) => return Ok(Err(why)),
        }
        Ok(Ok(()))
    }

    /// Returns an organization's members, sorted by name.
    pub fn members(&self, org: &str) -> anyhow::Result<Vec<Member>> {
        let db = self.reader.lock();
        let mut query = db.prepare("SELECT name, role FROM members WHERE org = ? ORDER BY name")?;
        let query = query.query_map([org], |row| {
            Ok(Member {
                name: row.get(0)?,
                role: role(row, "role")?,
            })
        })?;
        Ok(query.collect::<Result<_, _>>()?)
    }

    /// Adds a member. `password` is a hash.
    pub fn add_member(
        &self,
        org: &str,
        member: &Member,
        password: &str,
        now_ms: i64,
    ) -> ChangeResult {
        let mut db = self.writer.lock();
        let tx = db.transaction()?;
        let result = insert_member(&tx, org, member, password, now_ms)?;
        if result.is_ok() {
            tx.commit()?;
        }
        Ok(result)
    }

    /// Records the address from which a member signed in. Only the most recent addresses are kept.
    pub fn signed_in(&self, name: &str, from: &str, now_ms: i64) -> anyhow::Result<()> {
        let mut db = self.writer.lock();
        let tx = db.transaction()?;
        let sql = "INSERT OR REPLACE INTO addresses VALUES (?, ?, ?)";
        tx.execute(sql, params![name, from, now_ms])?;
        tx.execute(
            "DELETE FROM addresses WHERE member = ?1 AND address NOT IN
             (SELECT address FROM addresses WHERE member = ?1 ORDER BY at_ms DESC LIMIT ?2)",
            params![name, limits::MEMBER_ADDRESSES_MAX],
        )?;
        Ok(tx.commit()?)
    }

    /// Whether a member signed in from an address before.
    pub fn knows(&self, name: &str, from: &str) -> anyhow::Result<bool> {
        let db = self.writer.lock();
        let mut query = db.prepare("SELECT 1 FROM addresses WHERE member = ? AND address = ?")?;
        Ok(query.exists([name, from])?)
    }

    /// Looks up a member by name, and returns them with their password hash.
    pub fn member(&self, name: &str) -> anyhow::Result<Option<(Principal, String)>> {
        let db = self.writer.lock();
        let mut query =
            db.prepare("SELECT name, org, role, password FROM members WHERE name = ?")?;
        let found = query.query_row([name], |row| {
            Ok((read_principal(row)?, row.get("password")?))
        });
        Ok(found.optional()?)
    }

    /// Sets a member's role.
    pub fn set_role(&self, org: &str, name: &str, role: Role) -> ChangeResult {
        self.change_member(org, name, role == Role::Admin, |tx| {
            let sql = "UPDATE members SET role = ? WHERE name = ?";
            tx.execute(sql, params![role.name(), name])
        })
    }

    /// Sets a member's password hash and deletes all their sessions except `keep`.
    pub fn set_password(&self, org: &str, name: &str, hash: &str, keep: &str) -> ChangeResult {
        self.change_member(org, name, true, |tx| {
            tx.execute(
                "DELETE FROM sessions WHERE member = ? AND hash <> ?",
                [name, keep],
            )?;
            let sql = "UPDATE members SET password = ? WHERE name = ?";
            tx.execute(sql, [hash, name])
        })
    }

    /// Removes a member and their sessions. Tokens that they created remain valid.
    pub fn remove_member(&self, org: &str, name: &str) -> ChangeResult {
        self.change_member(org, name, false, |tx| {
            tx.execute("DELETE FROM sessions WHERE member = ?", [name])?;
            // A later member with the same name must not inherit these addresses.
            tx.execute("DELETE FROM addresses WHERE member = ?", [name])?;
            tx.execute("DELETE FROM members WHERE name = ?", [name])
        })
    }

    /// Runs `change` in a transaction, unless the member does not exist or the organization would
    /// lose its last administrator.
    fn change_member(
        &self,
        org: &str,
        name: &str,
        stays_admin: bool,
        change: impl FnOnce(&Transaction<'_>) -> rusqlite::Result<usize>,
    ) -> ChangeResult {
        let mut db = self.writer.lock();
        let tx = db.transaction()?;
        let sql = "SELECT count(*) FROM members WHERE org = ? AND name = ?";
        let count: u32 = tx.query_row(sql, [org, name], |r| r.get(0))?;
        if count == 0 {
            return denied(format!("member {name:?} not found"));
        }

        let sql = "SELECT count(*) FROM members WHERE org = ? AND role = 'admin' AND name <> ?";
        let others: u32 = tx.query_row(sql, [org, name], |r| r.get(0))?;
        if others == 0 && !stays_admin {
            return denied(format!(
                "{name} is the only administrator; add another administrator first"
            ));
        }

        change(&tx)?;
        tx.commit()?;
        Ok(Ok(()))
    }

    /// An organization's tokens, the oldest first.
    pub fn tokens(&self, org: &str) -> anyhow::Result<Vec<Token>> {
        let db = self.reader.lock();
        let mut query = db.prepare(
            "SELECT id, name, role, by, expires_ms FROM tokens WHERE org = ? ORDER BY created_ms, id",
        )?;
        let query = query.query_map([org], |row| {
            Ok(Token {
                id: row.get(0)?,
                name: row.get(1)?,
                role: role(row, "role")?,
                by: row.get(3)?,
                expires_ms: row.get(4)?,
            })
        })?;
        Ok(query.collect::<Result<_, _>>()?)
    }

    /// Adds a token with the hash of its secret, and deletes expired tokens.
    pub fn add_token(&self, org: &str, token: &Token, hash: &str, now_ms: i64) -> ChangeResult {
        let mut db = self.writer.lock();
        let tx = db.transaction()?;
        tx.execute("DELETE FROM tokens WHERE expires_ms <= ?", [now_ms])?;
        let sql = "SELECT count(*) FROM tokens WHERE org = ?";
        let count: u32 = tx.query_row(sql, [org], |r| r.get(0))?;
        if count >= limits::TOKENS_MAX {
            return denied(format!(
                "token limit reached ({count} tokens); revoke a token first"
            ));
        }

        tx.execute(
            "INSERT INTO tokens VALUES (?, ?, ?, ?, ?, ?, ?, ?)",
            params![
                token.id,
                token.name,
                org,
                token.role.name(),
                hash,
                token.by,
                now_ms,
                token.expires_ms
            ],
        )?;
        tx.commit()?;
        Ok(Ok(()))
    }

    /// Removes a token and returns whether it existed.
    pub fn remove_token(&self, org: &str, id: &str) -> anyhow::Result<bool> {
        let sql = "DELETE FROM tokens WHERE org = ? AND id = ?";
        Ok(self.writer.lock().execute(sql, [org, id])? > 0)
    }

    /// Authenticates a token by its hash, if it is valid at `now_ms`.
    pub fn token(&self, hash: &str, now_ms: i64) -> anyhow::Result<Option<Principal>> {
        let db = self.reader.lock();
        let mut query = db.prepare(
            "SELECT name, org, role FROM tokens WHERE hash = ? AND (expires_ms IS NULL OR expires_ms > ?)",
        )?;
        Ok(query
            .query_row(params![hash, now_ms], read_principal)
            .optional()?)
    }

    /// Adds a browser session. Deletes expired sessions, and the member's oldest ones beyond the
    /// limit.
    pub fn add_session(
        &self,
        hash: &str,
        csrf: &str,
        member: &str,
        now_ms: i64,
        until_ms: i64,
    ) -> anyhow::Result<()> {
        let mut db = self.writer.lock();
        let tx = db.transaction()?;
        tx.execute("DELETE FROM sessions WHERE expires_ms <= ?", [now_ms])?;
        tx.execute(
            "DELETE FROM sessions WHERE hash IN
             (SELECT hash FROM sessions WHERE member = ? ORDER BY expires_ms DESC LIMIT -1 OFFSET ?)",
            params![member, limits::SESSIONS_MAX - 1],
        )?;

        tx.execute(
            "INSERT INTO sessions VALUES (?, ?, ?, ?)",
            params![hash, csrf, member, until_ms],
        )?;
        Ok(tx.commit()?)
    }

    /// Returns the member and CSRF token of the session with this hash, if it is valid at `now_ms`.
    pub fn session(&self, hash: &str, now_ms: i64) -> anyhow::Result<Option<(Principal, String)>> {
        let db = self.reader.lock();
        let mut query = db.prepare(
            "SELECT m.name, m.org, m.role, s.csrf FROM sessions s JOIN members m ON m.name = s.member
             WHERE s.hash = ? AND s.expires_ms > ?",
        )?;
        let found = query.query_row(params![hash, now_ms], |row| {
            Ok((read_principal(row)?, row.get("csrf")?))
        });
        Ok(found.optional()?)
    }

    /// Deletes a session.
    pub fn end_session(&self, hash: &str) -> anyhow::Result<()> {
        self.writer
            .lock()
            .execute("DELETE FROM sessions WHERE hash = ?", [hash])?;
        Ok(())
    }
}

fn insert_member(
    tx: &Transaction<'_>,
    org: &str,
    member: &Member,
    password: &str,
    now_ms: i64,
) -> ChangeResult {
    let sql = "SELECT count(*) FROM members WHERE org = ?";
    let count: u32 = tx.query_row(sql, [org], |r| r.get(0))?;
    if count >= limits::CONSOLE_MEMBERS_MAX {
        return denied(format!(
            "member limit reached ({count} members); remove a member first"
        ));
    }

    let inserted = tx.execute(
        "INSERT INTO members VALUES (?, ?, ?, ?, ?) ON CONFLICT (name) DO NOTHING",
        params![member.name, org, member.role.name(), password, now_ms],
    )?;
    match inserted {
        0 => denied(format!(
            "the name {:?} is already taken; choose another name",
            member.name
        )),
        _ => Ok(Ok(())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn store() -> (tempfile::TempDir, Store) {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(&dir.path().join("console.db")).unwrap();
        (dir, store)
    }

    fn member(name: &str, role: Role) -> Member {
        Member {
            name: name.into(),
            role,
        }
    }

    #[test]
    fn an_organization_keeps_an_administrator() {
        let (_dir, store) = store();
        let add = |m: &Member| store.add_member("main", m, "hash", 0).unwrap();
        add(&member("ada", Role::Admin)).unwrap();
        let only = store.set_role("main", "ada", Role::Viewer).unwrap();
        assert!(only.unwrap_err().0.contains("only administrator"));
        assert!(store.remove_member("main", "ada").unwrap().is_err());

        add(&member("bob", Role::Operator)).unwrap();
        assert!(
            add(&member("bob", Role::Admin))
                .unwrap_err()
                .0
                .contains("taken")
        );
        store.set_role("main", "bob", Role::Admin).unwrap().unwrap();
        store.remove_member("main", "ada").unwrap().unwrap();
        assert_eq!(store.members("main").unwrap(), [member("bob", Role::Admin)]);

        // Members cannot be changed through another organization.
        assert!(store.remove_member("other", "bob").unwrap().is_err());
    }

    #[test]
    fn a_removed_member_has_no_session() {
        let (_dir, store) = store();
        for name in ["ada", "bob"] {
            let admin = member(name, Role::Admin);
            store
                .add_member("main", &admin, "hash", 0)
                .unwrap()
                .unwrap();
        }

        store.add_session("h", "c", "ada", 0, 10).unwrap();
        let (principal, csrf) = store.session("h", 9).unwrap().unwrap();
        assert_eq!((principal.name.as_str(), csrf.as_str()), ("ada", "c"));
        assert_eq!(store.session("h", 10).unwrap(), None);

        store.add_session("i", "c", "ada", 0, 10).unwrap();
        store
            .set_password("main", "ada", "new", "h")
            .unwrap()
            .unwrap();
        assert!(
            store.session("h", 9).unwrap().is_some(),
            "the one that changed it"
        );
        assert!(store.session("i", 9).unwrap().is_none());

        store.signed_in("ada", "10.0.0.1", 0).unwrap();
        store.remove_member("main", "ada").unwrap().unwrap();
        assert_eq!(store.session("h", 9).unwrap(), None);
        assert!(!store.knows("ada", "10.0.0.1").unwrap());
    }

    #[test]
    fn sessions_of_a_member_are_bounded_and_the_oldest_goes() {
        let (_dir, store) = store();
        let admin = member("ada", Role::Admin);
        store
            .add_member("main", &admin, "hash", 0)
            .unwrap()
            .unwrap();
        for n in 0..=limits::SESSIONS_MAX {
            let until = 100 + i64::from(n);
            store
                .add_session(&n.to_string(), "c", "ada", 0, until)
                .unwrap();
        }
        assert!(store.session("0", 9).unwrap().is_none());
        assert!(store.session("1", 9).unwrap().is_some());
    }

    #[test]
    fn tokens_have_a_role_and_expire() {
        let (_dir, store) = store();
        let token = Token {
            id: "t-1".into(),
            name: "build".into(),
            role: Role::Viewer,
            by: "ada".into(),
            expires_ms: Some(10),
        };
        store.add_token("main", &token, "h", 0).unwrap().unwrap();

        assert_eq!(store.token("h", 9).unwrap().unwrap().role, Role::Viewer);
        assert_eq!(store.token("h", 10).unwrap(), None);
        assert_eq!(store.token("u", 0).unwrap(), None);
        assert!(!store.remove_token("other", "t-1").unwrap());
        assert!(store.remove_token("main", "t-1").unwrap());
        assert_eq!(store.token("h", 9).unwrap(), None);
    }
}
