//! What is typed on a node, and how long it holds.

use std::time::Duration;

use super::harness::Process;
use super::roles::{both_keys, follow};

/// `DISCARD` was typed on an empty backup, which had nothing to discard: the leave was still there when the primary
/// had lost its disk.
#[test]
fn the_leave_to_discard_ends_when_nothing_has_to_be() {
    let mut primary = Process::start(&[]);
    let backup = Process::start(&[]);
    primary.ask("set first one");
    primary.ask("set second two");
    assert_eq!(backup.ask(&format!("replicaof {} discard", primary.address())), "OK");
    backup.await_answer("get second", "two");
    primary.kill();
    primary.wipe();
    primary.restart();
    backup.await_answer("info replication", "master_link_refused:1");
    both_keys(&backup);
}

/// The leave was kept for a primary that was away, and held when that came back without its disk: all data was gone.
#[test]
fn nothing_is_discarded_for_who_was_away_when_that_was_typed() {
    let mut primary = Process::start(&[]);
    let backup = Process::start(&[]);
    backup.ask("set first one");
    backup.ask("set second two");
    primary.kill();
    // The second time it was taken for an order that had been obeyed.
    for _ in 0..2 {
        let told = backup.ask(&format!("replicaof {} discard", primary.address()));
        assert!(told.starts_with("OK This node follows as soon as it can; DISCARD does"), "{told}");
    }
    primary.wipe();
    primary.restart();
    backup.await_answer("info replication", "master_link_refused:1");
    both_keys(&backup);
}

/// The gate stayed shut: nobody was left to open it.
#[test]
fn who_is_killed_while_he_hands_over_leaves_a_primary() {
    let primary = Process::start(&[]);
    assert_eq!(primary.ask("set first one"), "OK");
    // A backup that never has anything.
    let mut backup = primary.client();
    assert_eq!(backup.ask("follow from 1 1 1 1 0"), "FEED");
    let mut operator = primary.client();
    let id = operator.ask("client id");
    operator.send("failover to 127.0.0.1 1 timeout 3600000");
    primary.await_answer("set second two", "READONLY");
    assert_eq!(primary.ask(&format!("client kill id {id}")), "1");
    primary.await_answer("set second two", "OK");
    both_keys(&primary);
}

/// The answer was that there was none, and writes were refused until the time was over.
#[test]
fn a_failover_can_be_aborted() {
    let primary = Process::start(&[]);
    assert_eq!(primary.ask("set first one"), "OK");
    assert_eq!(primary.ask("failover abort"), "-ERR No failover in progress.");
    // A backup that never has anything.
    let mut backup = primary.client();
    assert_eq!(backup.ask("follow from 1 1 1 1 0"), "FEED");
    let mut operator = primary.client();
    operator.send("failover to 127.0.0.1 1 timeout 3600000");
    primary.await_answer("info replication", "master_failover_state:waiting-for-sync");
    assert_eq!(primary.ask("failover abort"), "OK");
    primary.await_answer("set second two", "OK");
    both_keys(&primary);
}

/// A key had expired while its primary was dead. The backup tried to delete it without end; the primary did when it
/// was back, and had an entry then that the promoted backup had not.
#[test]
fn what_has_expired_keeps_no_old_primary_from_following() {
    let mut primary = Process::start(&[]);
    let backup = Process::start(&[]);
    assert_eq!(follow(&backup, &primary), "OK");
    backup.await_link();
    // Until it restarts.
    assert_eq!(primary.ask("config set active-expire no"), "OK");
    let mut client = primary.client();
    assert_eq!(client.ask("set keep 1"), "OK");
    assert_eq!(client.ask("set gone 1 px 1"), "OK");
    assert_eq!(client.ask("wait 1 60000"), "1");
    primary.kill();
    // Time for housekeeping, here and below.
    std::thread::sleep(Duration::from_millis(300));
    let stats = backup.ask("info stats");
    assert!(stats.contains("expired_keys:0\r"), "{stats}");
    assert_eq!(backup.ask("replicaof no one"), "OK");
    primary.restart();
    std::thread::sleep(Duration::from_millis(300));
    assert_eq!(follow(&primary, &backup), "OK");
    // The first write of a client begins it.
    assert_eq!(backup.ask("set other 1"), "OK");
    for node in [&backup, &primary] {
        node.await_answer("mget keep gone other", "1 (nil) 1");
        node.await_answer("dbsize", "2");
    }
}
