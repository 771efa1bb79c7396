//! Starts and stops the server, and holds the state that its threads share.

mod caches;
pub(crate) mod host;
pub mod housekeeping;
pub mod latency;
pub mod logging;
pub(crate) mod member;
pub mod ownership;
pub(crate) mod planner;
pub mod read_failures;
pub mod scripts;
pub mod server;
pub mod shutdown;
pub mod start;
pub mod stats;
pub mod store;
pub mod watch;
