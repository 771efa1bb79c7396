//! Checks that the calls on each register are linearizable.
//!
//! This is the Wing and Gong search with Lowe's memoization. It picks a call that began before any
//! remaining call ended, checks its result against the register, and continues with the other
//! calls. It backtracks when no call fits. Each combination of linearized calls and register value
//! is visited once. Registers are independent, so each is checked separately.
//!
//! A write with an unknown outcome may take effect at any time after it began, or never. If no call
//! observed its value it is dropped, which does not change the result and saves most of the search.
//!
//! The search can take exponential time. It stops at a fixed limit and counts the register as
//! inconclusive.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use strandline_simulation::world::stats::Stats;
use strandline_simulation::world::violation::{CheckResult, Checker, Violation};

use crate::simulation::workload::history::{Call, CallKind, CallResult, History};
use crate::simulation::workload::operation::Action;

/// The limit on search states per register, which takes about a second to reach.
const STATES_MAX: usize = 400_000;

/// Checks every register of a history, and counts the work in `stats`.
///
/// # Errors
///
/// Reports the first register that is not linearizable.
pub fn check(history: &History, stats: &mut Stats) -> CheckResult {
    let mut registers: BTreeMap<u16, Vec<Call>> = BTreeMap::new();
    // The staleness checker covers bounded-staleness reads.
    let is_strict = |call: &&Call| !matches!(call.kind, CallKind::Stale { .. });
    for call in history.calls().iter().filter(is_strict) {
        registers.entry(call.kind.key()).or_default().push(*call);
    }

    for (key, calls) in registers {
        let calls = relevant(&calls);
        match Search::new(&calls).run(STATES_MAX) {
            Some(true) => {
                stats.registers_checked += 1;
                stats.operations_checked += calls.len() as u64;
            }
            None => stats.inconclusive += 1,
            Some(false) => {
                let reason = format!("register {key} is not linearizable: {}", describe(&calls));
                return Err(Violation::new(Checker::Linearizability, reason));
            }
        }
    }
    Ok(())
}

/// Drops calls that constrain nothing: unanswered reads, rejected calls, and unobserved writes with
/// an unknown outcome.
fn relevant(calls: &[Call]) -> Vec<Call> {
    let seen: BTreeSet<u64> = calls
        .iter()
        .filter_map(|call| match (call.kind, call.result) {
            (_, CallResult::Found(value) | CallResult::Mismatch(value)) => Some(value),
            (CallKind::Write(Action::CompareAndSwap { expected, .. }), _) => Some(expected),
            _ => None,
        })
        .collect();
    let is_informative = |call: &&Call| match (call.kind, call.result) {
        (_, CallResult::Rejected) | (CallKind::Read { .. }, CallResult::Unknown) => false,
        (CallKind::Write(Action::Put { value, .. }), CallResult::Unknown)
        | (CallKind::Write(Action::CompareAndSwap { value, .. }), CallResult::Unknown) => {
            seen.contains(&value)
        }
        _ => true,
    };
    calls.iter().filter(is_informative).copied().collect()
}

/// Formats the last calls for an error message.
fn describe(calls: &[Call]) -> String {
    const CALLS_MAX: usize = 40;
    let skipped = calls.len().saturating_sub(CALLS_MAX);
    let mut text = if skipped > 0 { format!("({skipped} before) ") } else { String::new() };
    for call in &calls[skipped..] {
        let kind = match call.kind {
            CallKind::Read { .. } | CallKind::Stale { .. } => "read".to_owned(),
            CallKind::Write(Action::Put { value, .. }) => format!("put {value}"),
            CallKind::Write(Action::CompareAndSwap { expected, value, .. }) => {
                format!("swap {expected} for {value}")
            }
        };
        let ended = call.ended.map_or("..".to_owned(), |ended| ended.to_string());
        text +=
            &format!("[{}-{ended} client {} {kind}: {:?}] ", call.began, call.client, call.result);
    }
    text.trim_end().to_owned()
}

