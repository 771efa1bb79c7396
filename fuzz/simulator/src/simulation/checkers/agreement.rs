//! The oracle: the command at each index, as reported by the first replica that executed it.
//!
//! Every other replica, and the same replica after a restart, must execute the same command with
//! the same answer at that index. Its whole state must also match a reference model, which executes
//! the commands on an in-memory map with separate code.

use std::collections::BTreeMap;

use strandline_engine::Index;

use crate::hash::{self, Digest};
use crate::simulation::workload::machine::{ApplyEvent, CommandRecord, Skipped, link};
use crate::simulation::workload::operation::{
    Action, Answer, Operation, read_register, register_key, register_value,
};
use crate::world::violation::{CheckResult, Checker, Violation};

/// The command executed at one index.
#[derive(Clone, Debug)]
pub struct Executed {
    /// The entry's term.
    pub term: u64,
    /// The command.
    pub operation: Operation,
    /// The command's result.
    pub answer: Answer,
    /// The hash chain including this command.
    chain: u64,
    /// The hash of the model's state after this command.
    state: u64,
}

/// The record of all commands executed by any replica.
#[derive(Debug, Default)]
pub struct Oracle {
    /// Every command, including those that are not operations on registers.
    commands: BTreeMap<Index, CommandRecord>,
    executed: BTreeMap<Index, Executed>,
    /// The term, client ID, operation number and reason of each skipped entry.
    skipped: BTreeMap<Index, (u64, u64, u64, Skipped)>,
    /// The index of each executed operation, by client ID and operation number.
    indexes: BTreeMap<(u64, u64), Index>,
    /// The reference state after the last executed command.
    model: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The hash of `model`.
    state: u64,
}

impl Oracle {
    /// Records an action of a replica and checks it against the earlier ones.
    ///
    /// # Errors
    ///
    /// Fails if the replica disagrees with another replica or executes a request twice.
    pub fn note(&mut self, who: &str, note: &ApplyEvent) -> CheckResult {
        match note {
            ApplyEvent::Restored { index, chain } => {
                let known = self.executed.get(index).map_or(0, |executed| executed.chain);
                if known != *chain {
                    let reason = format!("{who} restores index {index} with a different history");
                    return Err(Violation::new(Checker::Agreement, reason));
                }
                Ok(())
            }
            ApplyEvent::Applied { index, record } => {
                let known = *self.commands.entry(*index).or_insert(*record);
                if known != *record {
                    let reason = format!("{who} has {record:?} at index {index}, not {known:?}");
                    return Err(Violation::new(Checker::Agreement, reason));
                }
                Ok(())
            }
            ApplyEvent::Skipped { index, term, operation, reason } => {
                self.skip(who, *index, *term, operation, *reason)
            }
            ApplyEvent::Executed { index, term, operation, answer, chain } => {
                if let Some((_, client, number, reason)) = self.skipped.get(index) {
                    let reason = format!(
                        "{who} executes operation {} of client {} at index {index}, where operation \
                         {number} of client {client} was skipped as {reason:?}",
                        operation.number, operation.client
                    );
                    return Err(Violation::new(Checker::Agreement, reason));
                }
                if let Some(known) = self.executed.get(index) {
                    if known.term != *term || known.operation != *operation {
                        let reason = format!(
                            "{who} executes {operation:?} of term {term} at index {index}, where \
                             {:?} of term {} was executed",
                            known.operation, known.term
                        );
                        return Err(Violation::new(Checker::Agreement, reason));
                    }
                    if known.answer != *answer || known.chain != *chain {
                        let reason = format!(
                            "{who} answers {answer:?} at index {index} after a different history than \
                             those who answered {:?}",
                            known.answer
                        );
                        return Err(Violation::new(Checker::Agreement, reason));
                    }
                    return Ok(());
                }
                self.first(who, *index, *term, operation, *answer, *chain)
            }
        }
    }

    /// Checks that all replicas skip this entry, and that a duplicate really was executed earlier.
    fn skip(
        &mut self,
        who: &str,
        index: Index,
        term: u64,
        operation: &Operation,
        reason: Skipped,
    ) -> CheckResult {
        let found = (term, operation.client, operation.number, reason);
        let known = *self.skipped.entry(index).or_insert(found);
        if known != found || self.executed.contains_key(&index) {
            let reason = format!(
                "{who} skips operation {} of client {} of term {term} at index {index} as \
                 {reason:?}, and others did not",
                operation.number, operation.client
            );
            return Err(Violation::new(Checker::Agreement, reason));
        }
        let position = self.index_of(operation.client, operation.number);
        if reason == Skipped::Repeated && position.is_none_or(|position| position >= index) {
            let reason = format!(
                "{who} skips operation {} of client {} at index {index} as repeated, and \
                 nobody has executed it before",
                operation.number, operation.client
            );
            return Err(Violation::new(Checker::ExactlyOnce, reason));
        }
        Ok(())
    }

