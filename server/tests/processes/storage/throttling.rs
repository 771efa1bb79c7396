//! Tests of the replies and delays that clients get while the store throttles its writers.

use crate::common::client::{encode, field};
use crate::common::in_process::{connect, with_server};

const WRITE_TIMEOUT_MS: u64 = 2000;

/// A short request whose pause lasts for minutes at 4 KiB/s.
const HEAVY_SCRIPT: &str = "eval \"redis.call('set',KEYS[1],string.rep('v',2000000))\" 1 large";

/// The script is short, so only what it writes can make it wait.
#[test]
#[ignore = "slow"]
fn a_heavy_writer_waits_beyond_the_write_timeout_while_a_light_one_goes_on() {
    with_server(&[("write-timeout-ms", &WRITE_TIMEOUT_MS.to_string())], |node| {
        let [mut heavy, mut light] = [(); 2].map(|()| connect(node));
        let store = node.server().main_store().unwrap();
        store.engine().limit_write_rate(Some(4 << 10));

        heavy.send(HEAVY_SCRIPT);
        heavy.send("set later 1");
        light.await_answer("strlen large", "2000000");
        light.await_answer("set small 1", "OK");

        light.await_reply("info storage", |info| {
            field(info, "throttled_ms_replica") > WRITE_TIMEOUT_MS
        });
        assert!(light.ask("info storage").contains("throttle_cause=replica,throttle_rate=4096,"));

        store.engine().limit_write_rate(None);
        heavy.receives(&["(nil)", "OK"]);
        assert_eq!(light.info("unknown_outcomes"), 0);
    });
}

#[test]
#[ignore = "slow"]
fn the_later_writes_of_a_client_that_leaves_during_its_pause_are_dropped() {
    with_server(&[("write-timeout-ms", &WRITE_TIMEOUT_MS.to_string())], |node| {
        let [mut heavy, mut other] = [(); 2].map(|()| connect(node));
        let store = node.server().main_store().unwrap();
        store.engine().limit_write_rate(Some(4 << 10));

        heavy.send(HEAVY_SCRIPT);
        other.await_answer("strlen large", "2000000");
        heavy.send("set later stale");
        drop(heavy);
        other.await_reply("info clients", |info| field(info, "connected_clients") == 1);

        store.engine().limit_write_rate(None);
        assert_eq!(other.ask("exists later"), "0");
    });
}

#[test]
fn a_command_that_blocks_behind_a_heavy_write_does_not_wait_for_its_pause() {
    with_server(&[], |node| {
        let [mut heavy, mut other] = [(); 2].map(|()| connect(node));
        let store = node.server().main_store().unwrap();
        store.engine().limit_write_rate(Some(1));

        heavy.send(&format!("set key {}\r\nblpop list 0", "v".repeat(1000)));
        other.await_reply("info clients", |info| field(info, "blocked_clients") == 1);
        other.send("rpush list job");
        heavy.receives(&["OK", "list job"]);

        store.engine().limit_write_rate(None);
        other.receives(&["1"]);
    });
}

#[test]
fn large_writes_keep_their_turn_while_they_pause() {
    with_server(&[], |node| {
        let [mut light, mut third] = [(); 2].map(|()| connect(node));
        let mut heavy = [(); 2].map(|()| connect(node));
        let store = node.server().main_store().unwrap();
        store.engine().limit_write_rate(Some(4 << 10));

        // These two take all turns.
        for (client, key) in heavy.iter_mut().zip(["first", "second"]) {
            client.send_raw(encode(&format!("set {key} {}", "v".repeat(4 << 20))));
            light.await_answer(&format!("exists {key}"), "1");
        }

        third.send_raw(encode(&format!("set third {}", "v".repeat(64 << 10))));
        light.await_answer("set small 1", "OK");
        assert_eq!(light.ask("exists third"), "0");

        store.engine().limit_write_rate(None);
        third.receives(&["OK"]);
    });
}
