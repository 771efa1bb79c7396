//! Sharded clusters and named databases, with real processes.

mod databases;
mod forming;
mod growth;
pub(crate) mod harness;
mod moves;
mod protocol;
mod proxy;
mod recovery;
