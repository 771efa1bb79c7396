//! The parts of a connection that keep state of their own.

mod input;
mod last_writes;
mod proposer;
mod reads;

pub(super) use input::{Input, READ_LEN};
pub(super) use last_writes::LastWrites;
pub(super) use proposer::{Proposer, failed};
pub(super) use reads::{ReadOutcome, ReadState};
