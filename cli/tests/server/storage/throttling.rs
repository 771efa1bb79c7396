//! What clients see while the store throttles its writers.

use crate::common::client::field;
use crate::common::in_process::{connect, with_server};

const WRITE_TIMEOUT_MS: u64 = 2000;

/// The script is short, so only what it writes can make it wait.
#[test]
fn a_heavy_writer_waits_beyond_the_write_timeout_while_a_light_one_goes_on() {
    with_server(&[("write-timeout-ms", &WRITE_TIMEOUT_MS.to_string())], |node| {
        let [mut heavy, mut light] = [(); 2].map(|()| connect(node));
        let store = node.server().main_store().unwrap();
        store.db().limit_write_rate(Some(4 << 10));

        heavy.send("eval \"redis.call('set',KEYS[1],string.rep('v',2000000))\" 1 large");
        heavy.send("set later 1");
        light.await_answer("strlen large", "2000000");
        light.await_answer("set small 1", "OK");

        light.await_reply("info storage", |info| {
            field(info, "throttled_ms_replica") > WRITE_TIMEOUT_MS
        });
        assert!(light.ask("info storage").contains("throttle_cause=replica,throttle_rate=4096,"));

        store.db().limit_write_rate(None);
        heavy.receives(&["(nil)", "OK"]);
        assert_eq!(light.info("unknown_outcomes"), 0);
    });
}