    /// Records the first execution of an index.
    fn first(
        &mut self,
        who: &str,
        index: Index,
        term: u64,
        operation: &Operation,
        answer: Answer,
        chain: u64,
    ) -> CheckResult {
        if let Some((last, _)) = self.executed.last_key_value()
            && *last > index
        {
            let reason = format!("{who} executes at index {index}, which others skipped");
            return Err(Violation::new(Checker::Agreement, reason));
        }
        let request = (operation.client, operation.number);
        if let Some(position) = self.indexes.insert(request, index) {
            let reason = format!(
                "operation {} of client {} is executed at index {position} and, by {who}, at {index}",
                operation.number, operation.client
            );
            return Err(Violation::new(Checker::ExactlyOnce, reason));
        }
        let expected = self.execute(operation);
        if expected != answer {
            let reason = format!("{who} answers {answer:?} at index {index}, not {expected:?}");
            return Err(Violation::new(Checker::Agreement, reason));
        }
        let past = self.executed.last_key_value().map_or(0, |(_, executed)| executed.chain);
        if link(past, index, term, operation, answer) != chain {
            let reason =
                format!("{who} executes at index {index} after a different history than others");
            return Err(Violation::new(Checker::Agreement, reason));
        }
        let state = self.state;
        self.executed.insert(index, Executed { term, operation: *operation, answer, chain, state });
        Ok(())
    }

    fn execute(&mut self, operation: &Operation) -> Answer {
        let key = register_key(operation.action.key());
        let found = self.model.get(&key).and_then(|bytes| read_register(bytes)).unwrap_or(0);
        let (answer, value) = match operation.action {
            Action::Put { value, .. } => (Answer::Done, Some(value)),
            Action::CompareAndSwap { expected, value, .. } if found == expected => {
                (Answer::Done, Some(value))
            }
            Action::CompareAndSwap { .. } => (Answer::Mismatch(found), None),
        };
        if let Some(value) = value {
            let bytes = (value > 0).then(|| register_value(value, operation.padding));
            self.set(key, bytes);
        }
        self.set(operation.trace_key(), Some(answer.bytes()));
        answer
    }

    fn set(&mut self, key: Vec<u8>, value: Option<Vec<u8>>) {
        if let Some(old) = self.model.get(&key) {
            self.state ^= hash::pair(&key, old);
        }
        match value {
            Some(value) => {
                self.state ^= hash::pair(&key, &value);
                self.model.insert(key, value);
            }
            None => {
                self.model.remove(&key);
            }
        }
    }

    /// Compares a replica's state with the model's state at the replica's applied index.
    ///
    /// # Errors
    ///
    /// Fails if the states differ.
    pub fn compare(&self, who: &str, applied: Index, found: Digest) -> CheckResult {
        let last = self.executed.range(..=applied).next_back();
        let expected = last.map_or(0, |(_, executed)| executed.state);
        if found.hash == expected {
            return Ok(());
        }
        let reason = format!(
            "{who} has applied everything up to index {applied}, and its {} pairs are not the \
             state there",
            found.pairs
        );
        Err(Violation::new(Checker::Agreement, reason))
    }

    /// Returns the command of any kind at an index, and its reply.
    pub fn command_at(&self, index: Index) -> Option<CommandRecord> {
        self.commands.get(&index).copied()
    }

    /// Returns the operation executed at an index.
    pub fn at(&self, index: Index) -> Option<&Executed> {
        self.executed.get(&index)
    }

    /// Returns the index at which a client's operation was executed.
    pub fn index_of(&self, client: u64, number: u64) -> Option<Index> {
        self.indexes.get(&(client, number)).copied()
    }

