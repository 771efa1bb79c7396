//! Tests of transactions, pub/sub and the lines of blocked clients.

use std::task::{Context, Waker};

use strandline_engine::Index;
use strandline_replication::group::Machine;

use super::*;
use crate::commands::table;
use crate::encoding::head::Kind;
use crate::resp::{Protocol, Reply};
use crate::tests::fixture::{Fixture, check, with_args};

fn flatten(reply: &[u8]) -> String {
    String::from_utf8_lossy(reply).trim_end().replace("\r\n", " ")
}

/// Adds commands for database 0 to a transaction and applies it.
fn commit(fixture: &mut Fixture, mut transaction: Transaction, lines: &[&str]) -> String {
    lines.iter().for_each(|line| with_args(line, |args| transaction.push(0, args)));
    flatten(&fixture.propose(transaction::OPCODE, transaction.arguments().into_iter()))
}

/// Returns whether a guard on `key` survives `lines`, a restore of the state and 100 ms.
fn survives(key: Option<&str>, lines: &[&str]) -> bool {
    let mut fixture = Fixture::new();
    let setup = ["set k v", "rpush list a", "set soon v px 50", "set stale v px 1"];
    setup.iter().for_each(|line| drop(fixture.run(line)));
    fixture.now_ms += 10;
    let (index, time_ms) = (Index(setup.len() as u64), fixture.now_ms);
    let mut transaction = Transaction::default();
    transaction.guard(Guard { index, time_ms, database: 0, key: key.map(str::as_bytes) });
    lines.iter().for_each(|line| drop(fixture.run(line)));
    fixture.now_ms += 100;
    let state = fixture.machine.state();
    fixture.machine = crate::state::machine::RedisMachine::new(fixture.shared.clone());
    fixture.machine.restore(&state).unwrap();
    let reply = commit(&mut fixture, transaction, &["incr applied"]);
    assert_eq!(fixture.run("exists applied") == ":1\r\n", reply == "*1 :1", "{reply}");
    reply != "*-1"
}

#[test]
fn a_guard_fails_exactly_when_its_key_has_changed() {
    let cases: &[(Option<&str>, &[&str], bool)] = &[
        (Some("k"), &["set other v", "del list", "setnx k w", "lpush k x", "swapdb 1 2"], true),
        (Some("k"), &["set k v"], false),
        (Some("k"), &["del k"], false),
        (Some("k"), &["expire k 100"], false),
        (Some("k"), &["rename list k"], false),
        (Some("k"), &["move k 1"], false),
        (Some("k"), &["flushdb"], false),
        (Some("k"), &["swapdb 0 1", "swapdb 0 1"], false),
        (Some("list"), &["lset list 0 b"], false),
        (Some("absent"), &["del k", "del absent"], true),
        (Some("absent"), &["set absent v", "del absent"], false),
        (Some("soon"), &[], false),
        (Some("stale"), &[], true),
        (None, &["del absent", "copy k k db 1"], true),
        (None, &["set other v"], false),
        (None, &["del k"], false),
    ];
    for (key, lines, expected) in cases {
        assert_eq!(survives(*key, lines), *expected, "{key:?} after {lines:?}");
    }
}

#[test]
fn a_failed_command_does_not_affect_the_others() {
    let lines = ["set k v", "incr k", "get k", "ping", "echo hi", "time", "blpop list 0", "info"];
    let reply = commit(&mut Fixture::new(), Transaction::default(), &lines);
    let expected = "*8 +OK -ERR value is not an integer or out of range $1 v +PONG $2 hi \
                    *2 $10 1700000000 $1 0 *-1 -ERR 'info' cannot be executed as part of a write";
    assert_eq!(reply, expected);
}

#[test]
fn an_exceeded_budget_rolls_back_writes_and_messages() {
    let mut fixture = Fixture::new();
    let mut subscriber = Subscriber::new(fixture.shared.broker.clone(), 1);
    subscriber.subscribe(Topic::Channel, b"c");
    let lines =
        ["set k v", "publish c m", "setrange a 30000000 x", "bitop not b a", "bitop not c a"];
    let reply = commit(&mut fixture, Transaction::default(), &lines);
    assert!(reply.starts_with("-ERR the command is over the limit"), "{reply}");
    check(&mut fixture, &[("dbsize", ":0"), ("get k", "$-1")]);
    assert_eq!(received(&mut subscriber), "");
}

