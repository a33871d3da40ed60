//! Tests of which keys open a directory after right, wrong, old and unstable lists of keys.

use std::fs;
use std::path::{Path, PathBuf};

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;

use crate::data_key::Wrapped;
use crate::key_ring::{CONFIRMED_MAX, KeyRing, UNCONFIRMED_MAX};
use crate::*;

const COPIES_FILE: &str = "data-key-copies";

fn key_line(name: char) -> String {
    format!("{:064x}\n", u32::from(name))
}

fn id(name: char) -> String {
    Keys::parse(&key_line(name)).unwrap().current().id()
}

/// The key file that `list` abbreviates: "ba" lists the keys b and a, and "b-a" retires a.
fn text(list: &str) -> String {
    let (listed, retired) = list.split_once('-').unwrap_or((list, ""));
    let retired = retired.chars().map(|name| Keys::retiring_line(&id(name)));
    listed.chars().map(key_line).chain(retired).collect()
}

fn keys(list: &str) -> Keys {
    Keys::parse(&text(list)).unwrap()
}

/// A source that always has `list`.
fn source(list: &str) -> Source {
    Source::Command(format!("printf '{}'", text(list)))
}

/// The directory of a running node, which was created with the key a.
struct Node {
    dir: TempDir,
    unlocked: Unlocked,
}

