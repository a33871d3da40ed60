//! Decides what a service does about the state that the other region has reported. No I/O.
//!
//! Invariant: a standby follows only the log in which it has a position, or the one that continues
//! from its own handover.

use pontoon_keyspace::region::{Following, Position, Stage};
use pontoon_proto::{RegionHello, RegionRole};

use crate::wire::{self, DIVERGED, Error};

/// The advice in each report of a link that only a new copy can repair.
pub const RESYNC: &str = "resync the standby to take a new copy";

/// A standby's next step.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Follow(Position),
    /// Become the standby of a service that was promoted by force.
    Yield,
}

/// Decides for a standby that follows or has handed over.
pub(crate) fn for_standby(
    following: &Following,
    own: &RegionHello,
    theirs: &RegionHello,
) -> Result<Step, Error> {
    let has_handed_over = following.stage == Stage::HandedOver;
    let is_same_log = following.position.cluster_id == theirs.cluster_id;

    match theirs.role() {
        RegionRole::Source if theirs.generation > own.generation => Ok(Step::Yield),
        RegionRole::Source if theirs.generation < own.generation => Err(outdated_source()),
        RegionRole::Source if has_handed_over => match &theirs.start {
            _ if theirs.handover != own.handover => Ok(Step::Yield),
            Some(start) if start.cluster_id == theirs.cluster_id => {
                Ok(Step::Follow(wire::from_wire(start)))
            }
            _ => Err(replaced_source()),
        },
        // A standby that had asked for this handover would be the source by now.
        RegionRole::HandedOver if is_same_log && theirs.generation == own.generation => {
            Err(Error::refused(
                "the source has handed over to another standby, which was created from the same \
                 invitation or directory; delete this one, and change the peer endpoint of the source \
                 to the other",
            ))
        }
        RegionRole::Source | RegionRole::HandedOver if is_same_log => {
            Ok(Step::Follow(following.position.clone()))
        }
        RegionRole::Source | RegionRole::Unpaired => Err(replaced_source()),
        RegionRole::Standby if has_handed_over => Err(Error::interrupted(
            "the other region has yet to complete its promotion",
        )),
        RegionRole::Standby | RegionRole::HandedOver => Err(Error::refused(
            "neither service is the source, as after a copy of a directory was started; force \
             the promotion of the one with the latest data",
        )),
    }
}

/// Explains to a source's operator why its standby is not following.
pub(crate) fn for_source(own: &RegionHello, theirs: &RegionHello) -> Error {
    match theirs.role() {
        RegionRole::Standby if own.is_diverged || theirs.is_diverged => outdated_source(),
        RegionRole::Unpaired => Error::Diverged(format!(
            "the standby was restored, and accepts writes of its own; {RESYNC}, or detach this \
             service"
        )),
        RegionRole::Source => Error::interrupted("the former source has yet to stop its writes"),
        RegionRole::Standby | RegionRole::HandedOver => {
            Error::interrupted("the standby is not following; its status says why")
        }
    }
}

fn replaced_source() -> Error {
    Error::Diverged(format!(
        "the source was restored, recovered or detached, so its log does not continue the \
         standby's data; {RESYNC}. To keep that data instead, force the promotion of the standby, \
         and resync the old source"
    ))
}

pub(crate) fn outdated_source() -> Error {
    Error::Diverged(format!(
        "{DIVERGED}, as if it ran from an old copy of its directory; force the promotion of the \
         standby to keep them, or {RESYNC}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use RegionRole::{HandedOver, Source, Standby, Unpaired};

    fn in_log(cluster_id: &str) -> Position {
        Position {
            cluster_id: cluster_id.into(),
            index: 9,
            ..Position::default()
        }
    }

    /// Decides for a standby of generation 2, whose handover has the token 7.
    fn decide(stage: Stage, theirs: (RegionRole, &str, u64, u64)) -> String {
        let (role, cluster_id, generation, handover) = theirs;
        let theirs = RegionHello {
            cluster_id: cluster_id.into(),
            role: role.into(),
            generation,
            handover,
            start: (handover != 0).then(|| wire::to_wire(&in_log("b"))),
            ..RegionHello::default()
        };
        let own = RegionHello {
            generation: 2,
            handover: 7,
            ..RegionHello::default()
        };
        let mut following = Following::at_stage(stage);
        if stage == Stage::Follows {
            following.position = in_log("a");
        }

        match for_standby(&following, &own, &theirs) {
            Ok(Step::Follow(position)) => format!("follow {}", position.cluster_id),
            Ok(Step::Yield) => "yield".into(),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn a_standby_follows_only_its_own_log() {
        for (theirs, expected) in [
            ((Source, "a", 2, 0), "follow a"),
            ((HandedOver, "a", 3, 5), "follow a"),
            ((HandedOver, "a", 2, 5), "another standby"),
            ((Source, "a", 4, 0), "yield"),
            ((Source, "a", 1, 0), "old copy"),
            ((Source, "recovered", 2, 0), "was restored"),
            ((Unpaired, "a", 0, 0), "was restored"),
            ((Standby, "a", 3, 5), "neither"),
        ] {
            let decided = decide(Stage::Follows, theirs);
            assert!(decided.contains(expected), "{theirs:?}: {decided}");
        }
    }

    #[test]
    fn a_former_source_follows_only_the_successor_that_it_chose() {
        for (theirs, expected) in [
            ((Source, "b", 2, 7), "follow b"),
            ((Standby, "b", 1, 0), "has yet to"),
            ((Source, "b", 2, 0), "yield"),
            ((Source, "b", 3, 0), "yield"),
            ((Source, "recovered", 2, 7), "was restored"),
        ] {
            let decided = decide(Stage::HandedOver, theirs);
            assert!(decided.contains(expected), "{theirs:?}: {decided}");
        }
    }
}
