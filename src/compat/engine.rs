//! The released names under `pontoon::engine`.

pub use pontoon_engine::{
    Applied, ApplyError, Engine, EngineState as Core, EngineState, EventSink, Guard, LatencySink,
    Outcome, Pause, Proposal, Role, SettingsSink, UsersSink, thread_waker as unparks,
};
pub mod apply {
    pub use pontoon_engine::apply::{Applied, ApplyError};
}
pub mod blocked {}
pub mod clock {
    pub use pontoon_engine::clock::{ClockAnchor, ClockAnchor as Course, lower_median as middle};
    pub use pontoon_engine::compat::ServiceClock;
}
pub mod command {
    pub use pontoon_engine::command::{
        Args, Block, Blocking, CommandError, Ctx, Cursor, Handler, PendingBatch, REPLY_TOO_LONG,
        Settings, Tracking, UncommittedKeys, quoted,
    };
    pub use pontoon_engine::compat::command::handler;
    pub mod acl {
        pub use pontoon_engine::command::acl::{
            Denied, Operator, RuleError, Selector, User, Users, Why, has_spaces, merged,
        };
    }
    pub mod args {
        pub use pontoon_engine::command::args::{
            Cursor, database, float, int, int_between, int_from, is,
        };
    }
    pub mod batch {
        pub use pontoon_engine::command::batch::{Event, PendingBatch, Savepoint};
    }
    pub mod bitmap {
        pub use pontoon_engine::compat::command::BITMAP as COMMANDS;
    }
    pub mod blocking {
        pub use pontoon_engine::command::blocking::{
            Block, BlockedReply, Blocking, Kind, Ran, ReplySlot, UnservedRequest, own, timeout_ms,
            timeout_seconds,
        };
        pub use pontoon_engine::compat::blocking::Waiter;
    }
    pub mod ctx {
        pub use pontoon_engine::command::ctx::{Ctx, State, Stats, Watches};
        pub use pontoon_engine::compat::data::{as_hash, as_list, as_set, as_stream, as_zset};
    }
    pub mod error {
        pub use pontoon_engine::command::error::{CommandError, REPLY_TOO_LONG, quoted};
    }
    pub mod generic {
        pub use pontoon_engine::command::generic::used;
        pub use pontoon_engine::compat::command::GENERIC as COMMANDS;
        pub use pontoon_engine::compat::data::build;
        pub use pontoon_keyspace::compat::rdb::view;
    }
    pub mod geo {
        pub use pontoon_engine::compat::command::GEO as COMMANDS;
    }
    pub mod hash {
        pub use pontoon_engine::command::hash::{LiveHash, REDIS_EXPIRE_AT_MAX};
        pub use pontoon_engine::compat::command::HASH as COMMANDS;
    }
    pub mod help {
        pub use pontoon_engine::command::help::reply;
    }
    pub mod hyperloglog {
        pub use pontoon_engine::compat::command::HYPERLOGLOG as COMMANDS;
    }
    pub mod list {
        pub use pontoon_engine::command::list::End;
        pub use pontoon_engine::compat::command::LIST as COMMANDS;
        pub mod pop {
            pub use pontoon_engine::command::list::pop::{
                Multi, lmove, lmpop, move_one, pop, pop_first, rpoplpush, take,
            };
        }
    }
    pub mod propagate {
        pub use pontoon_engine::command::propagate::{Op, Record, Unit};
        pub use pontoon_engine::compat::command::Done;
    }
    pub mod random {
        pub use pontoon_engine::command::random::{Count, distinct, repeated};
    }
    pub mod scan {
        pub use pontoon_engine::command::scan::{
            NOSCORES, NOVALUES, NamesOnly, ScanArgs, cursor, nothing, options, options_with, reply,
        };
    }
    pub mod set {
        pub use pontoon_engine::compat::command::SET as COMMANDS;
    }
    pub mod settings {
        pub use pontoon_engine::command::settings::Settings;
        pub mod notify {
            pub use pontoon_engine::command::settings::notify::{
                ALL, EVICTED, EXPIRED, GENERIC, HASH, KEY_MISS, KEYEVENT, KEYSPACE, LIST, MODULE,
                NEW, SET, STREAM, STRING, ZSET,
            };
        }
    }
    pub mod stream {
        pub use pontoon_engine::compat::command::STREAM as COMMANDS;
    }
    pub mod string {
        pub use pontoon_engine::command::string::byte_range;
        pub use pontoon_engine::compat::command::STRING as COMMANDS;
    }
    pub mod table {
        pub use pontoon_engine::command::table::{
            Argument, Begin, Categories, Channels, Find, Flags, Group, Key, KeySpec, Keys, Unknown,
        };
        pub use pontoon_engine::compat::table::{
            COUNT, CommandId, SPECS, Spec, by_full_name, by_name, channels, handlers, keys,
            resolve, routed_keys, wrong_arity,
        };
        pub mod key {
            pub use pontoon_engine::command::table::key::{
                ACCESS, DELETE, INCOMPLETE, INSERT, NOT_KEY, OW, RM, RO, RW, UPDATE,
                VARIABLE_FLAGS, names,
            };
        }
    }
    pub mod testing {
        pub use pontoon_engine::command::testing::{Shell, render};
    }
    pub mod tracking {
        pub use pontoon_engine::command::tracking::{Invalidation, Options, Recipient, Tracking};
    }
    pub mod uncommitted {
        pub use pontoon_engine::command::uncommitted::UncommittedKeys;
    }
    pub mod watch {
        pub use pontoon_engine::command::watch::{State, Watches};
    }
    pub mod zset {
        pub use pontoon_engine::command::zset::{Member, Shape, emit, put, replace};
        pub use pontoon_engine::compat::command::ZSET as COMMANDS;
        pub mod add {
            pub use pontoon_engine::command::zset::add::{Options, add, zadd, zincrby};
        }
        pub mod range {
            pub use pontoon_engine::command::zset::range::{
                Bound, LexBound, Range, Span, limit, members,
            };
        }
        pub mod remove {
            pub use pontoon_engine::command::zset::remove::{
                End, mpop_arguments, pop, pop_first, range, zmpop, zpop, zrem,
            };
        }
    }
}
pub mod core {
    pub use pontoon_engine::state::{EngineState as Core, EngineState, Proposal, Role};
}
pub mod evictor {}
pub mod limits {
    pub use pontoon_engine::limits::{
        COMMIT_WAIT_MAX as SETTLE_MAX, DIGESTS_REMEMBERED, EFFECTS_LEN_MAX, ERAS_REMEMBERED,
        EVICT_PER_COMMAND_MAX, EXPIRE_FIELDS_PER_LOOKUP_MAX, EXPIRE_FIELDS_PER_SLICE_MAX,
        EXPIRE_PER_TICK_MAX, EXPIRE_SLICES_PER_BATCH_MAX, IN_FLIGHT_BYTES_MAX,
        IN_FLIGHT_ENTRIES_MAX, RANDOM_REPLY_LEN_MAX, TRACKING_FORGET_PER_COMMAND_MAX,
        USER_RULES_LEN_MAX,
    };
}
pub mod pause {
    pub use pontoon_engine::pause::Pause;
}
pub mod propagate {}
pub mod said {}
pub mod state {
    pub use pontoon_engine::state::{EngineState, Proposal, Role};
}
