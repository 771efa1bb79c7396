//! The oracle: the command at each index, as reported by the first replica that executed it.
//!
//! Every other replica, and the same replica after a restart, must execute the same command with
//! the same answer at that index. Its whole state must also match a reference model, which executes
//! the commands on an in-memory map with separate code.

use std::collections::BTreeMap;

use strandline_engine::Index;
use strandline_replication::ReplicaId;
use strandline_simulation::hash::{self, Digest};
use strandline_simulation::world::violation::{CheckResult, ensure};

use crate::simulation::workload::machine::{ApplyEvent, CommandRecord, Execution, Skipped};
use crate::simulation::workload::operation::{
    Action, Answer, Operation, read_register, register_key, register_value,
};

/// The record of all commands executed by any replica.
#[derive(Debug, Default)]
pub struct Oracle {
    /// Every command, including those that are not operations on registers.
    commands: BTreeMap<Index, CommandRecord>,
    /// Each operation, with the hash of the model's state after it.
    executed: BTreeMap<Index, (Execution, u64)>,
    /// The term, operation and reason of each skipped entry.
    skipped: BTreeMap<Index, (u64, Operation, Skipped)>,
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
    pub fn note(&mut self, who: ReplicaId, event: &ApplyEvent) -> CheckResult {
        match *event {
            ApplyEvent::Restored { index, chain } => {
                let known = self.at(index).map_or(0, |execution| execution.chain);
                ensure!(known == chain, Agreement, "{who} restores {index} with another history");
            }
            ApplyEvent::Applied { index, record } => {
                let known = *self.commands.entry(index).or_insert(record);
                ensure!(
                    known == record,
                    Agreement,
                    "{who} has {record:?} at {index}, not {known:?}"
                );
            }
            ApplyEvent::Skipped { index, term, operation, reason } => {
                let found = (term, operation, reason);
                let known = *self.skipped.entry(index).or_insert(found);
                let is_agreed = known == found && !self.executed.contains_key(&index);
                ensure!(
                    is_agreed,
                    Agreement,
                    "{who} skips {found:?} at {index}, and others did not"
                );

                let first = self.index_of(operation.client, operation.number);
                let is_right = reason != Skipped::Repeated || first.is_some_and(|at| at < index);
                ensure!(is_right, ExactlyOnce, "{who} skips {found:?} at {index}, but it is new");

                // No run fills the table of sessions, so one that has been used stays open. Only a
                // request that later ones have overtaken can be too old for it.
                let Operation { client, number, .. } = operation;
                let highest = self.indexes.range((client, 0)..=(client, u64::MAX)).next_back();
                let is_latest = highest.is_some_and(|((_, highest), _)| *highest <= number);
                let is_lost = reason == Skipped::Expired && is_latest;
                ensure!(
                    !is_lost,
                    ExactlyOnce,
                    "{who} has lost the session of {found:?} at {index}"
                );
            }
            ApplyEvent::Executed(index, found) => {
                let is_skipped = self.skipped.contains_key(&index)
                    || index < self.last() && !self.executed.contains_key(&index);
                ensure!(
                    !is_skipped,
                    Agreement,
                    "{who} has {found:?} at {index}, which others skip"
                );

                let known = match self.at(index) {
                    Some(known) => *known,
                    None => self.first(index, found.term, found.operation)?,
                };
                ensure!(known == found, Agreement, "{who} has {found:?} at {index}, not {known:?}");
            }
        }
        Ok(())
    }

    /// Executes an operation on the model, when the first replica reports it.
    fn first(&mut self, index: Index, term: u64, operation: Operation) -> CheckResult<Execution> {
        let first = *self.indexes.entry((operation.client, operation.number)).or_insert(index);
        ensure!(first == index, ExactlyOnce, "{operation:?} is executed at {first} and at {index}");

        let past = self.at(self.last()).map_or(0, |execution| execution.chain);
        let execution = Execution::after(past, index, term, operation, self.execute(&operation));
        self.executed.insert(index, (execution, self.state));
        Ok(execution)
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
        if let Some(old) = self.model.remove(&key) {
            self.state ^= hash::pair(&key, &old);
        }
        if let Some(value) = value {
            self.state ^= hash::pair(&key, &value);
            self.model.insert(key, value);
        }
    }

