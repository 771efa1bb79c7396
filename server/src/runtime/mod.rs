//! Starts and stops the server, and holds the state that its threads share.

pub mod housekeeping;
pub mod logging;
pub(crate) mod member;
pub mod ownership;
pub(crate) mod planner;
pub mod read_failures;
pub mod server;
pub mod shutdown;
pub mod start;
pub mod stats;
pub mod store;
mod upgrade;
pub mod watch;
