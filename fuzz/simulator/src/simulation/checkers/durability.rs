//! Checks that acknowledged writes are present and rejected writes are absent.
//!
//! These checks run after the cluster has settled, against both the oracle and each replica's
//! state.

use crate::simulation::checkers::agreement::Oracle;
use crate::simulation::workload::history::{Call, CallKind, CallResult, History};
use crate::simulation::workload::operation::{Answer, trace_key};
use crate::world::violation::{CheckResult, Checker, Violation};

/// Returns the writes in the history.
fn promised(history: &History) -> impl Iterator<Item = &Call> {
    history.calls().iter().filter(|call| matches!(call.kind, CallKind::Write(_)))
}

/// Checks that every acknowledged write was executed and no rejected write was.
///
/// # Errors
///
/// Reports the first write that violates this.
pub fn check_oracle(history: &History, oracle: &Oracle) -> CheckResult {
    for call in promised(history) {
        let position = oracle.index_of(call.client, call.number);
        match (call.result, position) {
            (CallResult::Done | CallResult::Mismatch(_), None) => {
                return Err(Violation::new(Checker::Durability, lost(call, "was never executed")));
            }
            (CallResult::Rejected, Some(index)) => {
                let reason = format!("{} was refused and is executed at index {index}", name(call));
                return Err(Violation::new(Checker::Rejection, reason));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Checks the same against the state of a replica that has caught up. `pairs` is sorted by key.
///
/// # Errors
///
/// Reports the first write that is missing or should not be there.
pub fn check_state(history: &History, who: &str, pairs: &[(Vec<u8>, Vec<u8>)]) -> CheckResult {
    for call in promised(history) {
        let key = trace_key(call.client, call.number);
        let position = pairs.binary_search_by(|(other, _)| other.cmp(&key));
        let trace = position.ok().map(|position| &pairs[position].1);
        let expected = match call.result {
            CallResult::Done => Some(Answer::Done.bytes()),
            CallResult::Mismatch(found) => Some(Answer::Mismatch(found).bytes()),
            _ => None,
        };
        match (call.result, trace) {
            (CallResult::Done | CallResult::Mismatch(_), found) if found == expected.as_ref() => {}
            (CallResult::Done | CallResult::Mismatch(_), _) => {
                let reason = lost(call, &format!("is not in the state of {who}"));
                return Err(Violation::new(Checker::Durability, reason));
            }
            (CallResult::Rejected, Some(_)) => {
                let reason = format!("{} was refused and is in the state of {who}", name(call));
                return Err(Violation::new(Checker::Rejection, reason));
            }
            _ => {}
        }
    }
    Ok(())
}

fn name(call: &Call) -> String {
    format!("operation {} of client {} ({:?})", call.number, call.client, call.kind)
}

fn lost(call: &Call, what: &str) -> String {
    format!("{} was acknowledged and {what}", name(call))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::simulation::workload::machine::{ApplyEvent, link};
    use crate::simulation::workload::operation::{Action, Operation};
    use strandline_engine::Index;

    const ACTION: Action = Action::Put { key: 1, value: 5 };

    fn history_with(result: CallResult) -> History {
        let mut history = History::default();
        let call = history.begin(1, 1, CallKind::Write(ACTION));
        if result != CallResult::Unknown {
            history.end(call, result);
        }
        history
    }

    fn executed() -> Oracle {
        let mut oracle = Oracle::default();
        let operation = Operation { client: 1, number: 1, action: ACTION, padding: 0 };
        let answer = Answer::Done;
        let chain = link(0, Index(4), 1, &operation, answer);
        let note = ApplyEvent::Executed { index: Index(4), term: 1, operation, answer, chain };
        oracle.note("1", &note).unwrap();
        oracle
    }

    #[test]
    fn acknowledged_means_executed_and_refused_means_not() {
        let (none, one) = (Oracle::default(), executed());
        check_oracle(&history_with(CallResult::Done), &one).unwrap();
        check_oracle(&history_with(CallResult::Rejected), &none).unwrap();
        check_oracle(&history_with(CallResult::Unknown), &one).unwrap();
        check_oracle(&history_with(CallResult::Unknown), &none).unwrap();
        let found = check_oracle(&history_with(CallResult::Done), &none).unwrap_err();
        assert_eq!(found.checker, Checker::Durability);
        let found = check_oracle(&history_with(CallResult::Rejected), &one).unwrap_err();
        assert_eq!(found.checker, Checker::Rejection);
    }

    #[test]
    fn a_state_must_contain_all_acknowledged_writes() {
        let full: Vec<_> = executed().model().clone().into_iter().collect();
        check_state(&history_with(CallResult::Done), "1", &full).unwrap();
        check_state(&history_with(CallResult::Unknown), "1", &[]).unwrap();
        let found = check_state(&history_with(CallResult::Done), "1", &[]).unwrap_err();
        assert_eq!(found.checker, Checker::Durability);
        assert!(
            check_state(&history_with(CallResult::Mismatch(3)), "1", &full).is_err(),
            "another answer"
        );
        let found = check_state(&history_with(CallResult::Rejected), "1", &full).unwrap_err();
        assert_eq!(found.checker, Checker::Rejection);
    }
}
