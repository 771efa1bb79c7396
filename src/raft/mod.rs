//! Carries the writes of a replicated store through its Raft group: their encoding, their proposal
//! and their application. [`replicated`](crate::replicated) is the public interface.

pub(crate) mod applier;
pub(crate) mod format;
pub(crate) mod proof;
pub(crate) mod proposer;
pub(crate) mod recent;
pub(crate) mod replica;
pub(crate) mod session;
