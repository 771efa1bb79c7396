//! Client tracking: its modes, and the order of invalidations and replies.

use std::io::ErrorKind::{ConnectionReset, UnexpectedEof};

use super::{Ports, everywhere};
use crate::cluster::harness::Cluster;
use crate::common::client::Client;
use crate::common::node::{Node, primary_and_replica};

impl Client {
    /// Switches to RESP3 and turns tracking on with these options.
    pub(crate) fn tracking(mut self, options: &str) -> Self {
        self.send(&format!("hello 3\r\nclient tracking on {options}"));
        while self.take().unwrap() != "OK" {}
        self
    }

    /// Reads the next reply or push. A null is `_`.
    pub(crate) fn take_any(&mut self) -> String {
        match self.take().unwrap() {
            header if header == ">2" => [(); 2].map(|()| self.take().unwrap()).join(" "),
            reply => reply,
        }
    }

    #[track_caller]
    fn hears(&mut self, expected: &[&str]) {
        expected.iter().for_each(|expected| assert_eq!(self.take_any(), *expected));
    }

    /// Reads a key, and skips the invalidations that come before the reply.
    pub(crate) fn read_tracked(&mut self, key: &str) {
        self.send(&format!("get {key}"));
        while self.take_any().starts_with("invalidate") {}
    }

    /// Reads messages until one invalidates `key`, or everything.
    pub(crate) fn await_invalidation(&mut self, key: &str) {
        while ![key, "_"].contains(&self.take_any().trim_start_matches("invalidate ")) {}
    }
}

/// Waits until the node under test has installed, and so reported, all earlier writes.
fn settle(ports: Ports) {
    assert_eq!(ports.near().ask("exists settled"), "0");
}

fn tracking(ports: Ports, options: &str) -> Client {
    settle(ports);
    ports.near().tracking(options)
}

fn a_key_is_reported_once_for_each_read(ports: Ports) {
    let (mut client, mut other) = (tracking(ports, ""), ports.far());
    client.check(&[("mget a b", "_ _")]);
    other.check(&[("set a 1", "OK"), ("set a 2", "OK"), ("set unread 1", "OK"), ("set b 1", "OK")]);
    client.hears(&["invalidate a", "invalidate b"]);

    client.check(&[("get a", "2")]);
    other.check(&[("flushall", "OK")]);
    client.hears(&["invalidate _"]);
}

fn an_invalidation_follows_the_replies_of_its_pipeline(ports: Ports) {
    let mut client = tracking(ports, "");
    client.send("get a\r\nset a 1\r\nget b\r\nblpop list 0\r\nget c");
    client.hears(&["_", "OK", "_", "invalidate a"]);

    // The client is blocked, and the read behind it must not lose its invalidation.
    let mut other = ports.far();
    other.check(&[("mset c 1 b 1", "OK")]);
    client.hears(&["invalidate b"]);
    other.check(&[("rpush list x", "1")]);
    client.hears(&["list x", "1"]);
    other.check(&[("set c 2", "OK")]);
    client.hears(&["invalidate c"]);
}

fn caching_covers_one_command_or_transaction(ports: Ports) {
    let (mut opt_in, mut opt_out) = (tracking(ports, "optin"), tracking(ports, "optout"));
    opt_in.check(&[("get a", "_"), ("client caching yes", "OK")]);
    assert_eq!(opt_in.transact(&["pttl c", "get c"]), "-2 _");
    opt_in.check(&[("get b", "_")]);
    opt_out.check(&[("client caching no", "OK"), ("get a", "_"), ("get c", "_")]);

    ports.far().check(&[("mset a 1 b 1 c 1", "OK")]);
    opt_in.hears(&["invalidate c"]);
    opt_out.hears(&["invalidate c"]);
}

fn a_broadcast_is_redirected_without_own_writes(ports: Ports) {
    settle(ports);
    let (mut listener, mut client) = (ports.near(), ports.near());
    let id = listener.ask("client id");
    listener.ask("subscribe __redis__:invalidate");
    client.check(&[
        (&format!("client tracking on bcast prefix p: noloop redirect {id}"), "OK"),
        ("client trackinginfo", &format!("flags on bcast noloop redirect {id} prefixes p:")),
        ("set p:own 1", "OK"),
    ]);
    ports.far().check(&[("mset p:a 1 q:a 1", "OK")]);
    listener.receives(&["message __redis__:invalidate p:a"]);

    client.check(&[("set p:brief 1 px 50", "OK")]);
    listener.receives(&["message __redis__:invalidate p:brief"]);
}

fn a_broadcast_omits_keys_that_the_user_may_not_read(ports: Ports) {
    let mut client = ports.near();
    client.check(&[("acl setuser some on nopass ~mine:* +@all", "OK"), ("auth some x", "OK")]);
    settle(ports);
    let mut client = client.tracking("bcast");
    ports.far().check(&[("set secret 1", "OK"), ("set mine:a 1", "OK")]);
    client.hears(&["invalidate mine:a"]);
}

fn the_undeclared_keys_that_a_script_reads_are_tracked(ports: Ports) {
    if cfg!(feature = "lua") {
        let mut client = tracking(ports, "");
        client.check(&[(r#"eval "return redis.call('mget', KEYS[1], 'b')" 1 a"#, "_ _")]);
        ports.far().check(&[("set a 1", "OK"), ("set b 1", "OK")]);
        client.hears(&["invalidate a", "invalidate b"]);
    }
}

fn a_field_that_expires_invalidates_its_hash(ports: Ports) {
    let mut other = ports.far();
    other.check(&[("hset h stays 1 goes 2", "2")]);
    let (mut listener, mut client) = (ports.near(), tracking(ports, "noloop"));
    listener.check(&[("config set notify-keyspace-events Eh", "OK")]);
    listener.ask("subscribe __keyevent@0__:hexpired");

    // `NOLOOP` hides the command, but not the expiry that follows it.
    client.check(&[("hlen h", "2"), ("hpexpire h 50 fields 1 goes", "1")]);
    client.hears(&["invalidate h"]);
    listener.receives(&["message __keyevent@0__:hexpired h"]);
    other.check(&[("hkeys h", "stays")]);
}

#[test]
fn tracking_works_on_one_node_and_on_a_follower() {
    everywhere(&[
        a_key_is_reported_once_for_each_read,
        an_invalidation_follows_the_replies_of_its_pipeline,
        caching_covers_one_command_or_transaction,
        a_broadcast_is_redirected_without_own_writes,
        a_broadcast_omits_keys_that_the_user_may_not_read,
        the_undeclared_keys_that_a_script_reads_are_tracked,
        a_field_that_expires_invalidates_its_hash,
    ]);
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
    let mut words = std::iter::repeat_with(|| client.take());
    let end = words.find(|word| word.as_ref().map_or(true, |word| word == "b" || word == "_"));
    if let Some(Err(error)) = end {
        assert!(matches!(error.kind(), UnexpectedEof | ConnectionReset), "{error}");
    }
}

#[test]
fn a_node_that_is_cut_off_from_its_cluster_invalidates_everything() {
    let mut cluster = Cluster::start(3);
    let near = (cluster.leader() + 1) % 3;
    let mut client = cluster.client(near).tracking("");
    (0..3).filter(|node| *node != near).for_each(|node| cluster.kill(node));
    client.await_invalidation("_");
}
