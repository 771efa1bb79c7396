//! Tests of transactions, watches and blocked clients, and of the order of rounds.

use strandline_replication::group::Machine;

use super::*;
use crate::commands::Command;
use crate::session::Ticket;
use crate::tests::fixture::{
    Fixture, check, command_request, flatten, request, transaction_request,
};

/// Returns whether a watch on `key` survives `lines` and 100 ms.
fn survives(key: &str, lines: &[&str]) -> bool {
    let mut fixture = Fixture::new();
    let setup = ["set k v", "rpush list a", "set soon v px 50", "set stale v px 1"];
    let fields = ["hset hash a 1 b 1", "hset brief a 1 b 1", "hpexpire brief 50 fields 1 a"];
    setup.iter().chain(&fields).for_each(|line| drop(fixture.run(line)));
    fixture.now_ms += 10;
    fixture.submit(&[request(OPCODE_WATCH, 7, [&[1], key.as_bytes()])]);
    lines.iter().for_each(|line| drop(fixture.run(line)));
    fixture.now_ms += 100;

    let reply = flatten(&fixture.submit(&[transaction_request(7, &["incr applied"])]));
    assert_eq!(fixture.run("exists applied") == ":1\r\n", reply == "*1 :1", "{reply}");
    reply != "*-1"
}

#[test]
fn a_watch_fails_exactly_when_its_key_has_changed() {
    let cases: &[(&str, &[&str], bool)] = &[
        ("k", &["set other v", "del list", "setnx k w", "lpush k x", "swapdb 1 2"], true),
        ("k", &["set k v"], false),
        ("k", &["del k"], false),
        ("k", &["expire k 100"], false),
        ("k", &["rename list k"], false),
        ("k", &["move k 1"], false),
        ("k", &["flushdb"], false),
        ("k", &["swapdb 0 1", "swapdb 0 1"], false),
        ("list", &["lset list 0 b"], false),
        ("absent", &["del k", "del absent", "flushdb"], true),
        ("absent", &["set absent v", "del absent"], false),
        ("soon", &[], false),
        ("hash", &["hpersist hash fields 1 a", "hexpire hash 9 xx fields 1 a"], true),
        ("hash", &["hexpire hash 9 fields 1 a"], false),
        ("brief", &[], false),
        ("stale", &["flushdb"], true),
    ];
    for (key, lines, expected) in cases {
        assert_eq!(survives(key, lines), *expected, "{key} after {lines:?}");
    }
}

#[test]
fn a_watch_does_not_outlive_its_executor_or_its_transaction() {
    let mut fixture = Fixture::new();
    let [watch, extend] = [1, 0].map(|is_first| request(OPCODE_WATCH, 7, [&[is_first], b"k"]));
    let exec = transaction_request(7, &["ping"]);
    let replies = fixture.submit(&[watch.clone(), exec.clone(), exec.clone(), watch]);
    assert_eq!(flatten(&replies), "+OK *1 +PONG *-1 +OK");
    fixture.executor.restart(None);
    assert_eq!(flatten(&fixture.submit(&[extend, exec])), "+OK *-1");
}

#[test]
fn a_failed_command_does_not_affect_the_others() {
    let lines = ["set k v", "incr k", "get k", "ping", "echo hi", "time", "blpop list 0", "role"];
    let reply = flatten(&Fixture::new().submit(&[transaction_request(0, &lines)]));
    let expected = "*8 +OK -ERR value is not an integer or out of range $1 v +PONG $2 hi \
                    *2 $10 1700000000 $1 0 *-1 -ERR 'role' cannot be executed as part of a write";
    assert_eq!(reply, expected);
}

#[test]
fn a_pipeline_is_one_entry_and_requests_that_change_nothing_are_none() {
    let mut fixture = Fixture::new();
    let pipeline =
        |lines: &[&str]| lines.iter().map(|line| command_request(0, line)).collect::<Vec<_>>();
    let replies =
        fixture.submit(&pipeline(&["set k 1", "get k", "incr k", "rpush l a", "blpop l 0"]));
    assert_eq!(flatten(&replies), "+OK $1 1 :2 :1 *2 $1 l $1 a");
    assert_eq!(fixture.last_index, 1);
    fixture.submit(&pipeline(&["rpop l", "setnx k 3", "lpush k x", "get k", "del absent"]));
    assert_eq!(fixture.last_index, 1);
}

