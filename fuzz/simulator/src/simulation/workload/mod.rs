//! The workload: clients, their operations and history, and the state machine that they use.

mod bank;
pub(crate) mod client;
mod expiry;
pub mod history;
pub(crate) mod jobs;
pub mod machine;
pub(crate) mod news;
pub mod operation;
pub(crate) mod redis;
pub(crate) mod requests;
