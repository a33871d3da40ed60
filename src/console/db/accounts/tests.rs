//! Tests of memberships, sessions, tokens and invitations.

use pontoon_control::model::Token;

use super::*;
use crate::accounts::invitations::Invitation;
use crate::accounts::tokens::{Credential, TokenPolicy};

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

fn store_with_admins() -> (tempfile::TempDir, Store) {
    let (dir, store) = store();
    for name in ["ada", "bob"] {
        let added = store.add_member("main", &member(name, Role::Admin), "hash", 0);
        added.unwrap().unwrap();
    }
    (dir, store)
}

#[test]
fn a_token_has_no_more_rights_than_its_owner() {
    let (_dir, store) = store_with_admins();
    let added = store.add_token("main", &admin_token("t-1"), "h", 0);
    added.unwrap().unwrap();
    let keep = |role| store.set_access("main", "ada", role, TokenPolicy::Keep);

    keep(Some(Role::Viewer)).unwrap().unwrap();
    assert_eq!(store.token("h", 0).unwrap().unwrap().role, Role::Viewer);
    let parent = Credential::Token("t-1".into());
    let added = store.add_token_with(&parent, "main", &admin_token("t-2"), "i", 0);
    assert!(added.unwrap().is_err());

    assert!(keep(None).unwrap().is_err());
    store.remove_member("main", "ada").unwrap().unwrap();
    assert_eq!(store.token("h", 0).unwrap(), None);
}

#[test]
fn tokens_have_a_role_and_expire() {
    let (_dir, store) = store_with_admins();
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

fn admin_token(id: &str) -> Token {
    Token {
        id: id.into(),
        name: id.into(),
        role: Role::Admin,
        by: "ada".into(),
        expires_ms: None,
    }
}

#[test]
fn recording_the_last_use_is_throttled_and_never_fails_a_request() {
    let (_dir, store) = store_with_admins();
    store
        .add_token("main", &admin_token("t-1"), "h", 0)
        .unwrap()
        .unwrap();
    let use_at = |now_ms: i64| {
        assert!(store.use_token("h", now_ms).unwrap().is_some());
        store.detailed_tokens("main").unwrap()[0]
            .last_used_ms
            .unwrap()
    };
    assert_eq!([5, 60_004, 60_005].map(use_at), [5, 5, 60_005]);

    let writer = store.writer.lock();
    assert_eq!(use_at(200_000), 60_005);
    writer.pragma_update(None, "query_only", true).unwrap();
    drop(writer);
    assert_eq!(use_at(200_000), 60_005);
}

#[test]
fn a_revoked_credential_creates_no_token() {
    let (_dir, store) = store();
    for ended in [
        Credential::Session("h".into()),
        Credential::Token("t-0".into()),
    ] {
        let added = store.add_token_with(&ended, "main", &admin_token("t-1"), "h", 0);
        assert!(added.unwrap().is_err());
    }
}

#[test]
fn an_invitation_expires() {
    let (_dir, store) = store();
    store
        .add_member("main", &member("ada", Role::Admin), "old", 0)
        .unwrap()
        .unwrap();
    store.add_session("h", "c", "ada", 0, 100).unwrap();
    let by = Principal {
        name: "eve".into(),
        org: "other".into(),
        role: Role::Admin,
    };
    let invitation = Invitation {
        name: "ada".into(),
        role: Role::Viewer,
        expires_ms: 10,
    };
    store
        .add_invitation(&Credential::Internal, &by, &invitation, "code", 0)
        .unwrap()
        .unwrap();

    let accept = |now_ms| {
        store
            .accept_invitation("ada", "h", "code", "new", now_ms)
            .unwrap()
    };
    assert!(accept(10).is_err());
    assert_eq!(accept(9).unwrap().org, "other");
}
