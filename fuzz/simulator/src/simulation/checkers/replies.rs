//! Checks that a proposer receives the replies to its own commands.
//!
//! A completion says how many requests of a proposal were executed, and in which entry. If the
//! first request is an operation, the oracle must have exactly that operation and those replies
//! there.

use strandline_replication::group::Completion;

use crate::simulation::checkers::agreement::Oracle;
use crate::simulation::workload::machine::{CommandRecord, fingerprint};
use crate::world::violation::{CheckResult, Checker, Violation};

/// Checks the completion of a proposal, given the hashes of its requests. Pass the `oracle` if the
/// first request is an operation.
///
/// # Errors
///
/// Fails if the completion describes other requests or carries other replies.
pub fn check(oracle: Option<&Oracle>, commands: &[u64], completion: &Completion) -> CheckResult {
    let Completion { tag, replies, executed, last, failure } = completion;
    let violation = |reason: String| {
        Err(Violation::new(Checker::Replies, format!("proposal {} {reason}", tag.sequence)))
    };
    let count = usize::try_from(*executed).unwrap_or(usize::MAX);
    if count > commands.len() || failure.is_none() != (count == commands.len()) {
        let all = commands.len();
        return violation(format!("ends with {failure:?} after {count} of {all} commands"));
    }
    if count == 0 && !replies.is_empty() {
        return violation(format!("receives {} bytes that answer nothing", replies.len()));
    }

    let Some(oracle) = oracle.filter(|_| count > 0) else { return Ok(()) };
    let own = CommandRecord { term: last.term, command: commands[0], reply: fingerprint(replies) };
    match oracle.command_at(last.index) {
        Some(record) if record == own => Ok(()),
        _ => violation(format!(
            "is answered by index {}, which has another operation or reply",
            last.index
        )),
    }
}

#[cfg(test)]
mod tests {
    use strandline_engine::Index;
    use strandline_replication::group::{Failure, LogId, Tag};

    use super::*;
    use crate::simulation::workload::machine::ApplyEvent;

    #[test]
    fn only_the_replies_to_the_proposed_commands_pass() {
        let mut oracle = Oracle::default();
        for (index, command, reply) in [(4, "a", "122"), (5, "b", "122")] {
            let [command, reply] = [command, reply].map(|text| fingerprint(text.as_bytes()));
            let record = CommandRecord { term: 2, command, reply };
            oracle.note("1", &ApplyEvent::Applied { index: Index(index), record }).unwrap();
        }
        let commands = [fingerprint(b"a"), fingerprint(b"c")];
        let passes = |replies: &str, executed, index, term, failure| {
            let last = LogId { index: Index(index), term };
            let replies = replies.into();
            let completion = Completion { tag: Tag::default(), replies, executed, last, failure };
            check(Some(&oracle), &commands, &completion).is_ok()
        };
        assert!(passes("122", 2, 4, 2, None));
        assert!(passes("", 0, 0, 0, Some(Failure::Unknown)));
        assert!(!passes("122", 2, 5, 2, None), "another operation");
        assert!(!passes("122", 2, 4, 3, None), "another term");
        assert!(!passes("123", 2, 4, 2, None), "another reply");
        assert!(!passes("122", 1, 4, 2, None), "a request has no outcome");
        assert!(!passes("1", 0, 0, 0, Some(Failure::Unknown)));
    }
}
