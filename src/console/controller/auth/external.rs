//! Signs in a user whom an identity provider has authenticated.
//!
//! Invariant: access that the provider has withdrawn ends even if the sign-in is then refused.

use std::collections::BTreeMap;
use std::net::IpAddr;

use pontoon_common::input;
use pontoon_console_db::accounts::ChangeResult;
use pontoon_console_db::accounts::external::Synchronized;
use pontoon_console_db::{NewEvent, SIGN_IN};
use pontoon_console_provisioning::names::MAIN;
use pontoon_console_provisioning::{Error, now_ms};
use pontoon_control::model::{Organization, Role};

use super::start_session;
use crate::auth::Authenticator;
use crate::sso::VerifiedUser;

impl Authenticator {
    pub(super) fn note_in(&self, org: &str, by: &str, kind: &str, text: &str) {
        self.events.note_event(NewEvent {
            service: None,
            org,
            by,
            kind,
            text,
        });
    }

    /// Synchronizes the user's memberships with their grants, each of which names an organization
    /// by its ID or name.
    pub(super) fn synchronize(&self, user: &VerifiedUser) -> ChangeResult<Synchronized> {
        let store = &self.store;
        let grants = highest_roles(&store.organizations()?, &user.grants);
        let account = store.synchronize_account(&user.identity, &grants, now_ms())?;

        if let Ok(account) = &account {
            for (org, change) in &account.changes {
                self.note_in(org, "single sign-on", "members", change);
            }
            store.confirm_account(&account.name, user.confirmed_until_ms)?;
            if let Some(token) = &user.refresh_token {
                store.set_refresh_token(&account.name, token)?;
            }
        }
        Ok(account)
    }

    /// Synchronizes the user's memberships, starts a session, and returns the value of its cookie.
    ///
    /// # Errors
    /// [`Error::Forbidden`], with a text for the user, if they have access to no organization.
    pub fn sign_in_external(&self, user: &VerifiedUser, from: IpAddr) -> Result<String, Error> {
        let account = self.synchronize(user)?.map_err(|why| {
            let text = format!("failed single sign-on from {from}: {}", why.0);
            self.note_in(MAIN, "", SIGN_IN, &text);
            no_access(&why.0)
        })?;

        let name = &account.name;
        let mut refusals = account.refusals;
        if account.organizations.is_empty() && refusals.is_empty() {
            let why = format!("no group grants a role ({})", user.received);
            refusals.push((MAIN.into(), why));
        }
        for (org, why) in &refusals {
            let text = format!("failed single sign-on as {name} from {from}: {why}");
            self.note_in(org, "", SIGN_IN, &text);
        }
        if account.organizations.is_empty()
            && let Some((_, why)) = refusals.first()
        {
            return Err(no_access(why));
        }

        let cookie = start_session(&self.store, name)?;
        let text = format!("signed in from {from} with single sign-on");
        for org in &account.organizations {
            self.note_in(org, name, SIGN_IN, &text);
        }
        Ok(cookie)
    }
}

fn no_access(why: &str) -> Error {
    Error::Forbidden(format!(
        "Your account has no access to this console: {why}. Ask an administrator for access."
    ))
}

/// Maps the ID of every organization to the highest role that is granted there.
fn highest_roles(
    organizations: &[Organization],
    grants: &[(String, Role)],
) -> BTreeMap<String, Option<Role>> {
    let mut roles: BTreeMap<String, Option<Role>> = organizations
        .iter()
        .map(|org| (org.id.clone(), None))
        .collect();
    for (wanted, role) in grants {
        // Names need not be unique. The oldest organization is first, so a later organization with
        // the same name cannot capture its members.
        let by_id = organizations
            .iter()
            .find(|org| input::same(wanted, &org.id));
        let by_name = organizations
            .iter()
            .find(|org| input::same(wanted, &org.name));
        match by_id.or(by_name).and_then(|org| roles.get_mut(&org.id)) {
            Some(highest) => *highest = (*highest).max(Some(*role)),
            None => {
                tracing::warn!(organization = %wanted, "a group maps to an unknown organization")
            }
        }
    }
    roles
}

