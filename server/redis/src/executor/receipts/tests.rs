use strandline_engine::{Entry, Index};
use strandline_replication::group::{Application, Executor, ReplyBuffer, Work};

use super::*;
use crate::clients::Ticket;
use crate::executor::expiry::{ActiveExpiry, Backlog, OPCODE_EXPIRE_RECEIPTS};
use crate::executor::{Host, Stop};
use crate::tests::fixture::{Fixture, check, copies, flatten, request};

const HOUR_MS: u64 = 3_600_000;

fn send(fixture: &mut Fixture, request: &[u8]) -> String {
    flatten(&fixture.submit(&[request.to_vec()]))
}

fn block(fixture: &mut Fixture, request: &[u8], ticket: u64) -> Ticket {
    let mut request = request.to_vec();
    crate::request::set_ticket(&mut request, ticket);
    let ticket = fixture.shared.waiters.register(ticket);
    assert_eq!(Stop::take(&mut fixture.submit(&[request])), Some(Stop::Blocked));
    ticket
}

fn delivered(ticket: &Ticket) -> Option<String> {
    ticket.take_delivery().map(|delivery| flatten(&delivery.reply))
}

/// Lets a minute pass, and gives every queued receipt its turn. Returns whether that has written.
fn pass_minute(fixture: &mut Fixture) -> bool {
    let before = fixture.last_index;
    fixture.now_ms += 60_000;
    fixture.propose(OPCODE_EXPIRE_RECEIPTS, [&u64::MAX.to_le_bytes()[..]].into_iter());
    fixture.last_index != before
}

#[test]
fn a_request_runs_once_whichever_copy_comes_first() {
    let cases = [
        ("incr n", ":1", "$1 1"),
        ("multi 0 incr n, incr n", "*2 :1 :2", "$1 2"),
        ("strandline session do 1 1 incr n", ":1", "$1 1"),
    ];
    for (line, reply, value) in cases {
        for (first, second) in [(0, 1), (1, 0), (1, 1)] {
            let mut fixture = Fixture::default();
            fixture.run("strandline session open");
            let copies = copies(1, fixture.now_ms, line);

            // The second copy finds the first in a round that is not committed.
            let (replies, entries) = fixture.round(&copies[first..=first]);
            assert_eq!(flatten(&replies), reply);
            assert_eq!(fixture.round(&copies[second..=second]), (replies, Vec::new()));
            fixture.install(&entries[0]).unwrap();

            let mut successor = fixture.duplicate();
            assert_eq!(send(&mut successor, &copies[second]), reply);
            check(&mut successor, &[("get n", value), ("dbsize", ":1"), ("flushall", "+OK")]);
            assert_eq!(send(&mut successor, &copies[second]), reply);
            check(&mut successor, &[("dbsize", ":0")]);
        }
    }
}

#[test]
fn a_request_that_has_changed_nothing_does_not_run_later() {
    for (line, reply) in [("setnx k new", ":0"), ("multi 7 set k new", "*-1")] {
        for (first, second) in [(0, 1), (1, 0)] {
            let mut fixture = Fixture::default();
            let copies = copies(1, fixture.now_ms, line);
            fixture.run("set k old");
            assert_eq!(send(&mut fixture, &copies[first]), reply);

            fixture.run("del k");
            fixture.submit(&[request("watch 7 k")]);
            assert_eq!(send(&mut fixture, &copies[second]), reply);
            check(&mut fixture, &[("exists k", ":0")]);
        }
    }
}

struct Paused;

impl Host for Paused {
    fn is_paused(&self) -> bool {
        true
    }
}

#[test]
fn a_stop_or_a_refused_round_leaves_no_receipt_and_a_pause_hides_none() {
    let mut fixture = Fixture::default();
    let [first, repeated] = copies(1, fixture.now_ms, "incr n");
    fixture.round(std::slice::from_ref(&first));
    fixture.executor.restart(Some(1));
    assert_eq!(fixture.rows(REPLIES), 0);
    assert_eq!(send(&mut fixture, &first), ":1");

    let mut paused = fixture.duplicate();
    paused.shared.host.set(Box::new(Paused)).unwrap();
    assert_eq!(send(&mut paused, &repeated), ":1");
    for copy in copies(2, fixture.now_ms, "incr n") {
        assert_eq!(paused.round(&[copy]), (b"P".to_vec(), Vec::new()));
    }
}

