//! Tests of rounds and of the host. Those of transactions, watches and blocked clients are in
//! `tests/scripts/executor.txt`.

use std::sync::atomic::AtomicU64;

use strandline_replication::group::Application;

use super::*;
use crate::clients::Ticket;
use crate::commands::Command;
use crate::state::kill_switch::{Cause, KillSwitch};
use crate::tests::fixture::{Fixture, check, flatten, request, with_args};

#[test]
fn later_rounds_see_uncommitted_ones_and_readers_do_not() {
    let mut fixture = Fixture::default();
    let mut round = |line: &str| fixture.round(&[request(line)]);
    let first = round("incr n");
    let second = round("incr n");
    let third = round("incr n");
    assert_eq!(flatten(&third.0), ":3");
    check(&mut fixture, &[("get n", "$-1")]);

    fixture.install(&first.1[0]).unwrap();
    let error = fixture.install(&third.1[0]).unwrap_err();
    assert!(error.to_string().contains("round 3 at index 2 does not follow round 1"), "{error}");
    assert_eq!(flatten(&fixture.round(&[request("get n")]).0), "$1 3");

    // The second round was refused, so the executor continues from the first.
    drop(second);
    fixture.executor.restart(Some(2));
    check(&mut fixture, &[("incr n", ":2"), ("dbsize", ":1")]);
}

