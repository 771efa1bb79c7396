//! Checks bounded-staleness reads.
//!
//! A local read must return the register's value at an index no lower than the last command that
//! any replica had executed at the start of the staleness window, in true time. Reads must also be
//! monotonic: one process must never show a client an older state than before, for any register.

use std::collections::BTreeMap;

use strandline_engine::Index;
use strandline_replication::ReplicaId;
use strandline_simulation::world::violation::{CheckResult, Checker, Violation};

use super::agreement::Oracle;
use crate::simulation::workload::operation::{Action, Answer};

/// A bounded-staleness read and its answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StaleRead {
    /// The client ID.
    pub client: u64,
    /// The replica that answered.
    pub node: ReplicaId,
    /// The replica's process lifetime.
    pub lifetime: u64,
    /// The register.
    pub key: u16,
    /// The value returned.
    pub value: u64,
    /// The lowest index that the staleness bound allows.
    pub least: Index,
    /// The highest index that had been executed when the read was answered.
    pub most: Index,
}

/// The successive values of each register, with the index of each change.
type Values = BTreeMap<u16, Vec<(Index, u64)>>;

fn values(oracle: &Oracle) -> Values {
    let mut values = Values::new();
    for (index, executed) in oracle.executions() {
        let (Action::Put { key, value } | Action::CompareAndSwap { key, value, .. }) =
            executed.operation.action;
        if executed.answer == Answer::Done {
            values.entry(key).or_default().push((index, value));
        }
    }
    values
}

/// Returns the first index in `least..=most` at which the register had this value.
fn find(changes: &[(Index, u64)], value: u64, least: Index, most: Index) -> Option<Index> {
    let next = changes.partition_point(|(index, _)| *index <= least);
    let there = next.checked_sub(1).map_or(0, |at| changes[at].1);
    if there == value {
        return Some(least);
    }
    let later = changes[next..].iter().take_while(|(index, _)| *index <= most);
    later.into_iter().find(|(_, later)| *later == value).map(|(index, _)| *index)
}

/// Checks the reads, which must be in the order in which they were answered.
///
/// # Errors
///
/// Reports the first read that is too stale or not monotonic.
pub fn check(reads: &[StaleRead], oracle: &Oracle) -> CheckResult {
    let values = values(oracle);
    let mut seen: BTreeMap<(u64, ReplicaId, u64), Index> = BTreeMap::new();
    for read in reads {
        let changes = values.get(&read.key).map_or(&[][..], Vec::as_slice);
        let session = (read.client, read.node, read.lifetime);
        let before = seen.entry(session).or_default();
        if let Some(index) = find(changes, read.value, read.least.max(*before), read.most) {
            *before = index;
            continue;
        }

        let reason = if find(changes, read.value, read.least, read.most).is_some() {
            format!("{read:?} is older than index {before}, which the client already saw")
        } else {
            let written = changes.iter().rfind(|(_, value)| *value == read.value);
            format!("{read:?} is outside its bounds; the last such write is {written:?}")
        };
        return Err(Violation::new(Checker::Staleness, reason));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::simulation::checkers::agreement::tests::oracle_of;

    /// Register 1 becomes 11, 12, 0 and 13 at the indexes 1 to 4; register 2 becomes 21 at index 5.
    fn oracle() -> Oracle {
        let puts = [(1, 1, 11), (2, 1, 12), (3, 1, 0), (4, 1, 13), (5, 2, 21)];
        oracle_of(&puts.map(|(at, key, value)| (at, 1, 1, at, Action::Put { key, value })))
    }

    fn read(key: u16, value: u64, least: u64) -> StaleRead {
        let (client, node, lifetime) = (7, ReplicaId(1), 1);
        StaleRead { client, node, lifetime, key, value, least: Index(least), most: Index(5) }
    }

    #[test]
    fn a_read_must_be_within_the_staleness_bound() {
        let oracle = oracle();
        for (key, value, least) in [(1, 11, 1), (1, 12, 1), (1, 0, 0), (1, 13, 4), (2, 0, 4)] {
            check(&[read(key, value, least)], &oracle).unwrap();
        }
        for (key, value, least) in [(1, 11, 2), (1, 12, 3), (1, 0, 4), (2, 0, 5), (1, 99, 0)] {
            let found = check(&[read(key, value, least)], &oracle).unwrap_err();
            assert_eq!(found.checker, Checker::Staleness);
        }
        let too_early = StaleRead { most: Index(3), ..read(1, 13, 1) };
        assert!(check(&[too_early], &oracle).is_err(), "nobody had executed it");
    }

    #[test]
    fn reads_from_one_process_are_monotonic() {
        let oracle = oracle();
        check(&[read(1, 11, 0), read(1, 13, 0), read(2, 0, 0), read(2, 21, 0)], &oracle).unwrap();
        assert!(check(&[read(1, 13, 0), read(1, 12, 0)], &oracle).is_err());
        assert!(check(&[read(2, 21, 0), read(1, 0, 0)], &oracle).is_err(), "over registers");
        let other = StaleRead { lifetime: 2, ..read(1, 12, 0) };
        check(&[read(1, 13, 0), other], &oracle).unwrap();
    }
}