impl Node {
    fn new() -> Node {
        let dir = TempDir::new().unwrap();
        let unlocked = unlock(dir.path(), Some(&source("a"))).unwrap();
        Node { dir, unlocked }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn poll(&self, source: &Source) -> Result<(), Error> {
        self.unlocked.follow(source, source.read()?)
    }

    /// Shows the node each of the `lists`, which spaces separate.
    fn see(&self, lists: &str) {
        for list in lists.split(' ') {
            self.poll(&source(list)).unwrap();
        }
    }

    /// The keys that would open the directory if the node stopped now.
    fn opening_keys(&self) -> String {
        let dir = self.dir.path();
        let expected = key_for(dir).unwrap();
        let opens = |name: &char| {
            let mut ring = KeyRing::read(dir).unwrap().unwrap();
            ring.open(dir, &keys(&name.to_string())).ok() == expected
        };
        "abcxyz".chars().filter(opens).collect()
    }
}

#[test]
fn a_key_opens_the_directory_until_it_is_retired_on_purpose() {
    for (what, lists, expected) in [
        ("a wrong key", "x", "ax"),
        ("several wrong keys", "x y", "axy"),
        ("the return of the right key", "x y a", "a"),
        ("another cluster's rotation", "x yx y", "ay"),
        ("a rotation in progress", "ba", "ab"),
        ("a rotation", "ba b", "b"),
        ("a rotation that also ends the last one", "ba cb", "bc"),
        ("a wrong key during a rotation", "ba x", "abx"),
        ("a rotation that ends after a wrong key", "ba x b", "b"),
        ("a rotation that is rolled back", "ba a", "ab"),
        ("a rollback that is undone", "ba a ba b", "b"),
        ("a rollback, and then the new key alone", "ba a b", "ab"),
        ("an old file after a rotation", "ba b a", "ab"),
        ("the return from an old file", "ba b a b", "b"),
        ("the oldest key alone", "ba cba a", "abc"),
        ("a rotation from an old copy of the file", "ba ca c", "bc"),
        ("swapped lines", "ba ab", "ab"),
        ("lines that are swapped back", "ba ab ba b", "b"),
        ("a new key on the last line", "ab", "a"),
        ("a new key on the last line, and then alone", "ab b", "ab"),
        ("a lost key that is retired", "b b-a", "b"),
        ("a lost key that is replaced and retired", "b-a", "b"),
        ("a wrong key after that", "b-a x", "bx"),
        ("a retired key that returns", "b-a a b-a", "b"),
        ("a lost key that is found", "b ba b", "b"),
        ("a rotation after a lost key", "b cb c", "ac"),
        ("a previous key that is retired", "ba-a", "b"),
        ("another cluster's retired key", "x-y", "ax"),
        ("a retired successor", "ba c-b", "c"),
    ] {
        let node = Node::new();
        node.see(lists);
        assert_eq!(node.opening_keys(), expected, "{what}");
        assert_eq!(
            node.path(COPIES_FILE).exists(),
            expected.len() > 1,
            "{what}"
        );

        let ids = key_ids_for(node.dir.path()).unwrap();
        assert_eq!(ids.all().count(), expected.len(), "{what}");
        assert_eq!(key_ids_of(node.dir.path()).unwrap(), Some(ids), "{what}");
    }
}

#[test]
fn the_status_tells_previous_keys_from_missing_ones() {
    let node = Node::new();
    node.see("ca a ba");
    let ids = key_ids_for(node.dir.path()).unwrap();
    assert_eq!(ids.current, id('b'));
    assert_eq!(ids.previous, [id('a')]);
    assert_eq!(ids.missing, [id('c')]);
    assert!(!ids.is_settled(&keys("ba")));

    let reported = KeyIds::reported(&ids.current, Some(ids.others_text()));
    assert_eq!(reported.as_ref(), Some(&ids));
    let of_release = KeyIds::reported(&ids.current, None::<&str>).unwrap();
    assert!(of_release.is_settled(&keys("b")));

    let warning = missing_keys_warning(&ids.missing).unwrap();
    assert!(warning.contains(&format!("retire FILE {}`", id('c'))));
}

#[test]
fn a_retiring_line_is_checked_and_delivered() {
    let written = format!("#Retired-Key:  {}\r\n{}", id('a').to_uppercase(), text("b"));
    let parsed = Keys::parse(&written).unwrap();
    assert_eq!(parsed, keys("b-a"));
    assert_eq!(Keys::parse(&parsed.to_secret_text()).unwrap(), parsed);

    let error = |text: &str| Keys::parse(text).unwrap_err();
    assert_eq!(error(&text("a-a")), ParseError::CurrentRetired);
    assert_eq!(error("# retired-key: 12"), ParseError::Fingerprint(1));
    let many = format!("a-{}", "b".repeat(65));
    assert_eq!(error(&text(&many)), ParseError::TooManyRetired(64));
}

#[test]
fn an_empty_or_partly_written_file_retires_nothing() {
    let node = Node::new();
    node.see("ba");
    let path = node.path("disk.key");
    let file = Source::File(path.clone());
    let whole = text("ba");

    for len in [0, 30, 100] {
        fs::write(&path, &whole[..len]).unwrap();
        assert!(matches!(node.poll(&file), Err(Error::Invalid { .. })));
    }

    // The first read ends with the first line, and the writer then finishes.
    fs::write(&path, whole).unwrap();
    node.unlocked.follow(&file, keys("b")).unwrap();
    assert_eq!(node.opening_keys(), "ab");
}

fn new_ring() -> (DataKey, KeyRing) {
    let key = DataKey::random();
    let ring = KeyRing::new(Wrapped::new(&key, keys("a").current()));
    (key, ring)
}

#[test]
fn a_stream_of_new_keys_displaces_neither_a_key_nor_its_replacement() {
    for (first, rest) in [("b", ""), ("ba", "a")] {
        let (key, mut ring) = new_ring();
        ring = ring.following(&key, &keys(first));
        for _ in 0..CONFIRMED_MAX + UNCONFIRMED_MAX + 5 {
            let next = Keys::parse(&format!("{}\n{}", MasterKey::generate(), text(rest))).unwrap();
            ring = ring.following(&key, &next);
            assert_eq!(ring.ids().current, next.current().id());
        }

        assert!(ring.ids().all().count() <= CONFIRMED_MAX + UNCONFIRMED_MAX);
        assert!(!rest.is_empty() || ring.ids().all().count() == 1 + UNCONFIRMED_MAX);
        for list in ["a", "b"] {
            assert_eq!(ring.open(Path::new(""), &keys(list)).unwrap(), key);
        }
    }
}

/// The key a never appears below another key and is never retired, whatever else happens.
#[test]
fn no_series_of_lists_locks_out_a_key_that_nobody_has_given_up() {
    for seed in 0..100 {
        let mut random = StdRng::seed_from_u64(seed);
        let (key, mut ring) = new_ring();
        for _ in 0..20 {
            let mut names = ['b', 'c', 'x', 'y', 'z'];
            names.shuffle(&mut random);
            let mut list: String = names[..random.random_range(1..4)].iter().collect();
            if random.random_bool(0.3) {
                list.insert(0, 'a');
            }
            if random.random_bool(0.2) {
                list.extend(['-', names[4]]);
            }

            ring = ring.following(&key, &keys(&list));
            assert_eq!(ring.following(&key, &keys(&list)), ring, "seed {seed}");
            for opening in ["a", &list[..1]] {
                let opened = ring.open(Path::new(""), &keys(opening));
                assert_eq!(opened.ok().as_ref(), Some(&key), "seed {seed}");
            }
        }
    }
}

/// Each change writes two files, and a crash may leave either of them unchanged.
#[test]
fn a_crash_during_a_change_keeps_the_keys_of_both_sides() {
    for (before, after, kept) in [
        ("a", "ba", "a"),
        ("ba", "b", "b"),
        ("ba", "cb", "b"),
        ("a", "x", "a"),
        ("x", "a", "a"),
        ("b", "b-a", "b"),
        ("ba", "a", "ab"),
    ] {
        let node = Node::new();
        node.see(before);
        let read = |name| fs::read(node.path(name)).ok();
        let old = [DATA_KEY_FILE, COPIES_FILE].map(read);
        node.see(after);
        let finished = node.opening_keys();

        // The copies are written first, or removed last.
        let (name, content) = match read(COPIES_FILE) {
            Some(_) => (DATA_KEY_FILE, &old[0]),
            None => (COPIES_FILE, &old[1]),
        };
        fs::write(node.path(name), content.as_ref().unwrap()).unwrap();
        let opening = node.opening_keys();
        assert!(kept.chars().all(|key| opening.contains(key)), "{after}");

        rewrap(node.dir.path(), &keys(after)).unwrap();
        assert_eq!(node.opening_keys(), finished, "{before} to {after}");
    }
}

#[test]
fn a_failed_change_reports_the_previous_key_until_it_succeeds() {
    let node = Node::new();
    fs::create_dir(node.path("data-key.new")).unwrap();
    assert!(node.poll(&source("ba")).is_err());
    assert_eq!(key_ids_for(node.dir.path()).unwrap().current, id('a'));

    fs::remove_dir(node.path("data-key.new")).unwrap();
    node.see("ba");
    assert_eq!(key_ids_for(node.dir.path()).unwrap().current, id('b'));
}

#[test]
fn a_running_node_restores_its_files_even_under_a_wrong_key() {
    let node = Node::new();
    node.see("x");
    fs::remove_file(node.path(DATA_KEY_FILE)).unwrap();
    fs::write(node.path(COPIES_FILE), "corrupt").unwrap();
    node.see("x");
    assert_eq!(node.opening_keys(), "ax");
}

#[test]
fn a_stopped_node_follows_only_keys_that_open_it() {
    let node = Node::new();
    let dir = node.dir.path();
    assert!(matches!(rewrap(dir, &keys("x")), Err(Error::Wrong { .. })));
    assert!(rewrap(dir, &keys("ba")).unwrap());
    assert!(!rewrap(dir, &keys("ba")).unwrap());
    assert_eq!(node.opening_keys(), "ab");

    let error = unlock(dir, Some(&source("x"))).unwrap_err().to_string();
    assert!(error.contains(&format!("{} or {}", id('b'), id('a'))));
    drop(unlock(dir, Some(&source("b"))).unwrap());
    assert_eq!(node.opening_keys(), "b");
}

#[test]
fn release_0_5_0_can_read_and_change_the_main_key() {
    let node = Node::new();
    let dir = node.dir.path();
    node.see("ba x");
    let main = Wrapped::read(dir).unwrap().unwrap();
    let key = main.open(keys("b").current()).unwrap();

    let changed = Wrapped::new(&key, keys("c").current());
    fs::write(node.path(DATA_KEY_FILE), changed.to_text()).unwrap();
    assert_eq!(key_id_of(dir).unwrap(), Some(id('c')));
    rewrap(dir, &keys("c-b")).unwrap();
    assert_eq!(node.opening_keys(), "c");
}

/// The copy of the key 000102...1f is the one in `the_stored_formats_are_stable`.
#[test]
fn the_format_of_the_copies_is_stable() {
    let temp = TempDir::new().unwrap();
    let dir = temp.path();
    let main = Wrapped::new(&DataKey([7; 32]), keys("a").current());
    fs::write(dir.join(DATA_KEY_FILE), main.to_text()).unwrap();
    let copies = format!(
        "pontoon-data-key-copies-1 {} c60f91494ae4541b\n{} confirmed -\nc60f91494ae4541b \
         0000000000000000000000009f8ab394298578f85dc6bf6092364434d03e9ad005d48ea8fd154a48270f9525\
         a8f376077ced1ab266c11d619b2ccffa unconfirmed -\n",
        id('a'),
        main.to_fields()
    );
    fs::write(dir.join(COPIES_FILE), &copies).unwrap();

    let mut ring = KeyRing::read(dir).unwrap().unwrap();
    assert!(ring.is_stored(dir));
    let key = ring.open(dir, &Keys::parse(super::A).unwrap()).unwrap();
    assert_eq!(key, DataKey([7; 32]));

    fs::write(
        dir.join(COPIES_FILE),
        copies.replace("copies-1", "copies-2"),
    )
    .unwrap();
    assert!(matches!(KeyRing::read(dir), Err(Error::Unreadable { .. })));
}

/// A command that prints a new key at each call, and then the keys `rest`.
fn generating(rest: &str) -> Source {
    let generate = "od -An -N32 -tx1 /dev/urandom | tr -d ' \\n'";
    Source::Command(format!("{generate}; printf '\\n{}'", text(rest)))
}

#[test]
fn an_unstable_command_is_refused_before_the_first_write() {
    let temp = TempDir::new().unwrap();
    let dir = temp.path().join("data");
    let unstable = generating("");

    let error = unlock(&dir, Some(&unstable)).unwrap_err();
    assert!(matches!(error, Error::Unstable { .. }) && is_key_error(&error));
    let checked = check(&dir, Some(&unstable));
    assert!(matches!(checked, Err(Error::Unstable { .. })));
    assert!(!dir.exists());
}

#[test]
fn a_command_that_becomes_unstable_changes_nothing() {
    let node = Node::new();
    let dir = node.dir.path();
    let before = fs::read(node.path(DATA_KEY_FILE)).unwrap();

    let polled = node.poll(&generating(""));
    assert!(matches!(polled, Err(Error::Unstable { .. })));
    let started = unlock(dir, Some(&generating("")));
    assert!(matches!(started, Err(Error::Unstable { .. })));
    drop(unlock(dir, Some(&generating("a"))).unwrap());

    assert_eq!(fs::read(node.path(DATA_KEY_FILE)).unwrap(), before);
    assert!(!node.path(COPIES_FILE).exists());
}

#[test]
fn a_command_may_rotate_between_two_calls() {
    let temp = TempDir::new().unwrap();
    let path = temp.path().join("disk.key");
    fs::write(&path, text("a")).unwrap();
    let path = path.display();
    let rotating = Source::Command(format!("cat '{path}'; printf '{}' >'{path}'", text("ba")));

    let dir = temp.path().join("data");
    drop(unlock(&dir, Some(&rotating)).unwrap());
    assert_eq!(key_id_of(&dir).unwrap(), Some(id('b')));
}
