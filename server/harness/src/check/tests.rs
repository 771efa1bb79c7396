//! Hand-written histories. Times are in milliseconds.

use std::time::Duration;

use super::Anomaly::{self, *};
use super::{check, has_acknowledged_write};
use crate::history::{Action, Operation, Outcome, Record, Step, Value};

fn done(begin: u64, end: u64, action: Action) -> Operation {
    let begin = Duration::from_millis(begin);
    let end = Duration::from_millis(end);
    Operation { action, outcome: Outcome::Done, node: 1, begin, end }
}

fn unknown(begin: u64, action: Action) -> Operation {
    Operation { outcome: Outcome::Unknown("UNKNOWN".into()), ..done(begin, begin + 1, action) }
}

fn refused(begin: u64, action: Action) -> Operation {
    Operation { outcome: Outcome::Refused("TRYAGAIN".into()), ..done(begin, begin + 1, action) }
}

/// Parses steps such as `1+7`, which appends 7 to list 1, and `1=6,7`, which reads it.
fn lists(text: &str) -> Action {
    let step = |word: &str| {
        let (key, rest) = word.split_once(['+', '=']).unwrap();
        let key = key.parse().unwrap();
        let values: Vec<Value> = rest.split_terminator(',').map(|it| it.parse().unwrap()).collect();
        if word.contains('+') {
            Step::Append { key, value: values[0] }
        } else {
            Step::Read { key, values }
        }
    };
    Action::Lists { steps: text.split(' ').map(step).collect() }
}

fn txn(begin: u64, end: u64, text: &str) -> Operation {
    done(begin, end, lists(text))
}

#[track_caller]
fn expect(history: &[Operation], expected: &[Anomaly]) {
    let findings = check(history);
    let found: Vec<Anomaly> = findings.iter().map(|(anomaly, _)| anomaly).collect();
    assert_eq!(found, expected, "{findings:#?}");
}

#[test]
fn concurrent_and_unknown_transactions_may_take_any_order() {
    expect(&[txn(0, 9, "1+1 1=2,1"), txn(1, 8, "1= 1+2"), txn(10, 11, "1=2,1")], &[]);
    expect(&[unknown(0, lists("1+1 2+2")), txn(5, 6, "1= 2="), txn(7, 8, "1=1 2=2")], &[]);
    expect(&[unknown(0, lists("1+1")), txn(5, 6, "1+2"), txn(7, 8, "1=2,1")], &[]);
    expect(&[refused(0, lists("1+1")), unknown(1, lists("1+2 1=")), txn(5, 6, "1=")], &[]);
}

#[test]
fn reads_and_failed_writes_alone_prove_nothing() {
    assert!(!has_acknowledged_write(&[refused(0, lists("1+1")), txn(2, 3, "1=")]));
    assert!(has_acknowledged_write(&[txn(0, 1, "1+1")]));
}

#[test]
fn missing_values_are_told_apart() {
    expect(&[txn(0, 1, "1+1"), txn(2, 3, "1=")], &[LostWrite]);
    expect(&[txn(0, 1, "1+1"), txn(2, 3, "1="), txn(4, 5, "1=1")], &[StaleRead]);
    expect(&[txn(0, 1, "1+1 2+2"), txn(2, 3, "1=1 2=")], &[HalfApplied]);
    // A value that somebody has read is committed, even if its writer does not know that.
    expect(&[unknown(0, lists("1+1")), txn(2, 3, "1=1"), txn(4, 5, "1=")], &[LostWrite]);
    expect(&[unknown(0, lists("1+1 2+2")), txn(2, 3, "1=1"), txn(4, 5, "2=")], &[HalfApplied]);
}

#[test]
fn values_need_one_write_that_may_have_happened() {
    expect(&[unknown(0, lists("1+1")), txn(2, 3, "1=1,1")], &[DuplicatedWrite]);
    expect(&[refused(0, lists("1+1")), txn(2, 3, "1=1")], &[RefusedWriteApplied]);
    expect(&[txn(0, 1, "2+1"), txn(2, 3, "1=1")], &[WrongAnswer]);
}

