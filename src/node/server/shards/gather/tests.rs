//! Merges the parts of real servers. `tests/e2e/node/test_one_server.py` covers their transport.

use super::*;
use crate::testing::{Shell, server};

fn two_shards() -> [Shell; 2] {
    [(); 2].map(|()| Shell::of(&server(|_| {})))
}

/// Runs a command on all `shells`, for a client of the last one.
fn gathered(shells: &mut [Shell], line: &str, missing: &[u16]) -> Value {
    let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
    let spec = table::resolve(&args).unwrap_or_else(|_| panic!("{line} is unknown"));
    let origin = shells.len() as u16 - 1;
    let request = Request {
        kind: Kind::of(spec, &args).unwrap(),
        args: blocking::own(&args),
        origin,
        others: (0..origin).chain(missing.iter().copied()).collect(),
        owners: Vec::new(),
        db: 0,
        sees_replica: false,
    };

    let mut parts = Vec::new();
    for (shard, shell) in (0..).zip(shells) {
        let mut core = shell.server.engine.lock();
        let mut exec = Exec::new(&shell.server, &mut core, &mut shell.session);
        parts.push(Part::own(&mut exec, shard, request.kind, spec, &args));
    }
    let missing: Vec<_> = missing.iter().copied().map(Missing).collect();
    merge::apply(&request, parts, &missing)
}

#[test]
fn info_adds_amounts_and_keeps_settings_and_identity() {
    let mut shells = two_shards();
    shells[0].run("set a 1");
    shells[1].run("set b 1 ex 100");
    shells[0].run("get a");

    let info = merge::text(&gathered(&mut shells, "info everything", &[]));
    let run_id = format!("run_id:{}\r", shells[0].server.live.run_id);
    for line in [
        run_id.as_str(),
        "db0:keys=2,expires=1,",
        "cmdstat_set:calls=2,",
        "cmdstat_get:calls=1,",
        "connected_clients:2\r",
        "maxclients:1000\r",
        "aof_enabled:1\r",
        "rdb_last_bgsave_time_sec:-1\r",
        "rdb_last_bgsave_status:ok\r",
        "role:master\r",
        "# Errorstats\r\n\r\n# ",
    ] {
        assert!(info.contains(&format!("\n{line}")), "{line} in {info}");
    }
    assert!(!info.contains("Incomplete"));
}

#[test]
fn a_missing_shard_is_named() {
    let mut shells = two_shards();
    let info = merge::text(&gathered(&mut shells, "info keyspace", &[2, 3]));
    assert!(info.ends_with("\ncluster_missing_shards:2 3\r\n"), "{info}");

    for line in ["client list", "slowlog len", "client kill id 99"] {
        let reply = gathered(&mut shells, line, &[2]);
        let error = reply.as_error().unwrap();
        assert!(error.starts_with("CLUSTERDOWN shard 2 is unavailable"));
    }
}

#[test]
fn slow_commands_are_numbered_in_the_order_of_their_times() {
    let mut shells = two_shards();
    for number in 0..5 {
        let mut log = shells[number % 2].server.slowlog.lock();
        log.add(&[], number as u64, 10, "", "");
        log.times[0] = number as u64;
    }

    let reply = gathered(&mut shells, "slowlog get 3", &[]);
    let entries = reply.as_slice().unwrap();
    assert_eq!(entries.len(), 3);
    for (entry, number) in entries.iter().zip([4, 3, 2]) {
        let fields = entry.as_slice().unwrap();
        assert_eq!([fields[0].as_int(), fields[2].as_int()], [Some(number); 2]);
    }
}
