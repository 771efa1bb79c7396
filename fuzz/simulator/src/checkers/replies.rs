//! Checks that a proposer receives the replies to its own commands.
//!
//! A completion says which entries of a proposal were executed, and where in the log. The oracle
//! must have exactly those commands there, and the completion must carry exactly their replies.

use strandline_engine::Index;
use strandline_replication::group::Completion;

use crate::checkers::agreement::Oracle;
use crate::checkers::violation::{CheckResult, Checker, Violation};
use crate::workload::machine::{CommandRecord, fingerprint};

/// Checks the completion of a proposal, given the hashes of its commands, and returns the replies.
///
/// # Errors
///
/// Fails if the completion describes other commands or carries other replies.
pub fn check<'a>(
    oracle: &Oracle,
    commands: &[u64],
    completion: &'a Completion,
) -> CheckResult<Vec<&'a [u8]>> {
    let Completion { tag, replies, executed, last, failure } = completion;
    let violation = |reason: String| {
        Violation::new(Checker::Replies, format!("proposal {} {reason}", tag.sequence))
    };
    let count = usize::try_from(*executed).unwrap_or(usize::MAX);
    if count > commands.len() || failure.is_none() != (count == commands.len()) {
        let all = commands.len();
        return Err(violation(format!("ends with {failure:?} after {count} of {all} commands")));
    }
    let first = (last.index.0 + 1).saturating_sub(*executed);
    let (mut rest, mut split) = (&replies[..], Vec::with_capacity(count));
    for (index, command) in (first..).map(Index).zip(&commands[..count]) {
        let is_own =
            |record: &CommandRecord| (record.term, record.command) == (last.term, *command);
        let Some(record) = oracle.command_at(index).filter(is_own) else {
            return Err(violation(format!("is answered by index {index}, which is another entry")));
        };
        let parts = rest.split_at_checked(record.reply_len);
        let Some((reply, after)) = parts.filter(|(reply, _)| fingerprint(reply) == record.reply)
        else {
            return Err(violation(format!("does not receive the reply of index {index}")));
        };
        split.push(reply);
        rest = after;
    }
    match rest.len() {
        0 => Ok(split),
        len => Err(violation(format!("receives {len} bytes that answer none of its commands"))),
    }
}

#[cfg(test)]
mod tests {
    use strandline_replication::group::{Failure, LogId, Tag};

    use super::*;
    use crate::workload::machine::ApplyEvent;

    #[test]
    fn only_the_replies_to_the_proposed_commands_pass() {
        let mut oracle = Oracle::default();
        for (index, command, reply) in [(4, "a", "1"), (5, "b", "22"), (6, "c", "1")] {
            let record = CommandRecord::new(2, command.as_bytes(), reply.as_bytes());
            oracle.note("1", &ApplyEvent::Applied { index: Index(index), record }).unwrap();
        }
        let commands = [fingerprint(b"a"), fingerprint(b"b")];
        let completion = |replies: &str, executed, index, term, failure| Completion {
            tag: Tag::default(),
            replies: replies.into(),
            executed,
            last: LogId { index: Index(index), term },
            failure,
        };
        let unknown = || Some(Failure::Unknown);
        let complete = completion("122", 2, 5, 2, None);
        assert_eq!(check(&oracle, &commands, &complete).unwrap(), [&b"1"[..], b"22"]);
        check(&oracle, &commands, &completion("1", 1, 4, 2, unknown())).unwrap();
        check(&oracle, &commands, &completion("", 0, 0, 0, unknown())).unwrap();
        for wrong in [
            completion("1", 1, 6, 2, unknown()),
            completion("122", 2, 5, 3, None),
            completion("123", 2, 5, 2, None),
            completion("1221", 2, 5, 2, None),
            completion("1", 1, 4, 2, None),
        ] {
            assert_eq!(check(&oracle, &commands, &wrong).unwrap_err().checker, Checker::Replies);
        }
    }
}
