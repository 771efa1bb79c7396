//! The durable Raft state of a replica: its log, and its term and vote.

pub(crate) mod hard_state;
pub(crate) mod hard_state_saver;
pub(crate) mod log;
