//! Tests that run commands against the state machine, without sockets, threads or disks.

pub(crate) mod fixture;
mod keys;
mod storage;
