//! The scope of `REPLICAOF ... DISCARD` and the cancellation of `FAILOVER`.

use std::time::Duration;

use super::roles::{both_keys, follow};
use crate::common::node::{Node, primary_and_replica};

/// `DISCARD` on an empty replica must not stay in effect and erase data after the primary later
/// loses its disk.
#[test]
fn discard_expires_once_the_replica_has_synced() {
    let [mut primary, replica] = [""; 2].map(Node::standalone);
    primary.ask("set first one");
    primary.ask("set second two");
    assert_eq!(replica.ask(&format!("replicaof {} discard", primary.address())), "OK");
    replica.await_word("get second", "two");
    primary.wipe();
    replica.await_word("info replication", "master_link_refused:1");
    both_keys(&replica);
}

/// `DISCARD` must not apply to a primary that was unreachable, because it may come back empty.
#[test]
fn discard_does_not_apply_to_an_unreachable_primary() {
    let [mut primary, replica] = [""; 2].map(Node::standalone);
    replica.ask("set first one");
    replica.ask("set second two");
    primary.kill();
    // Repeating the command must give the same warning.
    for _ in 0..2 {
        let reply = replica.ask(&format!("replicaof {} discard", primary.address()));
        assert!(
            reply.starts_with("OK This node follows as soon as it can; DISCARD does"),
            "{reply}"
        );
    }
    primary.wipe();
    replica.await_word("info replication", "master_link_refused:1");
    both_keys(&replica);
}

/// Killing the client that runs `FAILOVER` must not leave writes blocked.
#[test]
fn killing_the_failover_client_unblocks_writes() {
    let primary = Node::standalone("");
    assert_eq!(primary.ask("set first one"), "OK");
    // A fake replica that never catches up.
    let mut replica = primary.client();
    assert_eq!(replica.ask("follow from 4 1 1 1 0"), "STREAM");
    let mut operator = primary.client();
    let id = operator.ask("client id");
    operator.send("failover to 127.0.0.1 1 timeout 3600000");
    primary.await_word("set second two", "READONLY");
    assert_eq!(primary.ask(&format!("client kill id {id}")), "1");
    primary.await_word("set second two", "OK");
    both_keys(&primary);
}

/// `FAILOVER ABORT` must unblock writes before the timeout.
#[test]
fn a_failover_can_be_aborted() {
    let primary = Node::standalone("");
    assert_eq!(primary.ask("set first one"), "OK");
    assert_eq!(primary.ask("failover abort"), "-ERR No failover in progress.");
    // A fake replica that never catches up.
    let mut replica = primary.client();
    assert_eq!(replica.ask("follow from 4 1 1 1 0"), "STREAM");
    let mut operator = primary.client();
    operator.send("failover to 127.0.0.1 1 timeout 3600000");
    primary.await_word("info replication", "master_failover_state:waiting-for-sync");
    assert_eq!(primary.ask("failover abort"), "OK");
    primary.await_word("set second two", "OK");
    both_keys(&primary);
}

/// A key expires while the primary is down. The old primary must not log its deletion when it
/// returns, or the histories would diverge. The new one deletes it although nobody writes.
#[test]
fn an_expired_key_does_not_make_the_old_primary_diverge() {
    let (mut primary, replica) = primary_and_replica();
    // This setting lasts until the restart.
    assert_eq!(primary.ask("config set active-expire no"), "OK");
    let mut client = primary.client();
    assert_eq!(client.ask("set keep 1"), "OK");
    assert_eq!(client.ask("set gone 1 px 1"), "OK");
    assert_eq!(client.ask("wait 1 60000"), "1");
    primary.kill();
    // This sleep and the next give active expiry time to run.
    std::thread::sleep(Duration::from_millis(300));
    let stats = replica.ask("info stats");
    assert!(stats.contains("expired_keys:0\r"), "{stats}");
    assert_eq!(replica.ask("replicaof no one"), "OK");
    replica.await_word("info stats", "expired_keys:1\r");
    primary.restart();
    std::thread::sleep(Duration::from_millis(300));
    assert_eq!(follow(&primary, &replica), "OK");
    assert_eq!(replica.ask("set other 1"), "OK");
    for node in [&replica, &primary] {
        node.await_word("mget keep gone other", "1 (nil) 1");
        node.await_word("dbsize", "2");
    }
}

#[test]
fn a_restarted_primary_deletes_expired_keys_although_nobody_writes() {
    for has_replica in [false, true] {
        let mut primary = Node::standalone("");
        let replica = has_replica.then(|| Node::standalone(""));
        if let Some(replica) = &replica {
            replica.follow(&primary);
        }

        // This setting lasts until the restart.
        assert_eq!(primary.ask("config set active-expire no"), "OK");
        assert_eq!(primary.ask("set gone 1 px 1"), "OK");
        primary.restart();
        primary.await_word("info stats", "expired_keys:1\r");
    }
}
