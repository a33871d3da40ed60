//! Tests of the server as a whole, by topic.

mod acl;
mod blocking;
mod connections;
mod durability;
mod forwarding;
mod http;
mod modules;
mod replication;
mod scripts;
mod shared_reads;
mod slow_scripts;
mod tracking;
