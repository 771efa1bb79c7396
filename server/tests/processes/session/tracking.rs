//! Client tracking: its modes, and the order of invalidations and replies.

use std::io::ErrorKind::{ConnectionReset, UnexpectedEof};

use super::standalone;
use crate::common::client::Client;
use crate::common::node::{Node, primary_and_replica};

impl Client {
    /// Switches to RESP3 and turns tracking on with these options.
    pub(crate) fn tracking(mut self, options: &str) -> Self {
        self.send(&format!("hello 3\r\nclient tracking on {options}"));
        self.skip_to("OK");
        self
    }

    /// Reads replies and pushes up to this one.
    fn skip_to(&mut self, reply: &str) {
        while self.take().unwrap() != reply {}
    }

    /// Reads a key, and skips the invalidations that come before the reply.
    pub(crate) fn read_tracked(&mut self, key: &str) {
        self.send(&format!("get {key}"));
        while self.take().unwrap().starts_with("(push)") {}
    }

    /// Reads messages until one invalidates `key`, or everything.
    fn await_invalidation(&mut self, key: &str) {
        while !invalidates(&self.take().unwrap(), key) {}
    }
}

/// Returns whether a message invalidates `key`, or everything.
fn invalidates(message: &str, key: &str) -> bool {
    let keys = message.strip_prefix("(push) invalidate ").unwrap_or_default();
    keys.split(' ').any(|found| found == key || found == "_")
}

#[test]
#[ignore = "slow"]
fn tracking_works_on_one_node() {
    standalone("tracking");
}

#[test]
fn a_replica_invalidates_after_a_write_of_its_primary_and_after_a_full_sync() {
    let (primary, replica) = primary_and_replica();
    let mut client = replica.client().tracking("");
    client.read_tracked("a");
    primary.ask("set a 1");
    client.await_invalidation("a");

    let other = Node::standalone("");
    other.ask("set b 1");
    client.read_tracked("b");
    replica.ask(&format!("replicaof {} discard", other.address()));
    // A full sync can also close the connection, after which a client empties its cache.
    let mut messages = std::iter::repeat_with(|| client.take());
    let end = messages.find(|read| read.as_ref().map_or(true, |message| invalidates(message, "b")));
    if let Some(Err(error)) = end {
        assert!(matches!(error.kind(), UnexpectedEof | ConnectionReset), "{error}");
    }
}