#[test]
#[ignore = "slow"]
fn a_large_result_appears_with_its_last_entry_or_is_reclaimed() {
    for is_interrupted in [false, true] {
        let mut fixture = Fixture::default();
        for number in 0..60 {
            fixture.call(&[b"rpush".to_vec(), b"source".to_vec(), vec![number; 1 << 20]]);
        }
        let rows = fixture.rows(ELEMENTS);
        let (reply, mut entries) = fixture.round(&[request("copy source copy")]);
        assert!(reply == b":1\r\n" && entries.len() > 2);

        let last = entries.pop().unwrap();
        for part in &entries {
            fixture.install(part).unwrap();
        }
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

/// Has the scripts `panic`, which writes a key first, `publish`, and `slow`, which takes 20 ms.
#[derive(Default)]
struct Scripts {
    elapsed_ms: AtomicU64,
}

impl Host for Scripts {
    fn has_script(&self, _: &[u8]) -> bool {
        false
    }

    fn elapsed(&self) -> Duration {
        Duration::from_millis(self.elapsed_ms.load(Ordering::Relaxed))
    }

    fn eval(
        &self,
        calls: &mut Calls<'_, '_, '_>,
        _: &Command,
        args: Args<'_>,
        reply: &mut Reply<'_>,
    ) -> Result {
        let mut call = |line| with_args(line, |args| calls.call(args, reply));
        match args.at(1) {
            b"panic" => call("incr n").map(|()| panic!("a deliberate bug")),
            b"publish" => call("publish c m"),
            _ => {
                self.elapsed_ms.fetch_add(20, Ordering::Relaxed);
                call("ping")
            }
        }
    }
}

fn with_scripts() -> Fixture {
    let fixture = Fixture::default();
    fixture.shared.host.set(Box::<Scripts>::default()).unwrap();
    fixture
}

#[test]
fn a_full_window_stops_only_the_requests_that_publish() {
    let mut shared = Shared::default();
    shared.window = Some(crate::clients::Window::default());
    let mut fixture = Fixture::of(shared);
    check(&mut fixture, &[("publish c <3000000*x>", ":0"), ("publish c short", ":0")]);

    let transaction = request(&format!("multi 7 incr n, publish c {}", "x".repeat(2000)));
    let mut replies = fixture.submit(&[request("watch 7 k"), transaction.clone()]);
    assert_eq!(Stop::take(&mut replies), Some(Stop::Congested));
    check(&mut fixture, &[("incr n", ":1")]);

    let window = fixture.shared.window.as_ref().unwrap();
    window.confirm(window.end());
    assert_eq!(flatten(&fixture.submit(&[transaction])), "*2 :2 :0");
}

#[test]
fn a_request_that_other_users_have_allowed_is_sent_back() {
    let mut stale = Vec::new();
    let header = EntryHeader::of_kind(EntryKind::COMMAND);
    let envelope = Envelope { users: 7, ..Envelope::internal(OPCODE_COMMAND) };
    crate::request::encode(&mut stale, &header, envelope, [&b""[..], b"incr", b"n"].into_iter());

    let mut fixture = Fixture::default();
    let mut replies = fixture.submit(&[stale, request("incr n")]);
    assert_eq!(Stop::take(&mut replies), Some(Stop::OtherUsers));
    check(&mut fixture, &[("get n", "$-1")]);
}

#[test]
fn a_panic_undoes_only_its_request() {
    let mut fixture = with_scripts();
    let lines = ["incr n", "eval panic 0", "incr n", "evalsha x 0", "incr n"];
    let mut replies = fixture.submit(&lines.map(request));
    assert_eq!(Stop::take(&mut replies), Some(Stop::NoScript));
    let replies = flatten(&replies);
    assert!(replies.starts_with(":1 -ERR the command hit a bug") && replies.ends_with(" :2"));
    check(&mut fixture, &[("get n", "$1 2")]);
}

/// A follower used to repeat such a request after a failover, because its log did not show it.
#[test]
fn the_messages_of_a_forwarded_script_or_transaction_are_logged() {
    let publish = request("publish c m");
    let cases = [
        (vec![publish.clone()], false),
        (vec![request("multi 0 publish c m")], true),
        (vec![request("eval publish 0"), publish], true),
    ];
    for (requests, is_logged_if_forwarded) in &cases {
        for origin in [None, Some(NodeId(2))] {
            let Fixture { map, mut executor, shared, now_ms: time_ms, .. } = with_scripts();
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

#[test]
fn a_pipeline_of_slow_scripts_lets_other_clients_take_turns() {
    let (replies, _) = with_scripts().round(&vec![request("eval slow 0"); 10]);
    assert_eq!(flatten(&replies), "+PONG +PONG +PONG");
}

fn block(fixture: &mut Fixture, id: u64, line: &str) -> Ticket {
    let ticket = fixture.shared.waiters.register(id);
    let mut replies = fixture.submit(&[request(&format!("block {id} {line}"))]);
    assert_eq!((Stop::take(&mut replies), &replies[..]), (Some(Stop::Blocked), &[][..]), "{line}");
    ticket
}

#[test]
fn a_stream_entry_costs_the_same_however_many_consumers_wait() {
    let cost = |consumers: u64| {
        let mut fixture = Fixture::default();
        fixture.run("xgroup create s g $ mkstream");
        for id in 1..=200 {
            fixture.run(&format!("xgroup createconsumer s g c{id}"));
        }
        let line = |id| format!("xreadgroup group g c{id} block 0 streams s >");
        let tickets: Vec<_> =
            (1..=consumers).map(|id| block(&mut fixture, id, &line(id))).collect();
        fixture.map.visited.set(0);
        fixture.run("xadd s * f v");
        assert!(tickets[0].has_delivery() && !tickets[1].has_delivery());
        let visited = fixture.map.visited.get();

        fixture.run("del s");
        assert!(tickets[1].take_delivery().unwrap().reply.starts_with(b"-NOGROUP"));
        visited
    };
    assert_eq!(cost(2), cost(200));
}

#[test]
fn a_command_from_an_older_log_is_refused_by_its_version() {
    let mut fixture = Fixture::default();
    let old = [&EntryHeader::of_kind(EntryKind::COMMAND).encode()[..], &[1, 0, 4, 0]].concat();
    assert!(fixture.install(&old).unwrap_err().to_string().contains("format version 4"));
}

#[test]
fn a_truncated_machine_state_is_refused() {
    let mut fixture = Fixture::default();
    fixture.run("strandline session open");
    fixture.run("strandline session do 1 1 incr n");
    let state = fixture.machine.state();
    assert!((0..state.len()).all(|len| fixture.machine.restore(&state[..len]).is_err()));
}

#[test]
fn a_full_disk_refuses_only_the_requests_that_add_data() {
    let mut fixture = Fixture::default();
    for line in &["set a 1", "rpush list x y"] {
        fixture.run(line);
    }
    fixture.executor.set_disk_full(true);
    let refused = format!("-{}", crate::error::DISK_FULL);
    for line in
        ["lmove list b left right", "xgroup create s g 0", "strandline session do 1 1 incr a"]
    {
        assert_eq!(fixture.run(line).trim_end(), refused);
    }

    let requests = ["multi 0 lpop list, set b 1", "multi 0 del a, lpop list"];
    let (replies, entries) = fixture.round(&requests.map(request));
    assert_eq!(flatten(&replies), format!("{refused} *2 :1 $1 x"));
    let check = fixture.machine.growth_check();
    let grows = |entry: &[u8]| check(&Entry::decode(Index(0), entry).unwrap());
    assert!(!grows(&entries[0]));

    fixture.executor.set_disk_full(false);
    assert!(grows(&fixture.round(&[request("multi 0 set b 1")]).1[0]));
}

#[test]
fn the_entry_of_a_renewal_keeps_no_room_for_the_value() {
    let mut shared = Shared::default();
    shared.is_replicated = true;
    let mut fixture = Fixture::of(shared);
    fixture.run(&format!("set session {}", "x".repeat(100_000)));

    let (_, entries) = fixture.round(&[request("expire session 100")]);
    assert!(entries[0].capacity() < 1000);
    assert!(fixture.executor.take_unlogged_len() > 100_000);
}

struct SteppingAside;

impl Host for SteppingAside {
    fn disk_full_reply(&self) -> Option<&'static str> {
        None
    }
}

#[test]
fn a_full_leader_that_steps_aside_postpones_a_write_and_the_rest_of_its_pipeline() {
    let mut fixture = Fixture::default();
    fixture.shared.host.set(Box::new(SteppingAside)).unwrap();
    fixture.run("set a 1");
    fixture.executor.set_disk_full(true);

    for line in ["set b 1", "multi 0 del a, set b 1"] {
        assert_eq!(fixture.round(&[line, "del a"].map(request)), (b"P".to_vec(), Vec::new()));
    }
    check(&mut fixture, &[("del a", ":1")]);
}

/// Stops each request as soon as it has executed a command.
struct Impatient(KillSwitch);

impl Host for Impatient {
    fn record(&self, _: &Executed<'_>) {
        self.0.stop_current(Cause::TooSlow);
    }
}

#[test]
fn a_transaction_that_is_stopped_is_undone_and_the_next_request_runs() {
    let mut fixture = Fixture::default();
    let switch = fixture.shared.kill_switch.clone();
    fixture.shared.host.set(Box::new(Impatient(switch.clone()))).unwrap();

    let replies = fixture.submit(&["multi 0 incr n, incr n", "incr other"].map(request));
    assert_eq!(flatten(&replies), format!("-{} :1", Cause::TooSlow));
    assert_eq!(switch.running(), None);
    check(&mut fixture, &[("get n", "$-1")]);
}

#[test]
fn a_brief_request_that_needs_much_work_waits_for_the_executors_thread() {
    let mut fixture = Fixture::default();
    fixture.run("set long <1000000*a>");
    let words = [&b""[..], b"strlen", b"long"];
    let mut transaction = Transaction::default();
    for _ in 0..100 {
        transaction.push(words[1..].iter().copied());
    }

    let mut bytes = Vec::new();
    let envelope = Envelope { is_brief: true, ..Envelope::internal(OPCODE_TRANSACTION) };
    let arguments = [words[0]].into_iter().chain(transaction.arguments());
    crate::request::encode(
        &mut bytes,
        &EntryHeader::of_kind(EntryKind::COMMAND),
        envelope,
        arguments,
    );
    let requests = [bytes];

    for must_wait in [false, true] {
        let work = Work { requests: &requests, origin: None, time_ms: fixture.now_ms, must_wait };
        let reply = ReplyBuffer { bytes: &mut Vec::new(), format: 0 };
        let (progress, _) = fixture.executor.work([&fixture.map; 2], work, reply).unwrap();
        assert_eq!((progress.executed == 1, progress.load.is_none()), (must_wait, must_wait));
    }
}
