//! Notices in a primary's INFO output that an import or REPLICAOF has skipped changes.

/// Watches the primary's INFO counters of changes that an import or REPLICAOF could not apply.
/// Raises one event when a counter rises above zero, and none as it grows further.
#[derive(Default)]
pub(crate) struct UnappliedChanges {
    /// Whether the last INFO showed unapplied changes of an import.
    import: bool,
    /// Whether the last INFO showed unapplied changes of REPLICAOF; `None` before the first INFO.
    replicaof: Option<bool>,
    events: Vec<String>,
}

impl UnappliedChanges {
    pub(crate) fn observe(&mut self, info: &str) {
        let field = |name: &str| {
            let mut fields = info.lines().filter_map(|line| line.split_once(':'));
            fields.find(|field| field.0 == name).map_or("", |f| f.1)
        };
        let is_on = |mode: &str| field("modes").split(',').any(|on| on == mode);
        let count = |name: &str| field(name).parse::<u64>().unwrap_or(0);

        // Count only while an import is running. A finished import reports its own result.
        let skipped = count("import_unapplied_changes") * u64::from(is_on("import"));
        if !std::mem::replace(&mut self.import, skipped > 0) && skipped > 0 {
            self.events.push(format!(
                "the import has skipped {skipped} keys or changes and will be incomplete"
            ));
        }
        // The counter keeps its value after REPLICAOF NO ONE. In the first INFO after a console
        // start, it is therefore reported only if REPLICAOF is still active.
        let lost = count("source_unapplied_changes");
        let was_known = self.replicaof.replace(lost > 0);
        if lost > 0 && !was_known.unwrap_or(!is_on("replicaof")) {
            let last = field("source_last_unapplied");
            self.events.push(format!(
                "REPLICAOF: {lost} of the source's changes were not applied; the last: {last}"
            ));
        }
    }

    pub(crate) fn take_events(&mut self) -> Vec<String> {
        std::mem::take(&mut self.events)
    }
}
