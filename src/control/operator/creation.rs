//! Restarts the creation of a cluster with new nodes if it cannot finish. The planner cannot handle
//! this case: it repairs only clusters that have a primary, and a new cluster gets its first
//! primary only when all its initial members are running.
//!
//! Invariant: only nodes that have never held data of their own are discarded.

use pontoon_kube::launch::Origin;
use pontoon_kube::names::reason;

use crate::reconcile::Pass;
use crate::state::NodeRecord;

impl Pass<'_> {
    /// Starts over with new nodes if the creation cannot finish. Returns whether the state changed.
    pub(crate) async fn restart_creation(&mut self) -> anyhow::Result<bool> {
        if self.state.has_served || self.observed.primary().is_some() || !self.should_run() {
            return Ok(false);
        }
        let Some(origin) = self.state.nodes.first().map(|node| node.origin.clone()) else {
            return Ok(false);
        };

        let gone = self
            .observed
            .service
            .nodes
            .iter()
            .find(|n| n.lost || n.away);
        let is_locked_in_vain =
            |node: &NodeRecord| self.observed.is_locked(node.id) && !self.encrypts();
        let why = match gone {
            Some(node) => format!(
                "node {} {}",
                node.id,
                self.observed.objects[&node.id].unavailable_reason()
            ),
            None if origin == Origin::Bootstrap && self.is_plan_outdated() => {
                "the plan changed".into()
            }
            None if self.state.nodes.iter().any(is_locked_in_vain) => {
                "spec.diskEncryption was removed".into()
            }
            None => return Ok(false),
        };

        let volume = self.volume();
        match origin {
            Origin::Bootstrap => self.state.bootstrap(self.plan, &volume),
            Origin::Restore(_) | Origin::Standby(_) => self.state.start_from(origin, &volume),
            _ => return Ok(false),
        }

        let text = format!("starting over with new nodes, because {why}");
        self.commit(reason::REPLACEMENT, text).await?;
        Ok(true)
    }

    /// Whether the plan has changed while a node still waits for a volume or a machine.
    fn is_plan_outdated(&self) -> bool {
        let nodes = &self.state.nodes;
        let witnesses = nodes.iter().filter(|node| node.witness).count();
        let is_waiting = self
            .observed
            .objects
            .values()
            .any(|p| !p.is_bound() || self.is_blocked(p));
        is_waiting && (nodes.len() - witnesses, witnesses) != self.plan.shape()
    }
}