    /// Compares a replica's state with the model's state at the replica's applied index.
    ///
    /// # Errors
    ///
    /// Fails if the states differ.
    pub fn compare(&self, who: ReplicaId, applied: Index, found: Digest) -> CheckResult {
        let expected = self.executed.range(..=applied).next_back().map_or(0, |(_, last)| last.1);
        let Digest { pairs, hash } = found;
        ensure!(hash == expected, Agreement, "the {pairs} pairs of {who} are wrong for {applied}");
        Ok(())
    }

    /// Returns the command of any kind at an index, and its reply.
    pub fn command_at(&self, index: Index) -> Option<CommandRecord> {
        self.commands.get(&index).copied()
    }

    /// Returns the operation executed at an index.
    pub fn at(&self, index: Index) -> Option<&Execution> {
        self.executed.get(&index).map(|(execution, _)| execution)
    }

    /// Returns the index at which a client's operation was executed.
    pub fn index_of(&self, client: u64, number: u64) -> Option<Index> {
        self.indexes.get(&(client, number)).copied()
    }

    /// Returns the executed operations in the order of their indexes.
    pub fn executions(&self) -> impl Iterator<Item = (Index, &Execution)> {
        self.executed.iter().map(|(index, (execution, _))| (*index, execution))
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
pub(super) mod tests {
    use super::*;
    use strandline_simulation::world::violation::Checker;

    const ONE: ReplicaId = ReplicaId(1);
    const TWO: ReplicaId = ReplicaId(2);

    /// An operation as (index, term, client, number, action).
    type Row = (u64, u64, u64, u64, Action);

    /// Builds a replica's reports.
    fn apply_events(rows: &[Row]) -> Vec<ApplyEvent> {
        let mut oracle = Oracle::default();
        let execute = |&(index, term, client, number, action): &Row| {
            // The rows may repeat an operation.
            oracle.indexes.clear();
            let operation = Operation { client, number, action, padding: 0 };
            ApplyEvent::Executed(Index(index), oracle.first(Index(index), term, operation).unwrap())
        };
        rows.iter().map(execute).collect()
    }

    /// Returns an oracle to which one replica has reported these operations.
    pub(crate) fn oracle_of(rows: &[Row]) -> Oracle {
        let mut oracle = Oracle::default();
        all(&mut oracle, ONE, &apply_events(rows)).unwrap();
        oracle
    }

    fn put(value: u64) -> Action {
        Action::Put { key: 1, value }
    }

    fn all(oracle: &mut Oracle, who: ReplicaId, apply_events: &[ApplyEvent]) -> CheckResult {
        for note in apply_events {
            oracle.note(who, note)?;
        }
        Ok(())
    }

    #[test]
    fn identical_executions_agree() {
        let good =
            apply_events(&[(2, 1, 1, 1, put(5)), (3, 1, 2, 1, put(6)), (9, 2, 1, 2, put(0))]);
        let mut oracle = Oracle::default();
        all(&mut oracle, ONE, &good).unwrap();
        all(&mut oracle, TWO, &good[..2]).unwrap();
        let ApplyEvent::Executed(index, Execution { chain, .. }) = good[1] else {
            panic!("it executes")
        };
        oracle.note(TWO, &ApplyEvent::Restored { index, chain }).unwrap();
        oracle.note(TWO, &good[2]).unwrap();
        assert_eq!(oracle.last(), Index(9));
        assert_eq!(oracle.index_of(1, 2), Some(Index(9)));
        let digest = |skipped| {
            let mut digest = Digest::default();
            for (key, value) in oracle.model().iter().skip(skipped) {
                digest.add(key, value);
            }
            digest
        };
        assert_eq!(digest(0).pairs, 3, "three traces, and the register is deleted");
        oracle.compare(TWO, Index(12), digest(0)).unwrap();
        assert!(oracle.compare(TWO, Index(8), digest(0)).is_err());
        assert!(oracle.compare(TWO, Index(12), digest(1)).is_err());
    }

    #[test]
    fn a_different_command_term_or_history_is_detected() {
        let good = [(1, 1, 1, 1, put(5)), (2, 1, 2, 1, put(6))];
        for bad in [(1, 1, 1, 1, put(7)), (1, 2, 1, 1, put(5)), (2, 1, 2, 1, put(6))] {
            let found = all(&mut oracle_of(&good), TWO, &apply_events(&[bad])).unwrap_err();
            assert_eq!(found.checker, Checker::Agreement, "{found}");
        }
        let restored = ApplyEvent::Restored { index: Index(1), chain: 77 };
        assert!(oracle_of(&good).note(TWO, &restored).is_err());

        // A command at an index that the other replicas skipped.
        let mut sparse = oracle_of(&[(1, 1, 1, 1, put(5)), (3, 1, 2, 1, put(6))]);
        assert!(all(&mut sparse, TWO, &apply_events(&[(2, 1, 9, 1, put(1))])).is_err());
    }

    #[test]
    fn a_duplicate_must_be_skipped_by_all_and_executed_earlier() {
        let skip = |index, number| {
            let operation = Operation { client: 1, number, action: put(5), padding: 0 };
            let reason = Skipped::Repeated;
            ApplyEvent::Skipped { index: Index(index), term: 1, operation, reason }
        };
        let mut oracle = oracle_of(&[(1, 1, 1, 1, put(5))]);
        oracle.note(ONE, &skip(2, 1)).unwrap();
        oracle.note(TWO, &skip(2, 1)).unwrap();
        let found = oracle.note(ONE, &skip(3, 2)).unwrap_err();
        assert_eq!(found.checker, Checker::ExactlyOnce);
        let found = oracle.note(ONE, &skip(1, 1)).unwrap_err();
        assert_eq!(found.checker, Checker::Agreement);
        let executed = &apply_events(&[(2, 1, 2, 1, put(6))])[0];
        assert_eq!(oracle.note(TWO, executed).unwrap_err().checker, Checker::Agreement);
    }

    #[test]
    fn only_an_overtaken_request_of_a_used_session_may_expire() {
        let expire = |index, number| {
            let operation = Operation { client: 1, number, action: put(5), padding: 0 };
            let reason = Skipped::Expired;
            ApplyEvent::Skipped { index: Index(index), term: 1, operation, reason }
        };
        let mut oracle = oracle_of(&[(1, 1, 1, 100, put(5))]);
        oracle.note(ONE, &expire(2, 1)).unwrap();
        assert_eq!(oracle.note(ONE, &expire(3, 101)).unwrap_err().checker, Checker::ExactlyOnce);
    }

    #[test]
    fn a_different_reply_to_any_command_is_detected() {
        let applied = |reply| ApplyEvent::Applied {
            index: Index(3),
            record: CommandRecord { term: 1, command: 7, reply },
        };
        let mut oracle = Oracle::default();
        all(&mut oracle, ONE, &[applied(1), applied(1)]).unwrap();
        assert_eq!(oracle.note(TWO, &applied(2)).unwrap_err().checker, Checker::Agreement);
    }

    #[test]
    fn a_wrong_answer_and_a_second_execution_are_found() {
        let mut wrong =
            apply_events(&[(1, 1, 1, 1, Action::CompareAndSwap { key: 1, expected: 4, value: 5 })]);
        if let ApplyEvent::Executed(_, Execution { answer, .. }) = &mut wrong[0] {
            *answer = Answer::Done;
        }
        let found = all(&mut Oracle::default(), ONE, &wrong).unwrap_err();
        assert_eq!(found.checker, Checker::Agreement);
        let twice = apply_events(&[(1, 1, 1, 1, put(5)), (2, 1, 1, 1, put(5))]);
        let found = all(&mut Oracle::default(), ONE, &twice).unwrap_err();
        assert_eq!(found.checker, Checker::ExactlyOnce);
    }
}
