//! What the console knows about its services, and the events that it records about them.
//!
//! [`Services`] combines the desired state in the database with the last observed state, and
//! connects to a service's nodes. [`EventLog`] records events and passes them to the webhooks.

pub mod admin_client;
mod changes;
mod durability;
pub mod encryption;
pub mod events;
mod http;
pub mod jobs;
pub mod pairs;
pub mod remote;
pub mod services;
pub mod status_cache;
#[doc(hidden)]
pub mod testing;
mod tiering;
pub mod webhooks;
pub mod wording;

pub use changes::Changes;
pub use events::{EventLog, Report};
pub use services::Services;