    /// Returns the client ID, operation number and index of every executed operation.
    pub fn indexes(&self) -> impl Iterator<Item = (u64, u64, Index)> + '_ {
        self.indexes.iter().map(|((client, number), index)| (*client, *number, *index))
    }

    /// Returns the highest index at which any replica executed a command.
    pub fn last(&self) -> Index {
        self.executed.last_key_value().map_or(Index(0), |(index, _)| *index)
    }

    /// Returns the reference state after the last command.
    pub fn model(&self) -> &BTreeMap<Vec<u8>, Vec<u8>> {
        &self.model
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a replica's reports from rows of (index, term, client, number, action).
    fn apply_events(lines: &[(u64, u64, u64, u64, Action)]) -> Vec<ApplyEvent> {
        let (mut chain, mut oracle) = (0, Oracle::default());
        let execute = |(index, term, client, number, action): &(u64, u64, u64, u64, Action)| {
            let (client, number, action) = (*client, *number, *action);
            let operation = Operation { client, number, action, padding: 0 };
            let answer = oracle.execute(&operation);
            chain = link(chain, Index(*index), *term, &operation, answer);
            ApplyEvent::Executed { index: Index(*index), term: *term, operation, answer, chain }
        };
        lines.iter().map(execute).collect()
    }

    fn put(value: u64) -> Action {
        Action::Put { key: 1, value }
    }

    fn all(oracle: &mut Oracle, who: &str, apply_events: &[ApplyEvent]) -> CheckResult {
        apply_events.iter().try_for_each(|note| oracle.note(who, note))
    }

    #[test]
    fn identical_executions_agree() {
        let good =
            apply_events(&[(2, 1, 1, 1, put(5)), (3, 1, 2, 1, put(6)), (9, 2, 1, 2, put(0))]);
        let mut oracle = Oracle::default();
        all(&mut oracle, "1", &good).unwrap();
        all(&mut oracle, "2", &good[..2]).unwrap();
        let ApplyEvent::Executed { index, chain, .. } = good[1] else { panic!("it executes") };
        oracle.note("2", &ApplyEvent::Restored { index, chain }).unwrap();
        oracle.note("2", &good[2]).unwrap();
        assert_eq!(oracle.last(), Index(9));
        assert_eq!(oracle.index_of(1, 2), Some(Index(9)));
        let digest = |skipped| {
            let mut digest = Digest::default();
            oracle.model().iter().skip(skipped).for_each(|(key, value)| digest.add(key, value));
            digest
        };
        assert_eq!(digest(0).pairs, 3, "three traces, and the register is deleted");
        oracle.compare("2", Index(12), digest(0)).unwrap();
        assert!(oracle.compare("2", Index(8), digest(0)).is_err());
        assert!(oracle.compare("2", Index(12), digest(1)).is_err());
    }

    #[test]
    fn a_different_command_term_or_history_is_detected() {
        let good = apply_events(&[(1, 1, 1, 1, put(5)), (2, 1, 2, 1, put(6))]);
        for bad in [
            apply_events(&[(1, 1, 1, 1, put(7))]),
            apply_events(&[(1, 2, 1, 1, put(5))]),
            apply_events(&[(2, 1, 2, 1, put(6))]),
        ] {
            let mut oracle = Oracle::default();
            all(&mut oracle, "1", &good).unwrap();
            let found = all(&mut oracle, "2", &bad).unwrap_err();
            assert_eq!(found.checker, Checker::Agreement, "{found}");
        }
        let mut oracle = Oracle::default();
        all(&mut oracle, "1", &good).unwrap();
        let restored = ApplyEvent::Restored { index: Index(1), chain: 77 };
        assert!(oracle.note("2", &restored).is_err());
        // A command at an index that the other replicas skipped.
        let sparse = apply_events(&[(1, 1, 1, 1, put(5)), (3, 1, 2, 1, put(6))]);
        let mut oracle = Oracle::default();
        all(&mut oracle, "1", &sparse).unwrap();
        assert!(oracle.note("2", &apply_events(&[(2, 1, 9, 1, put(1))])[0]).is_err());
    }

    #[test]
    fn a_duplicate_must_be_skipped_by_all_and_executed_earlier() {
        let good = apply_events(&[(1, 1, 1, 1, put(5))]);
        let skip = |index, number| {
            let operation = Operation { client: 1, number, action: put(5), padding: 0 };
            let reason = Skipped::Repeated;
            ApplyEvent::Skipped { index: Index(index), term: 1, operation, reason }
        };
        let mut oracle = Oracle::default();
        all(&mut oracle, "1", &good).unwrap();
        oracle.note("1", &skip(2, 1)).unwrap();
        oracle.note("2", &skip(2, 1)).unwrap();
        let found = oracle.note("1", &skip(3, 2)).unwrap_err();
        assert_eq!(found.checker, Checker::ExactlyOnce);
        let found = oracle.note("1", &skip(1, 1)).unwrap_err();
        assert_eq!(found.checker, Checker::Agreement);
        let executed = &apply_events(&[(2, 1, 2, 1, put(6))])[0];
        assert_eq!(oracle.note("2", executed).unwrap_err().checker, Checker::Agreement);
    }

    #[test]
    fn a_different_reply_to_any_command_is_detected() {
        let applied = |reply| ApplyEvent::Applied {
            index: Index(3),
            record: CommandRecord { term: 1, command: 7, reply },
        };
        let mut oracle = Oracle::default();
        all(&mut oracle, "1", &[applied(1), applied(1)]).unwrap();
        assert_eq!(oracle.note("2", &applied(2)).unwrap_err().checker, Checker::Agreement);
    }

    #[test]
    fn a_wrong_answer_and_a_second_execution_are_found() {
        let mut wrong =
            apply_events(&[(1, 1, 1, 1, Action::CompareAndSwap { key: 1, expected: 4, value: 5 })]);
        if let ApplyEvent::Executed { answer, .. } = &mut wrong[0] {
            *answer = Answer::Done;
        }
        let found = all(&mut Oracle::default(), "1", &wrong).unwrap_err();
        assert_eq!(found.checker, Checker::Agreement);
        let twice = apply_events(&[(1, 1, 1, 1, put(5)), (2, 1, 1, 1, put(5))]);
        let found = all(&mut Oracle::default(), "1", &twice).unwrap_err();
        assert_eq!(found.checker, Checker::ExactlyOnce);
    }
}