/// Returns the register's value after the call, or `None` if the call's result is impossible here.
fn fits(call: &Call, register: u64) -> Option<u64> {
    match (call.kind, call.result) {
        (CallKind::Read { .. }, CallResult::Found(value)) => {
            (value == register).then_some(register)
        }
        (CallKind::Write(Action::Put { value, .. }), _) => Some(value),
        (CallKind::Write(Action::CompareAndSwap { expected, .. }), CallResult::Mismatch(found)) => {
            (found == register && expected != register).then_some(register)
        }
        (CallKind::Write(Action::CompareAndSwap { expected, value, .. }), _) => {
            (expected == register).then_some(value)
        }
        (CallKind::Read { .. } | CallKind::Stale { .. }, _) => Some(register),
    }
}

/// The search state: a doubly linked list of call starts and ends that supports undoing removals.
struct Search<'a> {
    calls: &'a [Call],
    /// For each list position, the call and whether this is its start.
    events: Vec<(usize, bool)>,
    /// The successor of each position. Position 0 is the list's sentinel.
    next: Vec<usize>,
    /// The predecessor of each position.
    previous: Vec<usize>,
    /// The position of each call's end, or 0 if it never ended.
    end_of: Vec<usize>,
    /// The number of completed calls that remain to be linearized.
    to_take: usize,
}

impl<'a> Search<'a> {
    fn new(calls: &'a [Call]) -> Self {
        let mut moments = Vec::with_capacity(calls.len() * 2);
        for (at, call) in calls.iter().enumerate() {
            moments.push((call.began, at, true));
            if let Some(ended) = call.ended
                && call.result != CallResult::Unknown
            {
                moments.push((ended, at, false));
            }
        }
        moments.sort_unstable();
        let mut events = vec![(usize::MAX, false)];
        let mut end_of = vec![0; calls.len()];
        for (_, at, begins) in moments {
            if !begins {
                end_of[at] = events.len();
            }
            events.push((at, begins));
        }
        let len = events.len();
        let next = (0..len).map(|at| if at + 1 < len { at + 1 } else { 0 }).collect();
        let previous = (0..len).map(|at| if at > 0 { at - 1 } else { len - 1 }).collect();
        let to_take = end_of.iter().filter(|end| **end > 0).count();
        Self { calls, events, next, previous, end_of, to_take }
    }

    fn take(&mut self, position: usize) {
        let (next, previous) = (self.next[position], self.previous[position]);
        self.next[previous] = next;
        self.previous[next] = previous;
    }

    fn put_back(&mut self, position: usize) {
        let (next, previous) = (self.next[position], self.previous[position]);
        self.next[previous] = position;
        self.previous[next] = position;
    }

    /// Returns whether a linearization exists, or `None` if the search hit its limit.
    fn run(mut self, states_max: usize) -> Option<bool> {
        let mut searched: HashSet<(Vec<u64>, u64)> = HashSet::new();
        let mut taken = vec![0_u64; self.calls.len().div_ceil(64)];
        let mut path: Vec<(usize, u64)> = Vec::new();
        let (mut register, mut position) = (0, self.next[0]);
        while self.to_take > 0 {
            let (call, begins) = self.events[position];
            // Backtrack at the end of the list, or at the end of a call that is not linearized yet.
            if position == 0 || !begins {
                let Some((back, before)) = path.pop() else { return Some(false) };
                let (call, _) = self.events[back];
                taken[call / 64] &= !(1 << (call % 64));
                register = before;
                if self.end_of[call] > 0 {
                    self.put_back(self.end_of[call]);
                    self.to_take += 1;
                }
                self.put_back(back);
                position = self.next[back];
                continue;
            }
            if let Some(after) = fits(&self.calls[call], register) {
                taken[call / 64] |= 1 << (call % 64);
                if searched.insert((taken.clone(), after)) {
                    if searched.len() > states_max {
                        return None;
                    }
                    path.push((position, register));
                    register = after;
                    self.take(position);
                    if self.end_of[call] > 0 {
                        self.take(self.end_of[call]);
                        self.to_take -= 1;
                    }
                    position = self.next[0];
                    continue;
                }
                taken[call / 64] &= !(1 << (call % 64));
            }
            position = self.next[position];
        }
        Some(true)
    }
}

