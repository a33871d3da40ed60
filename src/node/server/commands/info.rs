//! The INFO command, with the field names that monitoring tools expect.
//!
//! Invariant: every field reports a real count or measurement. Fields about Redis internals that
//! tools read (RDB, AOF, fork, scripts) are present with the value that is true for Pontoon,
//! usually zero.

mod memory;
mod modes;
mod modules;
mod sections;
mod tiering;

use pontoon_engine::command::{Args, CommandError};
use pontoon_resp::ReplyBuffer;
use pontoon_settings::Setting;

use crate::dispatch::{Exec, Handler};
use crate::shards::{gather, guests};
use crate::stats::tally;

pub(crate) use memory::Memory;
pub(crate) use sections::replication_id;

pub(crate) const COMMANDS: &[(&str, Handler)] = &[("info", info)];

/// The Redis version that Pontoon reports and is compatible with.
pub(crate) const REDIS_VERSION: &str = Setting::declared("reported-version").default;

/// Writes one section's lines.
type Write = fn(&Exec<'_>, &mut String);

/// The sections in Redis's order: name, title, whether it is shown by default, and writer.
const SECTIONS: &[(&str, &str, bool, Write)] = &[
    ("server", "Server", true, sections::server),
    ("clients", "Clients", true, sections::clients),
    ("memory", "Memory", true, memory::section),
    ("persistence", "Persistence", true, sections::persistence),
    ("stats", "Stats", true, sections::stats),
    ("replication", "Replication", true, sections::replication),
    ("cpu", "CPU", true, sections::cpu),
    ("modules", "Modules", true, modules::list),
    (
        "commandstats",
        "Commandstats",
        false,
        sections::commandstats,
    ),
    ("errorstats", "Errorstats", true, sections::errorstats),
    (
        "latencystats",
        "Latencystats",
        false,
        sections::latencystats,
    ),
    ("lockstats", "Lockstats", false, sections::lockstats),
    ("cluster", "Cluster", true, sections::cluster),
    ("keyspace", "Keyspace", true, sections::keyspace),
    ("search", "Search", false, modules::search),
    ("tiering", "Tiering", false, tiering::section),
    ("pontoon", "Pontoon", true, sections::pontoon),
];

fn info(exec: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let requested: Vec<String> = args[1..]
        .iter()
        .map(|a| String::from_utf8_lossy(a).to_ascii_lowercase())
        .collect();
    let has = |name: &str| requested.iter().any(|a| a == name);
    let all = has("all") || has("everything");
    let default = requested.is_empty() || has("default");
    let is_tiered = pontoon_engine::tiering::is_active(exec.core);

    tally::publish_all(exec.server);
    let mut text = String::new();
    for (name, title, is_default, write) in SECTIONS {
        let named = has(name) || *name == "modules" && has("module_list");
        let is_default = *is_default || *name == "tiering" && is_tiered;
        let is_wanted = all || named || default && is_default;
        if !is_wanted || guests::hides_info(exec.server, exec.session, name) {
            continue;
        }

        if !text.is_empty() {
            text += "\r\n";
        }
        text += &format!("# {title}\r\n");
        write(exec, &mut text);
    }

    // This note remains unless `gather` can ask the other shards.
    if let Some(shards) = exec.server.shards()
        && gather::sees_service(exec.server, exec.core, exec.session)
    {
        gather::note_missing(&mut text, &shards.others_in_use(exec.core));
    }

    out.verbatim(*b"txt", text.as_bytes());
    Ok(())
}

/// Writes `name:value` and a line end.
fn field(text: &mut String, name: &str, value: impl std::fmt::Display) {
    *text += &format!("{name}:{value}\r\n");
}

/// Formats a size in Redis's human-readable form, such as `5.47M`.
pub(crate) fn human(bytes: u64) -> String {
    let n = bytes as f64;
    match bytes {
        0..1024 => format!("{bytes}B"),
        1024..0x10_0000 => format!("{:.2}K", n / 1024.0),
        0x10_0000..0x4000_0000 => format!("{:.2}M", n / 1_048_576.0),
        0x4000_0000..0x100_0000_0000 => format!("{:.2}G", n / 1_073_741_824.0),
        _ => format!("{:.2}T", n / 1_099_511_627_776.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_sizes_like_redis() {
        assert_eq!(human(0), "0B");
        assert_eq!(human(993_920), "970.62K");
        assert_eq!(human(5_734_400), "5.47M");
        assert_eq!(human(25_276_510_208), "23.54G");
    }
}