#[test]
fn reads_must_agree_with_each_other_and_with_their_own_transaction() {
    let one = txn(0, 9, "1+1");
    let two = txn(0, 9, "1+2");
    expect(&[one, two, txn(1, 8, "1=1,2"), txn(1, 8, "1=2,1")], &[WrongAnswer]);
    expect(&[txn(0, 1, "1+1 1=")], &[WrongAnswer]);
    expect(&[txn(0, 1, "1=1 1+1")], &[WrongAnswer]);
}

#[test]
fn every_kind_of_dependency_can_close_a_cycle() {
    // A write cycle, circular information flow, read skew, write skew and an intermediate read.
    expect(&[txn(0, 9, "1+1 2+2"), txn(0, 9, "1+3 2+4"), txn(10, 11, "1=1,3 2=4,2")], &[Cycle]);
    expect(&[txn(0, 9, "1+1 2=2"), txn(0, 9, "2+2 1=1")], &[Cycle]);
    expect(&[unknown(0, lists("1+1 2+2")), txn(0, 9, "1=1 2=")], &[Cycle]);
    expect(&[txn(0, 9, "1= 2+2"), txn(0, 9, "2= 1+1")], &[Cycle]);
    expect(&[txn(0, 9, "1+1 1+2"), txn(0, 9, "1=1")], &[Cycle]);
}

#[test]
fn a_serializable_history_must_also_agree_with_real_time() {
    // The reader sees only the second write, which is wrong only if the first had ended before.
    let history =
        |end| [txn(0, 20, "1= 2=2"), txn(1, end, "1+1"), txn(3, 4, "3+3"), txn(6, 7, "2+2")];
    expect(&history(8), &[]);
    expect(&history(2), &[Cycle]);

    let findings = check(&history(2));
    let example = &findings.iter().next().unwrap().1.examples[0];
    assert!(example.contains("ended before") && !example.contains("list 3"), "{example}");
}

#[test]
fn balances_must_match_the_journal() {
    let transfer = |id| Action::Transfer { bank: 0, id, from: 0, to: 1, amount: 5 };
    let audit = |balances: [i64; 2], journal: Option<&[Value]>| {
        let balances = balances.to_vec();
        let journal = journal.map(<[_]>::to_vec);
        done(10, 11, Action::Audit { bank: 0, balances, journal })
    };
    let after =
        |audit| [done(0, 1, transfer(1)), unknown(2, transfer(2)), refused(4, transfer(3)), audit];

    expect(&after(audit([-5, 5], Some(&[1]))), &[]);
    expect(&after(audit([-10, 10], Some(&[1, 2]))), &[]);
    expect(&after(audit([-5, 0], None)), &[HalfApplied]);
    expect(&after(audit([-500, 500], None)), &[WrongAnswer]);
    expect(&after(audit([-5, 5], Some(&[1, 2]))), &[HalfApplied]);
    expect(&after(audit([-5, 5], Some(&[2]))), &[LostWrite]);
    expect(&after(audit([-10, 10], Some(&[1, 1]))), &[DuplicatedWrite]);
    expect(&after(audit([-10, 10], Some(&[1, 3]))), &[RefusedWriteApplied]);
    expect(&after(audit([-10, 10], Some(&[2, 1]))), &[Cycle]);
}

#[test]
fn each_job_is_delivered_once_or_still_waits() {
    let take = |job| Action::Take { queue: 0, job };
    let history = |second: Operation, taken: &[Value], waiting: &[Value]| {
        let push = |at, job| done(at, at + 1, Action::Push { queue: 0, job });
        let inspect = Action::Inspect { queue: 0, taken: taken.into(), waiting: waiting.into() };
        [push(0, 1), push(2, 2), done(4, 5, take(1)), second, done(10, 11, inspect)]
    };

    expect(&history(unknown(6, take(0)), &[1, 2], &[]), &[]);
    expect(&history(refused(6, take(0)), &[1], &[2]), &[]);
    expect(&history(refused(6, take(0)), &[1, 2], &[]), &[RefusedWriteApplied]);
    expect(&history(unknown(6, take(0)), &[1], &[]), &[LostWrite]);
    expect(&history(done(6, 7, take(2)), &[1], &[2]), &[LostWrite]);
    expect(&history(done(6, 7, take(1)), &[1], &[2]), &[DuplicatedWrite]);
}

