//! The workload: clients, their operations and history, and the state machine that they use.

pub(crate) mod client;
pub(super) mod expiry;
pub mod history;
pub mod machine;
pub mod operation;
pub(crate) mod registers;
pub(crate) mod requests;
