//! Checks that acknowledged writes are present and rejected writes are absent.
//!
//! These checks run after the cluster has settled, against both the oracle and each replica's
//! state.

use std::collections::BTreeMap;

use strandline_replication::ReplicaId;
use strandline_simulation::world::violation::{CheckResult, ensure};

use crate::simulation::checkers::agreement::Oracle;
use crate::simulation::workload::history::{Call, CallKind, CallResult, History};
use crate::simulation::workload::operation::{Answer, trace_key};

/// Checks that every acknowledged write was executed and no rejected write was.
///
/// # Errors
///
/// Reports the first write that violates this.
pub fn check_oracle(history: &History, oracle: &Oracle) -> CheckResult {
    check(history, "the log", |call| {
        Some(oracle.at(oracle.index_of(call.client, call.number)?)?.answer.bytes())
    })
}

/// Checks the same against the state of a replica that has caught up.
///
/// # Errors
///
/// Reports the first write that is missing or should not be there.
pub fn check_state(
    history: &History,
    who: ReplicaId,
    pairs: &BTreeMap<Vec<u8>, Vec<u8>>,
) -> CheckResult {
    let trace = |call: &Call| pairs.get(&trace_key(call.client, call.number)).cloned();
    check(history, &format!("the state of replica {who}"), trace)
}

/// Compares the writes in the history with the encoded answers that `place` has for them.
fn check(history: &History, place: &str, answer: impl Fn(&Call) -> Option<Vec<u8>>) -> CheckResult {
    for call in history.calls().iter().filter(|call| matches!(call.kind, CallKind::Write(_))) {
        let expected = match call.result {
            CallResult::Done => Answer::Done,
            CallResult::Mismatch(found) => Answer::Mismatch(found),
            CallResult::Rejected => {
                ensure!(answer(call).is_none(), Rejection, "the refused {call:?} is in {place}");
                continue;
            }
            CallResult::Unknown | CallResult::Found(_) => continue,
        };
        let is_present = answer(call) == Some(expected.bytes());
        ensure!(is_present, Durability, "the acknowledged {call:?} is not in {place}");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::simulation::checkers::agreement::tests::oracle_of;
    use crate::simulation::workload::operation::Action;
    use strandline_simulation::world::violation::Checker;

    #[test]
    fn acknowledged_means_present_and_refused_means_absent() {
        let action = Action::Put { key: 1, value: 5 };
        let executed = oracle_of(&[(4, 1, 1, 1, action)]);
        let empty = Oracle::default();

        for (result, oracle, expected) in [
            (CallResult::Done, &executed, None),
            (CallResult::Rejected, &empty, None),
            (CallResult::Unknown, &executed, None),
            (CallResult::Unknown, &empty, None),
            (CallResult::Done, &empty, Some(Checker::Durability)),
            (CallResult::Mismatch(3), &executed, Some(Checker::Durability)),
            (CallResult::Rejected, &executed, Some(Checker::Rejection)),
        ] {
            let mut history = History::default();
            let call = history.begin(1, 1, CallKind::Write(action));
            history.end(call, result);

            let in_state = check_state(&history, ReplicaId(1), oracle.model());
            for found in [check_oracle(&history, oracle), in_state] {
                assert_eq!(found.err().map(|found| found.checker), expected, "{result:?}");
            }
        }
    }
}
