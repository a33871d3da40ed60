//! Answers what dispatch and the state of connections ask about shards.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;

use pontoon_engine::command::table::{Flags, Properties, Spec};
use pontoon_engine::command::{Args, CommandError};
use pontoon_engine::shard::check_database;
use pontoon_engine::{EngineState, tiering};
use pontoon_keyspace::shard::Ownership;
use pontoon_net::shard_directory::Directory;
use pontoon_resp::ReplyBuffer;

use super::internal::Internal;
use super::{
    free_hidden_keys, gather, imported_mutations, is_request, participant, rules, slots,
    speaks_cluster, survey,
};
use crate::dispatch::hooks::ShardHooks;
use crate::dispatch::shared::{SharedRequest, SlotRule};
use crate::dispatch::tiering::NamedKeys;
use crate::dispatch::{DispatchResult, ProcedureKind, Request, Stop, refuse_with};
use crate::hooks::ShardMembership;

use crate::{Server, Session};

impl ShardMembership for Server {
    #[inline]
    fn has_shards(&self) -> bool {
        self.shards().is_some()
    }

    fn shard_number(&self) -> u16 {
        self.shards().map_or(0, |shards| shards.number)
    }

    fn shard_directory(&self) -> Option<Arc<Directory>> {
        self.shards().map(|shards| shards.directory())
    }

    fn holds_rules(&self) -> bool {
        self.shard_number() == rules::HOLDER
    }

    fn redirect_to_shard(&self, client: u64, target: u64, message: &Bytes) -> bool {
        let Some(shards) = self.shards_for_target(target) else {
            return false;
        };
        shards.redirect(client, target, message.clone());
        true
    }
}

impl ShardHooks for Server {
    #[inline]
    fn serve_internal(
        &self,
        core: &mut EngineState,
        session: &mut Session,
        args: Args<'_>,
        out: &mut ReplyBuffer,
    ) -> Option<DispatchResult> {
        let internal = Internal::of(session, args)?;
        Some(internal.serve(self, core, session, args, out))
    }

    #[inline]
    fn is_management(&self, session: &Session, args: Args<'_>) -> bool {
        is_request(session, args)
    }

    fn internal_keys<'a>(&self, session: &Session, args: Args<'a>) -> Option<NamedKeys<'a>> {
        if is_request(session, args) {
            return Some(tiering::mutated_keys(imported_mutations(session, args)).collect());
        }
        participant::is_request(session, args).then(|| {
            let step = participant::step_of(session, args);
            step.iter().flat_map(|step| step.named_keys()).collect()
        })
    }

    #[inline]
    fn has_slot_rules(&self, request: &Request<'_>) -> bool {
        request.has_slot_rules()
    }

    #[inline]
    fn check_slots(&self, request: &mut Request<'_>) -> Result<(), Stop> {
        request.check_slot_is_served()
    }

    #[inline]
    fn check_other_shards(
        &self,
        request: &Request<'_>,
        flags: Flags,
        queues: bool,
    ) -> Result<(), Stop> {
        let Some(shards) = self.shards() else {
            return Ok(());
        };
        let Request { spec, args, .. } = *request;
        let session = &*request.session;

        // Clients detect a runaway script with PING. Their data on other shards stays available.
        if spec.has_property(Properties::HEALTH_CHECK)
            && !queues
            && gather::sees_service(self, request.core, session)
        {
            refuse_with(shards.activity.busy_error())?;
        }

        let is_direct = !queues && !session.client.is_routed();
        if is_direct && gather::applies(self, request.core, session, spec, args) {
            let result = DispatchResult::NeedsProcedure(ProcedureKind::Gather);
            return Err(Stop::Retry(result));
        }
        request.await_export(flags, queues)
    }

    #[inline]
    fn await_redirect_target(&self, request: &mut Request<'_>) -> Result<(), Stop> {
        request.await_redirect_target()
    }

    #[inline]
    fn check_cluster_mode(
        &self,
        core: &EngineState,
        session: &Session,
        spec: &Spec,
        args: Args<'_>,
    ) -> Option<CommandError> {
        slots::check_cluster_mode(self, core, session, spec, args)
    }

    fn free_hidden_keys(&self, core: &mut EngineState) -> bool {
        free_hidden_keys(self, core)
    }

    #[inline]
    fn slot_rule(&self, core: &EngineState, session: &Session) -> Option<SlotRule> {
        let is_cluster_client = speaks_cluster(self, session);
        if is_cluster_client && session.client.is_guest.load(Relaxed) {
            return None;
        }

        let Some(own) = Ownership::of(&core.ks.system) else {
            let needs_map = self.shards().is_some_and(|shards| shards.needs_map());
            return match is_cluster_client {
                _ if needs_map || survey::running(self).is_some() => None,
                true => Some(SlotRule::Single),
                false => Some(SlotRule::Any),
            };
        };

        let routed_by = session.client.routed_by.load(Relaxed);
        let is_settled = self.sharding.get()?.serves_by(core, own)
            && !own.is_moving()
            && (routed_by == 0 || routed_by == own.map.version)
            && (session.db == 0 || check_database(&core.ks, session.db).is_ok());
        match is_cluster_client {
            _ if !is_settled => None,
            true => Some(SlotRule::Single),
            false => Some(SlotRule::Owned),
        }
    }

    #[inline]
    fn allows_slots(
        &self,
        rule: SlotRule,
        core: &EngineState,
        request: &SharedRequest<'_>,
    ) -> bool {
        let own = Ownership::of(&core.ks.system);
        let mut first = None;
        let mut allows = |slot| {
            own.is_none_or(|own| own.owns(slot))
                && (rule == SlotRule::Owned || *first.get_or_insert(slot) == slot)
        };

        match request.slot {
            Some(slot) => allows(slot),
            None => slots::of_keys(request.spec, request.args).all(allows),
        }
    }
}