#[test]
fn later_rounds_see_uncommitted_ones_and_readers_do_not() {
    let mut fixture = Fixture::new();
    let mut round = |line: &str| fixture.round(&[command_request(0, line)]);
    let first = round("incr n");
    let second = round("incr n");
    let third = round("incr n");
    assert_eq!(flatten(&third.0), ":3");
    check(&mut fixture, &[("get n", "$-1")]);

    fixture.install(&first.1[0]).unwrap();
    let error = fixture.install(&third.1[0]).unwrap_err();
    assert!(error.to_string().contains("round 3 at index 2 does not follow round 1"), "{error}");
    assert_eq!(flatten(&fixture.round(&[command_request(0, "get n")]).0), "$1 3");

    // The second round was refused, so the executor continues from the first.
    drop(second);
    fixture.executor.restart(Some(2));
    check(&mut fixture, &[("incr n", ":2"), ("dbsize", ":1")]);
}

#[test]
fn a_key_that_was_seen_as_expired_does_not_return_with_the_clock() {
    for line in ["get k", "lpop k", "set k w xx"] {
        let mut fixture = Fixture::new();
        fixture.run("set k v px 10");
        fixture.now_ms += 20;
        assert_eq!(flatten(&fixture.submit(&[command_request(0, line)])), "$-1");
        fixture.now_ms -= 20;
        check(&mut fixture, &[("get k", "$-1")]);
    }
}

#[test]
fn a_large_result_appears_with_its_last_entry_or_is_reclaimed() {
    for is_interrupted in [false, true] {
        let mut fixture = Fixture::new();
        for number in 0..60 {
            fixture.call(&[b"rpush".to_vec(), b"source".to_vec(), vec![number; 1 << 20]]);
        }
        let rows = fixture.rows(ELEMENTS);
        let (reply, mut entries) = fixture.round(&[command_request(0, "copy source copy")]);
        assert!(reply == b":1\r\n" && entries.len() > 2);

        let last = entries.pop().unwrap();
        entries.iter().for_each(|part| fixture.install(part).unwrap());
        check(&mut fixture, &[("exists copy", ":0")]);
        if is_interrupted {
            fixture.executor.restart(None);
        } else {
            fixture.install(&last).unwrap();
        }
        fixture.propose(expiry::OPCODE_RECLAIM_ELEMENTS, [].into_iter());
        while fixture.reclaim() {}
        assert_eq!(fixture.rows(ELEMENTS), if is_interrupted { rows } else { 2 * rows });
        check(&mut fixture, &[("llen copy", if is_interrupted { ":0" } else { ":60" })]);
    }
}

/// Its only script writes a key and then panics.
struct Panicking;

impl Host for Panicking {
    fn has_script(&self, _: &[u8]) -> bool {
        false
    }

    fn eval(
        &self,
        calls: &mut Calls<'_, '_, '_>,
        _: &Command,
        _: Args<'_>,
        reply: &mut Reply<'_>,
    ) -> Result {
        calls.call(OwnedArgs::new([&b"incr"[..], b"n"]).args(), reply)?;
        panic!("a deliberate bug")
    }
}

#[test]
fn a_panic_undoes_only_its_request() {
    let mut fixture = Fixture::new();
    fixture.shared.host.set(Box::new(Panicking)).unwrap();
    let lines = ["incr n", "eval x 0", "incr n", "evalsha x 0", "incr n"];
    let mut replies = fixture.submit(&lines.map(|line| command_request(0, line)));
    assert_eq!(Stop::take(&mut replies), Some(Stop::NoScript));
    let replies = flatten(&replies);
    assert!(replies.starts_with(":1 -ERR the command hit a bug") && replies.ends_with(" :2"));
    check(&mut fixture, &[("get n", "$1 2")]);
}

/// Its only script publishes a message.
struct Publishing;

impl Host for Publishing {
    fn eval(
        &self,
        calls: &mut Calls<'_, '_, '_>,
        _: &Command,
        _: Args<'_>,
        reply: &mut Reply<'_>,
    ) -> Result {
        calls.call(OwnedArgs::new([&b"publish"[..], b"c", b"m"]).args(), reply)?;
        Ok(())
    }
}

