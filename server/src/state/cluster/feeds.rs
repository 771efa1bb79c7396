//! The feeds that bring the changes of other nodes to this node's tracking clients.
//! [`cluster::feeds`](crate::cluster::feeds) runs them.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, Weak};

use strandline_redis::session::Broker;

use crate::state::Server;

/// The feeds of each database that has tracking clients on this node.
#[derive(Debug, Default)]
pub struct FeedRegistry {
    pub(crate) server: Mutex<Weak<Server>>,
    pub(crate) by_database: Mutex<BTreeMap<String, Weak<Feeds>>>,
}

/// The feeds of one database.
#[derive(Debug)]
pub(crate) struct Feeds {
    pub(crate) broker: Arc<Broker>,
    pub(crate) database: String,
    /// Whether all of them have been opened at least once.
    pub(crate) are_open: AtomicBool,
}