#[cfg(test)]
mod tests {
    use pontoon_console_db::accounts::external::ExternalIdentity;
    use pontoon_console_provisioning::names::hashed;
    use pontoon_control::model::{Principal, Token};

    use super::*;
    use crate::auth::OPERATOR;
    use crate::console::Console;
    use crate::testing::console;

    fn sign_in(console: &Console, name: &str, roles: &[Role]) -> Result<String, Error> {
        let identity = ExternalIdentity {
            issuer: "https://id.example.com".into(),
            subject: "1".into(),
            name: name.into(),
        };
        let mut grants = vec![("unknown".to_string(), Role::Admin)];
        grants.extend(roles.iter().map(|role| ("Main".to_string(), *role)));
        let user = VerifiedUser {
            identity,
            grants,
            received: String::new(),
            confirmed_until_ms: 1000,
            refresh_token: None,
        };
        console.auth.sign_in_external(&user, [127, 0, 0, 1].into())
    }

    fn who(console: &Console, cookie: &str) -> Option<Principal> {
        let session = console.store.session(&hashed(cookie), now_ms()).unwrap();
        session.map(|(who, _)| who)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_identity_is_not_merged_with_a_local_account() {
        let dir = tempfile::tempdir().unwrap();
        let console = console(dir.path());
        for reported in [OPERATOR, "renamed"] {
            let cookie = sign_in(&console, reported, &[Role::Operator, Role::Viewer]).unwrap();
            let who = who(&console, &cookie).unwrap();
            assert_eq!((&*who.name, who.role), ("operator~2", Role::Operator));
        }

        let store = &console.store;
        assert!(store.member("operator~2").unwrap().is_none());
        assert!(
            store
                .recover_account("operator~2", "hash")
                .unwrap()
                .is_err()
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn reduced_grants_end_sessions_and_tokens() {
        let dir = tempfile::tempdir().unwrap();
        let console = console(dir.path());
        let token = Token {
            id: "t-1".into(),
            name: "build".into(),
            role: Role::Admin,
            by: "ada".into(),
            expires_ms: None,
        };

        for reduced in [vec![Role::Viewer], vec![]] {
            let cookie = sign_in(&console, "ada", &[Role::Admin]).unwrap();
            console
                .store
                .add_token(MAIN, &token, "h", 0)
                .unwrap()
                .unwrap();
            sign_in(&console, "ada", &[Role::Admin]).unwrap();
            assert!(who(&console, &cookie).is_some());
            assert!(console.store.token("h", 999).unwrap().is_some());
            assert_eq!(console.store.token("h", 1000).unwrap(), None);

            assert_eq!(
                sign_in(&console, "ada", &reduced).is_err(),
                reduced.is_empty()
            );
            assert_eq!(who(&console, &cookie), None);
            assert_eq!(console.store.token("h", 0).unwrap(), None);
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_demotion_or_removal_holds_until_it_is_lifted() {
        let dir = tempfile::tempdir().unwrap();
        let console = console(dir.path());
        let store = &console.store;
        let next_role = || {
            let cookie = sign_in(&console, "ada", &[Role::Admin]).ok()?;
            who(&console, &cookie).map(|who| who.role)
        };

        assert_eq!(next_role(), Some(Role::Admin));
        store.set_role(MAIN, "ada", Role::Viewer).unwrap().unwrap();
        assert_eq!(next_role(), Some(Role::Viewer));
        store.remove_member(MAIN, "ada").unwrap().unwrap();
        assert_eq!(next_role(), None);
        assert!(store.lift_restriction(MAIN, "ada").unwrap());
        assert_eq!(next_role(), Some(Role::Admin));
    }
}