/// A follower used to repeat such a request after a failover, because its log did not show it.
#[test]
fn the_messages_of_a_forwarded_script_or_transaction_are_logged() {
    let publish = command_request(0, "publish c m");
    let cases = [
        (vec![publish.clone()], false),
        (vec![transaction_request(0, &["publish c m"])], true),
        (vec![command_request(0, "eval x 0"), publish], true),
    ];
    for (requests, is_logged_if_forwarded) in &cases {
        for origin in [None, Some(NodeId(2))] {
            let Fixture { map, mut executor, shared, now_ms: time_ms, .. } = Fixture::new();
            shared.host.set(Box::new(Publishing)).unwrap();
            executor.begin(&map, shared.published.counters(), 1, time_ms).unwrap();
            let work = Work { requests, origin, time_ms, must_wait: true };
            executor
                .work([&map, &map], work, ReplyBuffer { bytes: &mut vec![], format: 0 })
                .unwrap();

            let is_logged = *is_logged_if_forwarded && origin.is_some();
            assert_eq!(executor.take_broadcast().is_none(), is_logged);
            assert_eq!(executor.end_round(&mut Vec::new()), is_logged);
        }
    }
}

/// Each of its scripts takes 20 ms.
#[derive(Default)]
struct Slow(std::sync::atomic::AtomicU64);

impl Host for Slow {
    fn elapsed(&self) -> Duration {
        Duration::from_millis(self.0.load(Ordering::Relaxed))
    }

    fn eval(
        &self,
        _: &mut Calls<'_, '_, '_>,
        _: &Command,
        _: Args<'_>,
        reply: &mut Reply<'_>,
    ) -> Result {
        self.0.fetch_add(20, Ordering::Relaxed);
        reply.ok();
        Ok(())
    }
}

#[test]
fn a_pipeline_of_slow_scripts_lets_other_clients_take_turns() {
    let mut fixture = Fixture::new();
    fixture.shared.host.set(Box::new(Slow::default())).unwrap();
    let mut script = Vec::new();
    let envelope = Envelope { is_brief: false, ..Envelope::internal(OPCODE_COMMAND) };
    let words = ["", "eval", "x", "0"].map(str::as_bytes).into_iter();
    crate::request::encode(&mut script, &EntryHeader::of_kind(EntryKind::COMMAND), envelope, words);

    assert_eq!(flatten(&fixture.round(&vec![script; 10]).0), "+OK +OK +OK");
}

fn block(fixture: &mut Fixture, id: u64, line: &str) -> Ticket {
    let ticket = fixture.shared.waiters.register(id);
    let mut replies = fixture.submit(&[command_request(id, line)]);
    assert_eq!((Stop::take(&mut replies), &replies[..]), (Some(Stop::Blocked), &[][..]), "{line}");
    ticket
}

fn delivered(ticket: &Ticket) -> Option<String> {
    ticket.take_delivery().map(|delivery| flatten(&delivery.reply))
}

#[test]
fn waiters_are_served_in_order_in_the_entry_of_the_push() {
    let mut fixture = Fixture::new();
    let lines = ["blpop q 0", "bzpopmin q 0", "blmove q r left left 0", "brpop r 0", "blpop q 0"];
    let tickets: Vec<_> =
        (1..).zip(lines).map(|(id, line)| block(&mut fixture, id, line)).collect();
    assert_eq!(fixture.last_index, 0);

    let replies = fixture.submit(&["rpush q a b", "lpop q"].map(|line| command_request(0, line)));
    assert_eq!((flatten(&replies), fixture.last_index), (":2 $-1".into(), 1));
    let replies: Vec<_> =
        tickets.iter().map(|ticket| delivered(ticket).unwrap_or_default()).collect();
    assert_eq!(replies, ["*2 $1 q $1 a", "", "$1 b", "*2 $1 r $1 b", ""]);
}

#[test]
fn a_waiter_that_has_left_takes_nothing() {
    let mut fixture = Fixture::new();
    let released = block(&mut fixture, 1, "blpop q 0");
    drop(block(&mut fixture, 2, "blpop q 0"));
    fixture.origin = Some(NodeId(2));
    let remote = block(&mut fixture, 3, "blpop q 0");
    fixture.origin = None;

    let release = request(OPCODE_RELEASE, 1, []);
    assert_eq!(flatten(&fixture.submit(&[release.clone(), release])), ":1 :0");
    fixture.executor.forget(NodeId(2));
    check(&mut fixture, &[("rpush q a", ":1"), ("llen q", ":1")]);
    assert_eq!((delivered(&released), delivered(&remote)), (None, Some(String::new())));
}

