//! Tells users how to follow the advice in a message with their own controller.
//!
//! Nodes and supervisors do not know which controller runs them. Their messages therefore name a
//! remedy with a fixed phrase, such as "resync", and never with a command, a flag or an annotation.
//!
//! Invariant: a message is only ever extended. Its own text is never changed.

/// How a user asks one controller for each remedy, such as "pass --evict". An empty text means that
/// the controller's interface uses the same words as the message, which then needs no addition.
#[derive(Debug, Clone, Copy, Default)]
pub struct Wording {
    pub evict: &'static str,
    pub force_conversion: &'static str,
    pub create_standby: &'static str,
    pub force_promotion: &'static str,
    pub resync: &'static str,
    pub detach: &'static str,
    pub wait_longer: &'static str,
    pub add_memory: &'static str,
    pub free_disk_space: &'static str,
    pub change_peer: &'static str,
}

impl Wording {
    /// The phrase with which messages name each remedy, and how to ask for that remedy.
    fn remedies(&self) -> [(&'static str, &'static str); 8] {
        [
            ("create a standby", self.create_standby),
            ("force the promotion", self.force_promotion),
            ("resync", self.resync),
            ("detach", self.detach),
            ("wait longer", self.wait_longer),
            ("add memory", self.add_memory),
            ("free disk space", self.free_disk_space),
            ("change the peer endpoint", self.change_peer),
        ]
    }

    /// Returns `message` with one more sentence for each remedy that it names.
    pub fn explain(&self, message: &str) -> String {
        let mut text = message.to_string();
        for (phrase, how) in self.remedies() {
            if mentions(message, phrase) && !message.contains(how) {
                text += &format!(". To {phrase}, {how}");
            }
        }
        text
    }
}

/// Whether a problem of a pair of regions lasts until a user acts. The nodes name a remedy exactly
/// when they cannot continue on their own.
pub fn needs_user(problem: &str) -> bool {
    // The remedy for a full disk or memory is the same on every platform, so it has no wording.
    let is_full = problem.contains(" full;");

    let remedies = Wording::default().remedies();
    is_full || remedies.iter().any(|(phrase, _)| mentions(problem, phrase))
}

/// Whether `message` contains `phrase` as whole words, and not as a part of a host name or a path.
fn mentions(message: &str, phrase: &str) -> bool {
    message.match_indices(phrase).any(|(start, _)| {
        let before = message[..start].chars().next_back();
        let after = message[start + phrase.len()..].chars().next();
        before.is_none_or(|c| c == ' ') && after.is_none_or(|c| " ,;`".contains(c))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_named_remedy_is_explained_once() {
        let wording = Wording {
            resync: "run `pontoon dev resync`",
            detach: "press Detach",
            ..Wording::default()
        };

        assert_eq!(
            wording.explain("resync the standby, or resync the source"),
            "resync the standby, or resync the source. To resync, run `pontoon dev resync`"
        );
        for unchanged in [
            "the source was detached",
            "cannot reach detach.example.com:6379",
            "force the promotion",
            "run `pontoon dev resync` on the standby",
        ] {
            assert_eq!(wording.explain(unchanged), unchanged);
        }
    }

    #[test]
    fn only_a_problem_with_a_remedy_needs_a_user() {
        assert!(needs_user("the log is gone; resync the standby"));
        assert!(needs_user("the standby's memory is full; add memory"));
        assert!(!needs_user("this service was promoted by force"));
    }

    #[test]
    fn the_nodes_name_no_command_and_no_flag() {
        let sources = [
            include_str!("../../node/region/admin.rs"),
            include_str!("../../node/region/decision.rs"),
            include_str!("../../node/region/driver.rs"),
            include_str!("../../node/region/gap.rs"),
            include_str!("../../node/region/restored.rs"),
            include_str!("../../node/region/source.rs"),
            include_str!("../../node/region/standby.rs"),
            include_str!("../../node/region/suspension.rs"),
        ];
        for line in sources.iter().flat_map(|source| source.lines()) {
            let is_comment = line.trim().starts_with("//");
            let names_command = line.contains("`pontoon") || line.contains(" --");
            assert!(is_comment || !names_command, "{line}");
        }
    }
}
