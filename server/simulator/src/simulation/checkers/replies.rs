//! Checks that a proposer receives the replies to its own commands.
//!
//! A completion says how many requests of a proposal were executed, and in which entry. If the
//! first request is an operation, the oracle must have exactly that operation and those replies
//! there.

use strandline_replication::group::Completion;
use strandline_simulation::world::violation::{CheckResult, ensure};

use crate::simulation::checkers::agreement::Oracle;
use crate::simulation::workload::machine::{CommandRecord, fingerprint};

/// Checks the completion of a proposal whose first request is the operation with this hash.
///
/// # Errors
///
/// Fails if the completion describes another request or carries other replies.
pub fn check(oracle: &Oracle, command: u64, completion: &Completion) -> CheckResult {
    let Completion { tag, replies, executed, last, .. } = completion;
    let own = CommandRecord { term: last.term, command, reply: fingerprint(replies) };
    let is_own = *executed == 0 || oracle.command_at(last.index) == Some(own);
    ensure!(is_own, Replies, "{tag:?} is answered by {last:?}, with another operation or reply");
    Ok(())
}

#[cfg(test)]
mod tests {
    use strandline_engine::Index;
    use strandline_replication::ReplicaId;
    use strandline_replication::group::{Failure, LogId, Tag};

    use super::*;
    use crate::redis::check_extent;
    use crate::simulation::workload::machine::ApplyEvent;

    #[test]
    fn only_the_replies_to_the_proposed_commands_pass() {
        let mut oracle = Oracle::default();
        for (index, command, reply) in [(4, "a", "122"), (5, "b", "122")] {
            let [command, reply] = [command, reply].map(|text| fingerprint(text.as_bytes()));
            let record = CommandRecord { term: 2, command, reply };
            oracle
                .note(ReplicaId(1), &ApplyEvent::Applied { index: Index(index), record })
                .unwrap();
        }
        let passes = |replies: &str, executed, index, term, failure| {
            let last = LogId { index: Index(index), term };
            let replies = replies.into();
            let completion = Completion { tag: Tag::default(), replies, executed, last, failure };
            check_extent(2, &completion).and(check(&oracle, fingerprint(b"a"), &completion)).is_ok()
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