#[test]
fn a_message_is_logged_and_published_once() {
    let mut fixture = Fixture::default();
    let [first, repeated] = copies(1, fixture.now_ms, "publish c m");
    let Fixture { map, executor, shared, now_ms: time_ms, .. } = &mut fixture;
    executor.begin(map, shared.published.counters(), 0, *time_ms).unwrap();
    let work = Work { requests: &[first], origin: None, time_ms: *time_ms, must_wait: true };
    executor.work([&*map; 2], work, ReplyBuffer { bytes: &mut Vec::new(), format: 0 }).unwrap();
    assert!(executor.take_broadcast().is_none() && executor.end_round(&mut Vec::new()));

    assert_eq!(fixture.round(&[repeated]), (b":0\r\n".to_vec(), Vec::new()));
}

#[test]
fn a_long_job_is_kept_and_a_longer_reply_is_reported() {
    let mut fixture = Fixture::default();
    for (id, len) in [(1, 2 << 20), (2, REPLY_LEN_MAX)] {
        fixture.run(&format!("rpush jobs <{len}*a> next"));
        let [first, repeated] = copies(id, fixture.now_ms, "lpop jobs");
        let reply = send(&mut fixture, &first);
        let expected = if len < REPLY_LEN_MAX { reply } else { format!("-{TOO_LONG}") };
        assert!(send(&mut fixture, &repeated) == expected);
        check(&mut fixture, &[("lpop jobs", "$4 next")]);
    }
}

#[test]
fn a_repetition_whose_receipt_may_have_expired_is_not_executed() {
    for skew_ms in [0, HOUR_MS, 2 * HOUR_MS] {
        let mut fixture = Fixture::default();
        let [first, repeated] = copies(1, fixture.now_ms - HOUR_MS + skew_ms, "incr n");
        assert_eq!(send(&mut fixture, &first), ":1");
        assert!(pass_minute(&mut fixture) && !pass_minute(&mut fixture));
        assert_eq!(fixture.rows(REPLIES), 0);

        let mut fixture = fixture.duplicate();
        assert_eq!(send(&mut fixture, &repeated), format!("-{FORGOTTEN}"));

        // The wrong clock affects neither its own first attempts nor the repetitions of others.
        let [first, _] = copies(2, fixture.now_ms - 2 * HOUR_MS, "incr n");
        assert_eq!(send(&mut fixture, &first), ":2");
        let [_, repeated] = copies(3, fixture.now_ms, "incr n");
        assert_eq!(send(&mut fixture, &repeated), ":3");
    }
}

#[test]
fn active_expiry_deletes_receipts_a_minute_after_it_has_seen_them() {
    let mut fixture = Fixture::default();
    let mut expiry = ActiveExpiry::default();
    let mut kept = Vec::new();
    for id in 1..=6 {
        if id <= 3 {
            let [first, _] = copies(id, HOUR_MS, "incr n");
            send(&mut fixture, &first);
        }
        if expiry.first_old_receipt_ms(&fixture.shared, fixture.now_ms).is_some() {
            fixture.submit(&[expiry.request(Backlog::Receipts, 1, fixture.now_ms)]);
        }
        kept.push(fixture.rows(REPLIES) / 2);
        fixture.now_ms += 30_000;
    }
    assert_eq!(kept, [1, 2, 2, 1, 0, 0]);
    assert_eq!(expiry.first_old_receipt_ms(&fixture.shared, fixture.now_ms), None);
}

#[test]
fn a_first_attempt_that_is_hours_late_is_refused_by_a_bounded_number_of_rows() {
    let mut fixture = Fixture::default();
    let [first, repeated] = copies(1, fixture.now_ms, "incr n");
    assert_eq!(send(&mut fixture, &repeated), ":1");
    assert!(pass_minute(&mut fixture) && !pass_minute(&mut fixture));
    fixture.now_ms += 100 * HOUR_MS;
    assert_eq!(send(&mut fixture, &first), format!("-{FORGOTTEN}"));

    let rows = fixture.rows(REPLIES);
    fixture.executor.draft.state.databases.receipts.expired = RING_LEN;
    let [_, repeated] = copies(2, fixture.now_ms, "incr n");
    assert_eq!(send(&mut fixture, &repeated), ":2");
    pass_minute(&mut fixture);
    assert_eq!(fixture.rows(REPLIES), rows);
}

