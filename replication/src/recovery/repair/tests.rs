//! What is answered, late or for another question, while a log is being repaired.

use super::*;
use crate::Event;

/// An answer that was long on its way, from before this log had anything, put entries back that were never committed.
#[test]
fn what_follows_the_end_of_a_log_repairs_no_corruption() {
    let mut replica = crate::replica::tests::alone();
    let last = replica.consensus.log().last();
    let entries = replica.consensus.log().entries(1, last + 1, u64::MAX).unwrap();
    let answer = |is_tail| Body::Repair {
        end_term: Term(0),
        first: Index(1),
        entries: entries.clone(),
        is_leader: false,
        is_trimmed: false,
        is_tail,
    };
    let asked = Some((ReplicaId(2), 0));
    let corruption = Repairing { asked, ..Repairing::new((1, last + 1), last + 1, false) };
    replica.repair.current = Some(corruption);
    for (is_tail, is_taken) in [(true, false), (false, true)] {
        let mut output = Output::default();
        replica.repair_answered(ReplicaId(2), Term(1), answer(is_tail), &mut output).unwrap();
        assert_eq!(
            replica.repair.current.is_none(),
            is_taken,
            "an answer about the end: {is_tail}"
        );
    }
}

/// Corruption is found when the log is taken up anew, after entries were applied that are not in tables yet.
#[test]
fn who_is_wounded_while_it_runs_keeps_what_it_has_applied() {
    let mut replica = crate::replica::tests::alone();
    let (applied, term) = (replica.db().applied(), replica.consensus.term());
    replica.repair.is_log_corrupt = true;
    let asked = Some((ReplicaId(2), 0));
    replica.repair.current =
        Some(Repairing { asked, ..Repairing::new((3, applied.0 + 1), 4, false) });
    replica.give_up_log(ReplicaId(2), term).unwrap();
    assert_eq!((replica.db().applied(), replica.consensus.log().last()), (applied, applied.0));
    assert_eq!(replica.hard.get().recovery_status, RecoveryStatus::RecoveringTail);
    replica.step_and_apply(Event::Tick, &mut Output::default()).unwrap();
}

/// A leader that took too long over a part of what is missing was taken for one that has no more, and the log was given up.
/// Found by reading.
#[test]
fn who_answers_late_may_have_everything() {
    let mut replica = crate::replica::tests::alone();
    let (applied, term) = (replica.db().applied(), replica.consensus.term());
    replica.repair.is_log_corrupt = true;
    replica.repair.heard = Some(ReplicaId(2));
    let asked = Some((ReplicaId(2), 1 << 20));
    let leader = Some((ReplicaId(2), term));
    let corruption = Repairing::new((3, applied.0 + 1), 4, false);
    replica.repair.current = Some(Repairing { asked, leader, ..corruption });
    replica.repair_tick(&mut Output::default()).unwrap();
    assert!(replica.repair.current.is_none(), "all are asked again");
    assert_eq!(
        (replica.hard.get().recovery_status, replica.repair.late),
        (RecoveryStatus::Normal, 1)
    );
}
