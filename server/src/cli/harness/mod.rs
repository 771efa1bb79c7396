//! Tools with which `demo`, `bench` and `cluster` start servers and send commands to them.

pub(super) mod client;
pub(super) mod pool;
pub(super) mod process;
pub(super) mod scratch;
