//! The methods of released types that only Pontoon's other crates may call; see `extension_trait!`.

use pontoon_common::clock::Clock;
use pontoon_common::extension_trait;

use crate::listener::{Job, Pool};
use crate::staleness::Freshness;
use crate::wait::Acks;

extension_trait! {
    pub trait AcksExt for Acks {
        fn wait_for_clients(self: &Self) -> impl Future<Output = ()>;
    }
}

extension_trait! {
    pub trait FreshnessExt for Freshness {
        fn with_clock(clock: Clock) -> Freshness;
    }
}

extension_trait! {
    pub trait PoolExt for Pool {
        fn assign(self: &Self, job: Job);
        fn limit_while_replicated(self: &mut Self, threads: usize);
    }
}