#[test]
fn a_fixed_clock_replaces_the_time_and_seed_of_the_entry() {
    let run = |entries_before: u64| {
        let mut fixture = Fixture::new();
        (0..entries_before).for_each(|_| drop(fixture.run("del k")));
        fixture.now_ms += entries_before;
        let mut transaction = Transaction::default();
        transaction.set_clock(5000, 7);
        let lines = ["sadd s a b c d e f g h", "spop s 4", "pexpire s 1", "pexpiretime s"];
        commit(&mut fixture, transaction, &lines)
    };
    assert_eq!(run(0), run(3));
    assert!(run(0).ends_with(":5001"));
}

fn received(subscriber: &mut Subscriber) -> String {
    let mut bytes = Vec::new();
    subscriber.take(&mut Reply::new(&mut bytes, Protocol::Resp2), usize::MAX);
    let text = flatten(&bytes);
    let words: Vec<_> = text.split(' ').filter(|word| !word.starts_with(['*', '$'])).collect();
    words.join(" ")
}

#[test]
fn messages_and_notifications_arrive_in_the_order_of_their_commands() {
    let mut fixture = Fixture::new();
    let broker = fixture.shared.broker.clone();
    broker.set_flags(NotifyFlags::parse("K$").unwrap());
    let mut subscriber = Subscriber::new(broker.clone(), 1);
    subscriber.subscribe(Topic::Channel, b"c");
    subscriber.subscribe(Topic::Channel, b"__keyspace@0__:k");
    let lines = ["publish c 1", "set k v", "spublish c 2", "publish c 3", "del k", "append k v"];
    assert_eq!(commit(&mut fixture, Transaction::default(), &lines), "*6 :1 +OK :0 :1 :1 :1");
    let expected = "message c 1 message __keyspace@0__:k set message c 3 \
                    message __keyspace@0__:k append";
    assert_eq!(received(&mut subscriber), expected);
    drop(subscriber);
    assert_eq!(broker.name_count(Topic::Channel), 0);
}

#[test]
fn notification_flags_have_a_normal_form() {
    for (text, expected) in [("", ""), ("KA", "AK"), ("EKg", "gKE"), ("g$lshzxetdnE", "AnE")] {
        assert_eq!(NotifyFlags::parse(text).unwrap().to_string(), expected);
    }
    assert!(NotifyFlags::parse("Km").is_none());
}

#[test]
fn waiters_take_turns_in_the_order_of_their_arrival() {
    let mut fixture = Fixture::new();
    let waiters = fixture.shared.waiters.clone();
    let [first, second, third] =
        [(); 3].map(|()| waiters.register(0, Kind::List, vec![b"k".into()]));
    let is_woken =
        |ticket: &Ticket| ticket.poll_woken(&Context::from_waker(Waker::noop())).is_ready();
    fixture.run("rpush k a b");
    assert_eq!([&first, &second, &third].map(is_woken), [true, false, false]);
    assert_eq!((first.turn(b"k"), second.turn(b"k")), (Some(0), None));
    first.claim().unwrap();
    assert!(!first.waiter().interrupt(Interrupt::Error));
    first.begin_pop();
    assert_eq!((is_woken(&second), second.turn(b"k")), (true, Some(1)));
    drop(second);
    assert!(is_woken(&third));
    let state = fixture.machine.state();
    fixture.machine.restore(&state).unwrap();
    fixture.machine.published(Index(1));
    assert!(is_woken(&third), "a snapshot may contain new elements");
}

#[test]
fn blocking_requests_name_their_keys_and_timeout() {
    let cases = [
        ("blpop a b 1.5", Some((1..3, 1500))),
        ("blmove a b left left 0.0001", Some((1..2, 1))),
        ("bzmpop 0 2 a b min", Some((3..5, 0))),
        ("blpop a -1", None),
        ("lpop a", None),
    ];
    for (line, expected) in cases {
        let request =
            with_args(line, |args| BlockingRequest::parse(table::find(args.at(0)).unwrap(), args));
        assert_eq!(request.map(|request| (request.keys, request.timeout_ms)), expected, "{line}");
    }
}
