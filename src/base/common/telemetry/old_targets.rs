//! Translates log filters that were written for earlier releases, in which Pontoon was a single
//! crate and all module paths started with `pontoon::`.
//!
//! A log target is a module path, such as `pontoon_raft::group`. Filters match targets by plain
//! prefix, so `pontoon=debug` covers every crate, but `pontoon::raft=debug` would match nothing.

/// Maps the old path (without `pontoon::`) of each module that logs to its current log target. A
/// module that kept its name under a listed parent needs no entry. Parents precede their children.
#[rustfmt::skip]
const MOVED: &[(&str, &str)] = &[
    ("backup", "pontoon_backup"),
    ("backup::take", "pontoon_backup::create"),
    ("base", "pontoon_common"),
    ("base::handover", "pontoon_net::fd_passing"),
    ("base::http", "pontoon_net::http"),
    ("cli", "pontoon_cli"),
    ("cli::bench", "pontoon_bench"),
    ("cli::bench::null", "pontoon_bench::noop_server"),
    ("cli::dev", "pontoon_supervisor"),
    ("cli::dev::container::refused", "pontoon_supervisor::container::placement"),
    ("cli::dev::container::share", "pontoon_supervisor::container::cpu_quota"),
    ("cli::dev::folder", "pontoon_supervisor::cluster_dir"),
    ("command", "pontoon_engine::command"),
    ("console", "pontoon_console"),
    ("console::hooks", "pontoon_console::webhooks"),
    ("console::keeper", "pontoon_console::reconciler"),
    ("console::loss", "pontoon_console::quorum_loss"),
    ("engine", "pontoon_engine"),
    ("gateway", "pontoon_gateway"),
    ("gateway::watch", "pontoon_admin_client::watcher"),
    ("log", "pontoon_wal"),
    ("log::keeper", "pontoon_wal::segment_manager"),
    ("node", "pontoon_node"),
    ("node::course", "pontoon_node::clock_anchor"),
    ("node::damage", "pontoon_node::corruption"),
    ("node::ground", "pontoon_node::env"),
    ("raft", "pontoon_raft"),
    ("raft::admission", "pontoon_raft::join_guard"),
    ("raft::archive", "pontoon_raft::log_retention"),
    ("raft::handover", "pontoon_raft::leader_transfer"),
    ("raft::time", "pontoon_raft::clock_sync"),
    ("raft::vocabulary", "pontoon_raft::cluster_version"),
    ("server", "pontoon_server"),
    ("server::buffers", "pontoon_server::client_eviction"),
    ("server::follow", "pontoon_server::replicaof"),
    ("server::follow::copy", "pontoon_server::replicaof::full_sync"),
    ("server::handed", "pontoon_server::handoff"),
    ("server::relay", "pontoon_server::forward"),
    ("server::relay::carry", "pontoon_server::forward::proxy"),
    ("server::scripts::long", "pontoon_server::scripts::worker"),
    ("server::scripts::machine", "pontoon_server::scripts::cache"),
    ("store", "pontoon_store"),
    ("telemetry", "pontoon_common::telemetry"),
    ("tls", "pontoon_net::tls"),
];

/// Like [`MOVED`], for the paths below `pontoon_console::`, from when the console was one crate.
/// That name itself needs no entry, because it is a prefix of the names of all console crates.
#[rustfmt::skip]
const MOVED_IN_CONSOLE: &[(&str, &str)] = &[
    ("alerts", "pontoon_console_monitoring::alerts"),
    ("auth", "pontoon_console_controller::auth"),
    ("availability", "pontoon_console_monitoring::availability"),
    ("backups", "pontoon_console_backups"),
    ("backups::rules", "pontoon_console_service_admin::rules"),
    ("db", "pontoon_console_db"),
    ("deleted", "pontoon_console_backups::stopped"),
    ("dns", "pontoon_console_dns"),
    ("events", "pontoon_console_service_state::events"),
    ("forks", "pontoon_console_controller::forks"),
    ("key_deletion", "pontoon_console_service_admin::key_deletion"),
    ("kubernetes", "pontoon_console_kubernetes"),
    ("metrics_history", "pontoon_console_monitoring::metrics_history"),
    ("provider", "pontoon_console_provisioning::provider"),
    ("proxy", "pontoon_console_controller::proxy"),
    ("quorum_loss", "pontoon_console_backups::quorum_loss"),
    ("reconciler", "pontoon_console_controller::reconciler"),
    ("reconciler::sample", "pontoon_console_monitoring::monitoring"),
    ("reconciler::status_cache", "pontoon_console_service_state::status_cache"),
    ("web", "pontoon_console_web"),
    ("webhooks", "pontoon_console_service_state::webhooks"),
];