#[test]
fn a_wait_of_hours_survives_its_leader_whether_it_was_served_or_not() {
    for is_served in [false, true] {
        let mut fixture = Fixture::default();
        let [first, repeated] = copies(1, fixture.now_ms, "block 1 blpop jobs 0");
        let _ticket = block(&mut fixture, &first, 1);
        for id in 2..100 {
            let [other, _] = copies(id, fixture.now_ms, "incr n");
            send(&mut fixture, &other);
            pass_minute(&mut fixture);
        }
        assert!(!pass_minute(&mut fixture), "an idle group does not write");

        if is_served {
            fixture.run("rpush jobs a b");
        }
        let mut successor = fixture.duplicate();
        if !is_served {
            // The wait has its turn just after the failover.
            let [other, _] = copies(100, successor.now_ms, "rpush jobs a b");
            send(&mut successor, &other);
            pass_minute(&mut successor);
        }
        assert_eq!(send(&mut successor, &repeated), "*2 $4 jobs $1 a");
        check(&mut successor, &[("lrange jobs 0 -1", "*1 $1 b")]);
    }
}

#[test]
fn the_rows_of_a_wait_that_has_ended_are_deleted() {
    let mut fixture = Fixture::default();
    for (id, end) in [(1, "release 1"), (2, "rpush jobs a")] {
        let [first, _] = copies(id, fixture.now_ms, "block 1 blpop jobs 0");
        let _ticket = block(&mut fixture, &first, id);
        fixture.submit(&[request(end)]);
        for _ in 0..2 {
            pass_minute(&mut fixture);
        }
        assert_eq!(fixture.rows(REPLIES), 0);
    }
}

#[test]
fn a_repetition_replaces_the_waiter_and_a_late_first_attempt_does_not() {
    let mut fixture = Fixture::default();
    let [first, repeated] = copies(1, fixture.now_ms, "block 1 blpop jobs 0");
    let replaced = block(&mut fixture, &first, 1);
    let waiter = block(&mut fixture, &repeated, 2);
    assert_eq!(delivered(&replaced).as_deref(), Some(""));
    assert_eq!(send(&mut fixture, &first), format!("-{OVERTAKEN}"));

    fixture.run("rpush jobs a b");
    assert_eq!(delivered(&waiter).as_deref(), Some("*2 $4 jobs $1 a"));
    assert_eq!(send(&mut fixture, &first), "*2 $4 jobs $1 a");
    check(&mut fixture, &[("llen jobs", ":1")]);
}

#[test]
fn a_first_attempt_takes_nothing_after_its_repetition_has_timed_out() {
    let mut fixture = Fixture::default();
    let [first, repeated] = copies(1, fixture.now_ms, "block 1 blpop jobs 0");
    let _ticket = block(&mut fixture, &repeated, 2);
    fixture.submit(&[request("release 2"), request("rpush jobs a")]);
    for _ in 0..3 {
        assert!(send(&mut fixture, &first).starts_with("-UNKNOWN"));
        pass_minute(&mut fixture);
    }
    check(&mut fixture, &[("llen jobs", ":1")]);
}

#[test]
fn a_full_disk_takes_deletions_with_receipts_and_logs_no_refused_write() {
    let mut fixture = Fixture::default();
    fixture.run("set k old");
    fixture.executor.set_disk_full(true);
    let [set, set_again] = copies(1, fixture.now_ms, "set k new");
    let (reply, entries) = fixture.round(&[set]);
    assert!(reply.starts_with(b"-MISCONF") && entries.is_empty());

    let [delete, delete_again] = copies(2, fixture.now_ms, "del k");
    let (_, entries) = fixture.round(&[delete]);
    assert!(!fixture.machine.growth_check()(&Entry::decode(Index(0), &entries[0]).unwrap()));
    fixture.install(&entries[0]).unwrap();

    // The refused write must not run after the deletion that has followed it.
    let replies = fixture.duplicate().submit(&[set_again, delete_again]);
    assert_eq!(flatten(&replies), format!("-{FORGOTTEN} :1"));
}
