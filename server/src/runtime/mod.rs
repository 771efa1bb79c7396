//! Starts and stops the server, and holds the state that its threads share.

pub mod driving;
pub mod housekeeping;
pub mod logging;
pub mod machine;
pub mod ownership;
pub mod read_failures;
pub mod server;
pub mod shutdown;
pub mod start;
pub mod stats;
pub mod store;
pub mod submission;
pub mod watch;