/// Like [`MOVED`], for the console's crates that had other names up to release 0.4.0.
const RENAMED_CONSOLE_CRATES: &[(&str, &str)] = &[
    ("base", "pontoon_console_provisioning"),
    ("core", "pontoon_console_controller"),
    ("state", "pontoon_console_service_state"),
];

/// Returns `filter`, preceded by a directive for the current target of each old path in it.
pub(super) fn translate(filter: &str) -> String {
    let filter = translate_below("pontoon::", MOVED, filter);
    let filter = translate_below("pontoon_console_", RENAMED_CONSOLE_CRATES, &filter);
    translate_below("pontoon_console::", MOVED_IN_CONSOLE, &filter)
}

/// Translates the paths in `filter` that start with `root`, by the table `moved`.
///
/// Of two directives for one target the later wins. So the translations are ordered from general
/// to specific, and the user's own directives come last.
fn translate_below(root: &str, moved: &[(&str, &str)], filter: &str) -> String {
    let mut old: Vec<(&str, &str)> = filter
        .split(',')
        .filter_map(|directive| directive.trim().strip_prefix(root))
        .map(|directive| directive.split_at(directive.find(['[', '=']).unwrap_or(directive.len())))
        .collect();
    old.sort_by_key(|(path, _)| path.len());

    let mut translated = String::new();
    for (path, level) in old {
        let mut targets = Vec::from_iter(moved.iter().rev().find_map(|(from, to)| {
            let rest = path.strip_prefix(from)?;
            (rest.is_empty() || rest.starts_with("::")).then(|| format!("{to}{rest}"))
        }));

        // Also add the targets of former submodules that are no longer under this module's target.
        for (from, to) in moved {
            if from.starts_with(path) && !targets.iter().any(|target| to.starts_with(target)) {
                targets.push(to.to_string());
            }
        }

        for target in targets {
            translated.extend([target.as_str(), level, ","]);
        }
    }
    translated + filter
}

#[cfg(test)]
mod tests {
    use super::translate;

    #[test]
    fn old_paths_are_translated_to_current_targets() {
        for (filter, added) in [
            ("warn,pontoon::raft=debug", "pontoon_raft=debug,"),
            ("pontoon::raft::group", "pontoon_raft::group,"),
            ("pontoon::log[span]=trace", "pontoon_wal[span]=trace,"),
            (
                "pontoon::server::relay::carry=off",
                "pontoon_server::forward::proxy=off,",
            ),
            (
                "pontoon::gateway=info",
                "pontoon_gateway=info,pontoon_admin_client::watcher=info,",
            ),
            (
                "pontoon::cli=info",
                "pontoon_cli=info,pontoon_bench=info,pontoon_supervisor=info,",
            ),
            (
                "pontoon::console::hooks=debug",
                "pontoon_console_service_state::webhooks=debug,pontoon_console::webhooks=debug,",
            ),
            (
                "pontoon_console::reconciler=debug",
                "pontoon_console_controller::reconciler=debug,\
                 pontoon_console_monitoring::monitoring=debug,\
                 pontoon_console_service_state::status_cache=debug,",
            ),
            (
                "pontoon_console_core::auth=debug",
                "pontoon_console_controller::auth=debug,",
            ),
            ("pontoon_console=debug", ""),
            ("info,pontoon=debug,pontoon_raft=warn", ""),
        ] {
            assert_eq!(translate(filter), format!("{added}{filter}"));
        }
    }
}