#[cfg(test)]
mod tests {
    use super::CallResult::{Done, Found, Mismatch, Rejected, Unknown};
    use super::*;

    const KEY: u16 = 1;

    fn put(value: u64) -> CallKind {
        CallKind::Write(Action::Put { key: KEY, value })
    }

    fn swap(expected: u64, value: u64) -> CallKind {
        CallKind::Write(Action::CompareAndSwap { key: KEY, expected, value })
    }

    const READ: CallKind = CallKind::Read { key: KEY };

    /// A call as (request, began, ended, result).
    type Row = (CallKind, u64, u64, CallResult);

    fn search(rows: &[Row], states_max: usize) -> Option<bool> {
        let call = |&(kind, began, ended, result): &Row| {
            let ended = (result != Unknown).then_some(ended);
            Call { client: 0, number: 1, kind, began, ended, result }
        };
        Search::new(&relevant(&rows.iter().map(call).collect::<Vec<_>>())).run(states_max)
    }

    /// Checks calls that do not overlap, except for those that never end.
    fn is_linearizable_in_sequence(calls: &[(CallKind, CallResult)]) -> bool {
        let timed = (1..).step_by(2).zip(calls);
        let rows: Vec<_> = timed.map(|(at, &(kind, result))| (kind, at, at + 1, result)).collect();
        search(&rows, STATES_MAX).unwrap()
    }

    #[test]
    fn a_sequential_history_is_linearizable() {
        assert!(is_linearizable_in_sequence(&[
            (READ, Found(0)),
            (put(5), Done),
            (READ, Found(5)),
            (swap(5, 6), Done),
            (swap(5, 7), Mismatch(6)),
            (READ, Found(6)),
            (put(0), Done),
            (READ, Found(0)),
        ]));
    }

    #[test]
    fn results_that_contradict_earlier_calls_are_detected() {
        for (case, calls) in [
            ("a stale read", &[(put(1), Done), (put(2), Done), (READ, Found(1))][..]),
            ("a lost write", &[(put(1), Done), (READ, Found(0))]),
            ("a rejected write", &[(put(1), Rejected), (READ, Found(1))]),
            ("a stale swap", &[(put(1), Done), (swap(1, 2), Mismatch(0))]),
        ] {
            assert!(!is_linearizable_in_sequence(calls), "{case}");
        }
    }

    #[test]
    fn a_write_with_an_unknown_outcome_takes_effect_at_most_once() {
        let unknown = (put(1), Unknown);
        let later = (put(2), Done);
        let [first, second] = [1, 2].map(|value| (READ, Found(value)));
        for (case, calls, expected) in [
            ("never", &[unknown, later, second][..], true),
            ("late", &[unknown, later, second, first], true),
            ("seen by a swap", &[unknown, later, (swap(2, 3), Mismatch(1))], true),
            ("twice", &[unknown, first, later, second, first], false),
        ] {
            assert_eq!(is_linearizable_in_sequence(calls), expected, "{case}");
        }
    }

    #[test]
    fn overlapping_calls_take_effect_in_one_order() {
        let first = (put(1), 1, 2, Done);
        let slow = (put(2), 3, 10, Done);
        for (case, rows, expected) in [
            ("an early read", &[first, slow, (READ, 4, 5, Found(1))][..], true),
            ("going back", &[first, slow, (READ, 4, 5, Found(2)), (READ, 6, 7, Found(1))], false),
            ("two swaps", &[first, (swap(1, 2), 3, 9, Done), (swap(1, 3), 4, 8, Done)], false),
        ] {
            assert_eq!(search(rows, STATES_MAX), Some(expected), "{case}");
        }
    }

    #[test]
    fn many_concurrent_writes_are_decided_and_the_limit_stops_the_search() {
        let mut rows: Vec<_> = (1..=12).map(|value| (put(value), value, 100, Done)).collect();
        rows.extend((1..=12).rev().map(|value| (READ, 200 + value, 201 + value, Found(value))));
        // The reads are sequential, and no write remains to explain the second one.
        assert_eq!(search(&rows, STATES_MAX), Some(false));
        assert_eq!(search(&rows, 10), None);
    }
}
