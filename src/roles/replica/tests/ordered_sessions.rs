//! Sends single requests of ordered sessions to a request handler.

use strandline_replication::Request;

use super::*;
use crate::roles::replica::format::{Label, Reply, SessionKind, ordered_opening_entry};
use crate::roles::replica::handler::tests::golden;

const PLAIN: Body<'_> = Body::Write { proof: b"", batch: b"" };
const COMMAND: Body<'_> = Body::Result { outcome: Outcome::Done, detail: b"r", batch: b"" };

fn open_session(log: &Log, node: u64) -> u64 {
    log.append(&[&ordered_opening_entry(NodeId(node), 7, 0)]).last.index.0
}

/// Returns the label of request `number`, whose process still wants the replies from `oldest` on.
fn label(session: u64, oldest: u64, number: u64) -> Label {
    let position = u32::try_from(number - oldest).unwrap();
    Label { kind: SessionKind::Ordered, request: Request { session, number }, owner: 7, position }
}

fn send(log: &Log, label: Label, body: &Body<'_>) -> Reply {
    log.send_at(1000, label, body)
}

#[test]
fn the_saved_state_and_the_internal_rows_match_the_golden_file() {
    let log = Log::open(&SimulatedDisk::new(1));
    let session = open_session(&log, 9);
    send(&log, label(session, 1, 1), &PLAIN);
    send(&log, label(session, 1, 2), &PLAIN);
    assert_eq!(send(&log, label(session, 1, 4), &PLAIN).outcome, Outcome::Early);
    send(&log, label(session, 2, 3), &COMMAND);
    log.db.flush().unwrap();

    let mut golden = golden(include_str!("../../../../tests/testdata/format/v3/library-state.txt"));
    let (_, state) = golden.remove(0);
    assert_eq!(log.db.machine_state()[..], [&b"SLG3"[..], &state].concat());
    let view = log.db.view();
    let rows = view.range(INTERNAL, engine::Range::all()).map(Result::unwrap);
    assert_eq!(rows.map(|(key, value)| (key, value.to_vec())).collect::<Vec<_>>(), golden);

    let mut restored = RequestHandler::new();
    restored.restore(&state).unwrap();
    assert_eq!(restored.state(), state);
    assert!((0..state.len()).all(|len| restored.restore(&state[..len]).is_err()));
}

#[test]
fn a_retry_gets_its_first_reply_until_the_process_no_longer_wants_that() {
    for is_flushed in [false, true] {
        let disk = SimulatedDisk::new(1);
        let log = Log::open(&disk);
        let [own, other] = [1, 2].map(|node| open_session(&log, node));

        let mut replies = Vec::new();
        for number in 1..=300 {
            if number % 7 == 0 {
                send(&log, label(other, number, number), &PLAIN);
            }
            let body = if number % 5 == 0 { &COMMAND } else { &PLAIN };
            replies.push(send(&log, label(own, 1, number), body));
        }
        send(&log, label(own, 101, 301), &PLAIN);
        if is_flushed {
            log.db.flush().unwrap();
        }
        disk.power_cut();

        let log = Log::open(&disk);
        for (number, first) in (1..).zip(replies) {
            let again = send(&log, label(own, 1, number), &PLAIN);
            if number > 100 {
                assert_eq!(again, first);
            } else {
                assert_eq!(again.outcome, Outcome::Expired);
            }
        }

        let foreign = Label { owner: 8, ..label(own, 302, 302) };
        assert_eq!(send(&log, foreign, &PLAIN).outcome, Outcome::Expired);
    }
}

#[test]
fn the_saved_state_is_bounded_however_many_requests_are_unanswered() {
    let group = Group::open(&SimulatedDisk::new(1));
    let log = &group.log;
    let sessions = [1, 2].map(|node| open_session(log, node));

    // The sessions alternate, so each request begins a span.
    let entry = |label: Label| [label.new_entry(0), COMMAND.encode()].concat();
    let pair = |number| sessions.map(|session| entry(label(session, 1, number)));
    let entries: Vec<_> = (1..=10_000).flat_map(pair).collect();
    for entries in entries.chunks(1000) {
        log.append(&entries.iter().map(Vec::as_slice).collect::<Vec<_>>());
    }
    log.db.flush().unwrap();
    assert!(log.db.machine_state().len() < 260 << 10);

    let outcome = |number| send(log, label(sessions[0], 1, number), &PLAIN).outcome;
    assert_eq!([1, 9000].map(outcome), [Outcome::Expired, Outcome::Done]);

    // Later requests delete the stored replies, a bounded number at a time.
    let before = group.replies().0;
    send(log, label(sessions[0], 10_001, 10_001), &PLAIN);
    assert_eq!(group.replies().0, before - 1024);
    for number in 10_002..10_020 {
        for session in sessions {
            send(log, label(session, number, number), &PLAIN);
        }
    }
    assert!(group.replies().0 < 64 * sessions.len());
}