#[test]
fn a_waiter_keeps_its_place_if_the_round_that_served_it_is_dropped() {
    let mut fixture = Fixture::new();
    let [first, second] = [1, 2].map(|id| block(&mut fixture, id, "blpop q 0"));
    let late = fixture.shared.waiters.register(3);
    fixture.round(&[command_request(0, "rpush q lost"), command_request(3, "blpop q 0")]);
    fixture.executor.restart(Some(3));

    check(&mut fixture, &[("rpush q a b c", ":3"), ("llen q", ":1")]);
    let replies = [&first, &second, &late].map(|ticket| delivered(ticket).unwrap_or_default());
    assert_eq!(replies, ["*2 $1 q $1 a", "*2 $1 q $1 b", ""]);
}

#[test]
fn the_waiter_of_a_failed_node_takes_nothing_after_a_dropped_round() {
    for is_served_first in [false, true] {
        let mut fixture = Fixture::new();
        fixture.origin = Some(NodeId(2));
        let remote = block(&mut fixture, 1, "blpop q 0");
        fixture.origin = None;
        if is_served_first {
            fixture.round(&[command_request(0, "rpush q lost")]);
        }
        fixture.executor.forget(NodeId(2));
        fixture.round(&[command_request(0, "ping")]);
        fixture.executor.restart(Some(2));

        check(&mut fixture, &[("rpush q a", ":1"), ("llen q", ":1")]);
        assert_eq!(delivered(&remote), Some(String::new()));
    }
}

#[test]
fn a_stream_entry_costs_the_same_however_many_consumers_wait() {
    let cost = |consumers: u64| {
        let mut fixture = Fixture::new();
        fixture.run("xgroup create s g $ mkstream");
        (1..=200).for_each(|id| drop(fixture.run(&format!("xgroup createconsumer s g c{id}"))));
        let line = |id| format!("xreadgroup group g c{id} block 0 streams s >");
        let tickets: Vec<_> =
            (1..=consumers).map(|id| block(&mut fixture, id, &line(id))).collect();
        fixture.map.visited.set(0);
        fixture.run("xadd s * f v");
        assert!(tickets[0].has_delivery() && !tickets[1].has_delivery());
        let visited = fixture.map.visited.get();

        fixture.run("del s");
        assert!(delivered(&tickets[1]).unwrap().starts_with("-NOGROUP"));
        visited
    };
    assert_eq!(cost(2), cost(200));
}

#[test]
fn a_command_from_an_older_log_is_refused_by_its_version() {
    let mut fixture = Fixture::new();
    let old = [&EntryHeader::of_kind(EntryKind::COMMAND).encode()[..], &[1, 0, 4, 0]].concat();
    assert!(fixture.install(&old).unwrap_err().to_string().contains("format version 4"));
    let state = fixture.machine.state();
    assert!((0..state.len()).all(|len| fixture.machine.restore(&state[..len]).is_err()));
}

#[test]
fn a_full_disk_refuses_only_the_requests_that_add_data() {
    let mut fixture = Fixture::new();
    ["set a 1", "rpush list x y"].iter().for_each(|line| drop(fixture.run(line)));
    fixture.executor.set_disk_full(true);
    let refused = format!("-{}", crate::error::DISK_FULL);
    for line in
        ["lmove list b left right", "xgroup create s g 0", "strandline session do 1 1 incr a"]
    {
        assert_eq!(fixture.run(line).trim_end(), refused);
    }

    let requests = [&["lpop list", "set b 1"][..], &["del a", "lpop list"]];
    let (replies, entries) = fixture.round(&requests.map(|lines| transaction_request(0, lines)));
    assert_eq!(flatten(&replies), format!("{refused} *2 :1 $1 x"));
    let check = fixture.machine.growth_check();
    let grows = |entry: &[u8]| check(&Entry::decode(Index(0), entry).unwrap());
    assert!(!grows(&entries[0]));

    fixture.executor.set_disk_full(false);
    assert!(grows(&fixture.round(&[transaction_request(0, &["set b 1"])]).1[0]));
}

#[test]
fn a_key_that_a_listing_has_hidden_stays_absent_when_the_clock_is_set_back() {
    for line in ["keys *", "scan 0", "randomkey"] {
        let mut fixture = Fixture::new();
        fixture.run("set k v px 50");
        fixture.now_ms += 100;
        fixture.submit(&[command_request(0, line)]);
        fixture.now_ms -= 100;
        assert_eq!(fixture.run("exists k"), ":0\r\n", "{line}");
    }
}
