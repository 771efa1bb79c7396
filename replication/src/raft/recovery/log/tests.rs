//! Tests of log repair with answers that arrive late, never arrive or belong to another request.
//!
//! No file is damaged. Each test takes a healthy sole leader, and sets up a `Fetch` by hand, as if
//! it had asked replica 2 for corrupt entries. The arguments of `Fetch::new` are the range, the end
//! of the corruption, and whether it is a *tail request*: one for entries after the end of the log.

use super::*;
use crate::Event;
use crate::RecoveryStatus;
use crate::raft::replica::tests::{parts, sole_leader};

/// A delayed answer to a tail request may hold entries that were never committed.
#[test]
fn an_answer_to_a_tail_request_does_not_repair_corruption() {
    let mut replica = sole_leader();
    let (core, repair, tail) = parts(&mut replica);
    let last = core.log().last();
    let entries = core.log().reader().entries(1, last + 1, u64::MAX).unwrap();
    let answer = |is_tail| Body::Repair {
        end_term: Term(0),
        first: Index(1),
        entries: entries.clone(),
        is_leader: false,
        is_trimmed: false,
        is_tail,
    };
    let asked = Some((ReplicaId(2), 0));
    repair.current = Some(Fetch { asked, ..Fetch::new((1, last + 1), last + 1, false) });
    for (is_tail, is_used) in [(true, false), (false, true)] {
        let sender = (ReplicaId(2), Term(1));
        let mut output = Output::default();
        let next = repair.receive_answer(core, tail, sender, answer(is_tail), &mut output);
        assert_eq!(next.unwrap(), Next::Continue);
        assert_eq!(repair.current.is_none(), is_used, "is_tail: {is_tail}");
    }
}

/// A restart of Raft finds the corruption while applied entries are still only in the memtable.
#[test]
fn discarding_the_log_keeps_applied_entries() {
    let mut replica = sole_leader();
    let (core, repair, _) = parts(&mut replica);
    let applied = core.apply_tracker.applied();
    let term = core.consensus.term();
    repair.is_log_corrupt = true;
    let asked = Some((ReplicaId(2), 0));
    repair.current = Some(Fetch { asked, ..Fetch::new((3, applied.0 + 1), 4, false) });
    repair.discard_log(core, ReplicaId(2), term);
    replica.step_and_apply(Event::LogMoved, &mut Output::default()).unwrap();
    let status = replica.status();
    assert_eq!((replica.engine().applied(), status.last), (applied, applied));
    assert_eq!(status.recovery_status, RecoveryStatus::RecoveringTail);
    replica.step_and_apply(Event::Tick, &mut Output::default()).unwrap();
}

/// A leader that supplied part of the range and then timed out may still have the rest.
#[test]
fn a_leader_that_times_out_does_not_cause_the_log_to_be_discarded() {
    let mut replica = sole_leader();
    let (core, repair, tail) = parts(&mut replica);
    let applied = core.apply_tracker.applied();
    let term = core.consensus.term();
    repair.is_log_corrupt = true;
    repair.last_leader = Some(ReplicaId(2));

    // The request is so many ticks old that the next tick times it out.
    let asked = Some((ReplicaId(2), 1 << 20));
    let leader = Some((ReplicaId(2), term));
    repair.current = Some(Fetch { asked, leader, ..Fetch::new((3, applied.0 + 1), 4, false) });
    assert_eq!(repair.tick(core, tail, &mut Output::default()).unwrap(), Next::Continue);
    assert!(repair.current.is_none(), "another round starts");
    assert_eq!((core.recovery_status(), repair.backoff), (RecoveryStatus::Normal, 1));
}
