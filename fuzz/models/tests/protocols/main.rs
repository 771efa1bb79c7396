//! The models of the replication protocols.
//!
//! Each module checks every reachable state of a small configuration, and then checks that the same
//! search finds a deliberately seeded bug. Run them with `cargo test -p strandline-models`.
#![cfg(test)]

mod election;
mod founding;
mod in_sync;
mod paxos;
mod reconfiguration;

use strandline_models::{check, check_violates, find_violation};
