//! Helpers shared by all tests.

pub(crate) mod balancer;
pub(crate) mod client;
pub(crate) mod cluster;
pub(crate) mod directory;
pub(crate) mod in_process;
pub(crate) mod node;
pub(crate) mod process;
#[path = "../../../../replication/node/tests/integration/relay.rs"]
pub(crate) mod relay;
mod replies;
pub(crate) mod scenario;
