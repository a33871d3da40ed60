//! The MEMORY command: the process's memory use. MEMORY USAGE concerns a key and is in
//! `command/generic`.

use pontoon_common::limits::MEMORY_BASE;
use pontoon_engine::command::help;
use pontoon_engine::command::{Args, CommandError};
use pontoon_resp::ReplyBuffer;

use super::info::{Memory, human};
use crate::dispatch::{Exec, Handler};

pub(crate) const COMMANDS: &[(&str, Handler)] = &[
    ("memory|doctor", doctor),
    ("memory|stats", stats),
    ("memory|purge", purge),
    ("memory|malloc-stats", malloc_stats),
    ("memory|help", help),
];

fn doctor(exec: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let memory = Memory::measure(exec.server, exec.core);
    let max = exec.core.settings.maxmemory;
    let mut text = format!(
        "The data set uses {} and the process uses {}.\n",
        human(memory.data),
        human(memory.rss)
    );

    if max > 0 && memory.data > max / 10 * 9 {
        text += &format!(
            "The data set uses more than 90% of maxmemory ({}).\n",
            human(max)
        );
    }
    if memory.resident > memory.allocated * 3 / 2 && memory.resident > 64 << 20 {
        text += "Over a third of the allocator's memory is unused. MEMORY PURGE releases some.\n";
    }
    if memory.peak > memory.data * 3 / 2 {
        text += &format!("At its peak the data set used {}.\n", human(memory.peak));
    }

    out.verbatim(*b"txt", text.as_bytes());
    Ok(())
}

enum Value {
    Int(u64),
    Signed(i64),
    Float(f64),
}

fn stats(exec: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    use Value::*;
    let memory = Memory::measure(exec.server, exec.core);
    let keys = exec.core.ks.len() as u64;
    let clients: usize = exec
        .server
        .clients
        .list()
        .iter()
        .map(|c| c.about.lock().buffers())
        .sum();

    let ratio = |a: u64, b: u64| Float(if b == 0 { 1.0 } else { a as f64 / b as f64 });
    let difference = |a: u64, b: u64| Signed(a as i64 - b as i64);
    let first = [
        ("peak.allocated", Int(memory.peak)),
        ("total.allocated", Int(memory.allocated)),
        ("startup.allocated", Int(MEMORY_BASE)),
        ("replication.backlog", Int(0)),
        ("clients.slaves", Int(0)),
        ("clients.normal", Int(clients as u64)),
        ("cluster.links", Int(0)),
        ("aof.buffer", Int(0)),
        ("lua.caches", Int(0)),
        ("functions.caches", Int(0)),
    ];

    let last = [
        ("overhead.total", Int(memory.overhead())),
        ("keys.count", Int(keys)),
        (
            "keys.bytes-per-key",
            Int((memory.data - MEMORY_BASE).checked_div(keys).unwrap_or(0)),
        ),
        ("dataset.bytes", Int(memory.data - MEMORY_BASE)),
        (
            "dataset.percentage",
            Float(100.0 * memory.data as f64 / memory.allocated.max(1) as f64),
        ),
        (
            "peak.percentage",
            Float(100.0 * memory.data as f64 / memory.peak.max(1) as f64),
        ),
        ("allocator.allocated", Int(memory.allocated)),
        ("allocator.active", Int(memory.active)),
        ("allocator.resident", Int(memory.resident)),
        (
            "allocator-fragmentation.ratio",
            ratio(memory.active, memory.allocated),
        ),
        (
            "allocator-fragmentation.bytes",
            difference(memory.active, memory.allocated),
        ),
        ("allocator-rss.ratio", ratio(memory.resident, memory.active)),
        (
            "allocator-rss.bytes",
            difference(memory.resident, memory.active),
        ),
        ("rss-overhead.ratio", ratio(memory.rss, memory.resident)),
        (
            "rss-overhead.bytes",
            difference(memory.rss, memory.resident),
        ),
        ("fragmentation", ratio(memory.rss, memory.allocated)),
        (
            "fragmentation.bytes",
            difference(memory.rss, memory.allocated),
        ),
    ];

    let ks = &exec.core.ks;
    let used: Vec<u32> = (0..ks.databases())
        .filter(|&i| ks.db_size(i).keys > 0)
        .collect();
    let write = |out: &mut ReplyBuffer, rows: &[(&str, Value)]| {
        for (name, value) in rows {
            out.bulk(name.as_bytes());
            match value {
                Int(n) => out.int(*n as i64),
                Signed(n) => out.int(*n),
                Float(f) => out.double(*f),
            }
        }
    };

    out.map(first.len() + used.len() + last.len());
    write(out, &first);
    for i in used {
        let db = ks.db_size(i);
        out.bulk(format!("db.{i}").as_bytes());
        out.map(3);
        out.bulk(b"overhead.hashtable.main");
        out.len_int(db.index_bytes);
        out.bulk(b"overhead.hashtable.expires");
        out.len_int(db.expiry_bytes);
        out.bulk(b"overhead.hashtable.slot-to-keys");
        out.int(0);
    }
    write(out, &last);
    Ok(())
}

fn purge(_: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    pontoon_common::memory::purge()
        .map_err(|e| CommandError::text(format!("ERR Error purging dirty pages: {e}")))?;
    out.ok();
    Ok(())
}

fn malloc_stats(
    exec: &mut Exec<'_>,
    _: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let memory = Memory::measure(exec.server, exec.core);
    let text = format!(
        "jemalloc, bytes\nallocated: {}\nactive: {}\nresident: {}\nmapped: {}\nmetadata: {}\nretained: {}\n",
        memory.allocated,
        memory.active,
        memory.resident,
        tikv_jemalloc_ctl::stats::mapped::read().unwrap_or(0),
        tikv_jemalloc_ctl::stats::metadata::read().unwrap_or(0),
        tikv_jemalloc_ctl::stats::retained::read().unwrap_or(0),
    );
    out.verbatim(*b"txt", text.as_bytes());
    Ok(())
}

fn help(_: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    help::reply(
        out,
        "MEMORY",
        &[
            ("DOCTOR", "Summarize memory use and point out problems."),
            ("MALLOC-STATS", "Show the allocator's statistics."),
            ("PURGE", "Release unused memory to the operating system."),
            ("STATS", "Show a breakdown of memory use."),
            (
                "USAGE <key> [SAMPLES <count>]",
                "Estimate the bytes used by a key and its value.",
            ),
        ],
    );
    Ok(())
}
