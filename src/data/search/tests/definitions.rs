//! Creating, storing and dropping indexes and aliases.

use expect_test::expect;
use pontoon_resp::{Proto, ReplyBuffer};

use crate::testing::{Harness, sample};
use crate::{Scan, creation_commands};

#[test]
fn the_stored_format_is_fixed() {
    let mut harness = Harness::default();
    harness.transcript(&["FT.CREATE x SCHEMA t TAG", "FT.ALIASADD y x"]);
    let rows: [(&[u8], &[u8]); 2] = [
        (b"ay", b"\x01\x01\0\0\0x"),
        (b"ix", b"\x01\x06\0\0\0SCHEMA\x01\0\0\0t\x03\0\0\0TAG"),
    ];
    assert_eq!(harness.database.rows(), rows);

    harness.catalog.load(&[rows[1], (b"iz", b"\x03")]);
    assert_eq!(harness.catalog.stats().indexes, 1);
    assert_eq!(harness.catalog.stats().failures, 1);
}

#[test]
fn only_graphs_that_are_created_after_an_upgrade_take_memory_for_copies() {
    const FIELD: &str = "v VECTOR HNSW 6 TYPE UINT8 DIM 64 DISTANCE_METRIC L2";
    const COPY_BYTES: usize = 84;
    const ROW_OF_0_4: &[u8] = b"\x01\x06\0\0\0SCHEMA\x01\0\0\0v\x06\0\0\0VECTOR\x04\0\0\0HNSW\
        \x01\0\0\x006\x04\0\0\0TYPE\x05\0\0\0UINT8\x03\0\0\0DIM\x02\0\0\x0064\
        \x0f\0\0\0DISTANCE_METRIC\x02\0\0\0L2";

    let [old, new] = [true, false].map(|is_upgrading| {
        let mut harness = Harness::default();
        harness.database.is_upgrading = is_upgrading;
        assert_eq!(harness.run(&format!("FT.CREATE x SCHEMA {FIELD}")), "OK");
        assert_eq!(harness.database.rows()[0].1 == ROW_OF_0_4, is_upgrading);
        harness.set_hash(&format!("key v {}", "a".repeat(64)));

        harness.database.is_upgrading = false;
        assert_eq!(harness.run("FT.ALTER x SCHEMA ADD t TAG"), "OK");

        // A restart or a restore has only the rows.
        harness.catalog = Default::default();
        harness.catalog.load(&harness.database.rows());
        harness.finish_building();
        harness.catalog.bytes()
    });
    assert_eq!(new, old + COPY_BYTES);

    let mut harness = Harness::default();
    harness.run("FT.CREATE x SCHEMA t TAG");
    harness.run(&format!("FT.ALTER x SCHEMA ADD {FIELD}"));
    assert_eq!(harness.database.rows()[0].1[0], 2);
}

#[test]
fn creation_commands_recreate_the_rows() {
    let mut original = sample();
    original.transcript(&["FT.ALIASADD a books", "FT.ALTER a SCHEMA ADD extra TAG"]);

    let mut copy = Harness::default();
    for command in creation_commands(&original.database.rows()) {
        let args: Vec<&[u8]> = command.iter().map(Vec::as_slice).collect();
        copy.execute(&args, &mut ReplyBuffer::new(Proto::Resp2))
            .unwrap();
    }
    assert_eq!(copy.database.rows(), original.database.rows());
}

#[test]
fn aliases_follow_their_index() {
    let mut harness = sample();
    expect![[r#"
        OK
        -Alias already exists
        -Index already exists
        OK
        [2, p1, p2]
        OK
        -Alias does not exist
        -Unknown index name: index `people` not found
        [books]
        OK
    "#]]
    .assert_eq(&harness.transcript(&[
        "FT.ALIASADD a books",
        "FT.ALIASADD a people",
        "FT.CREATE a SCHEMA t TAG",
        "FT.ALIASUPDATE a people",
        "FT.SEARCH a * NOCONTENT",
        "FT.DROPINDEX a DD",
        "FT.ALIASDEL a",
        "FT.INFO people",
        "FT._LIST",
        "FT.DROP books KEEPDOCS",
    ]));
    assert_eq!(harness.database.key_count(), 4);
    assert_eq!(harness.catalog.bytes(), 0);
}

#[test]
fn alter_indexes_existing_documents_and_can_be_undone() {
    let mut harness = sample();
    let before = harness.database.definitions.clone();
    assert_eq!(
        harness.run("FT.ALTER books SCHEMA ADD tags AS words TEXT"),
        "OK"
    );
    assert_eq!(harness.catalog.stats().building, 1);
    assert_eq!(harness.ranked("books sci"), "b1");
    assert_eq!(harness.ranked("books *"), "b1 b2 b3 b4");

    harness.database.definitions = before;
    harness.catalog.load(&harness.database.rows());
    harness.assert_matches("books", &[("sci", ""), ("rain", "b1")]);
}