#[test]
fn a_popped_job_is_lost_only_with_the_reply_to_a_pop() {
    let pop = |job| Action::Pop { queue: 0, job };
    let history = |second: Operation, waiting: &[Value]| {
        let push = |at, job| done(at, at + 1, Action::Push { queue: 0, job });
        let inspect = Action::Inspect { queue: 0, taken: vec![], waiting: waiting.into() };
        [push(0, 1), push(2, 2), done(4, 5, pop(1)), second, done(10, 11, inspect)]
    };

    expect(&history(done(6, 7, pop(2)), &[]), &[]);
    expect(&history(unknown(6, pop(0)), &[]), &[]);
    expect(&history(refused(6, pop(0)), &[2]), &[]);
    expect(&history(refused(6, pop(0)), &[]), &[LostWrite]);
    expect(&history(done(6, 7, pop(2)), &[2]), &[DuplicatedWrite]);
    expect(&history(done(6, 7, pop(1)), &[2]), &[DuplicatedWrite]);
}

#[test]
fn a_lock_is_granted_again_only_after_a_release_or_its_expiry() {
    let acquire = |at, owner, token| done(at, at + 1, Action::Acquire { lock: 0, owner, token });
    let release = || Action::Release { lock: 0, owner: 1 };

    expect(&[acquire(0, 1, 1), unknown(5, release()), acquire(7, 2, 2)], &[]);
    expect(&[acquire(0, 1, 1), acquire(1000, 2, 2)], &[]);
    expect(&[acquire(0, 1, 1), refused(5, release()), acquire(7, 2, 2)], &[LockHeldTwice]);
    expect(&[acquire(0, 1, 1), acquire(5000, 2, 1)], &[LockHeldTwice]);
    expect(&[acquire(0, 1, 2), acquire(5000, 2, 1)], &[LockHeldTwice]);
}

#[test]
fn a_record_has_its_newest_acknowledged_version_or_one_whose_outcome_is_unknown() {
    let record = Record::Strings(1);
    let store = |version| Action::Store { record, version };
    let history = |version| {
        let read = done(10, 11, Action::Fetch { record, version });
        let first = done(2, 3, store(2));
        let second = done(4, 5, store(3));
        [unknown(0, store(1)), first, second, refused(6, store(4)), done(9, 12, store(5)), read]
    };

    for version in [1, 3, 5] {
        expect(&history(Some(version)), &[]);
    }
    expect(&history(None), &[LostWrite]);
    expect(&history(Some(2)), &[LostWrite]);
    expect(&history(Some(4)), &[RefusedWriteApplied]);
    expect(&history(Some(6)), &[WrongAnswer]);
}

#[test]
fn an_expiring_key_exists_for_its_time_to_live_and_no_longer() {
    let record = Record::Expiring(1);
    let history = |at, version| {
        let read = done(at, at + 1, Action::Fetch { record, version });
        [done(0, 1, Action::Store { record, version: 1 }), read]
    };

    expect(&history(9_000, Some(1)), &[]);
    expect(&history(9_000, None), &[LostWrite]);
    expect(&history(11_000, None), &[]);
    expect(&history(11_000, Some(1)), &[WrongAnswer]);
}

#[test]
fn a_session_counts_each_request_once() {
    let counted = |count| [done(0, 1, Action::Count { counter: 0, session: 7, request: 2, count })];
    expect(&counted(1), &[LostWrite]);
    expect(&counted(2), &[]);
    expect(&counted(3), &[DuplicatedWrite]);
}
