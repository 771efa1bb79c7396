//! The properties of the library's replicated store.
//!
//! After every entry, on every replica, the balances add up to 0, no write has been applied twice
//! or after its deadline or a later write of its client, and the reply and the balances are those of
//! all other replicas. At the end, each acknowledged write is present and each rejected one is absent.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use strandline_engine::{
    Changes, Entry, GrowthCheck, Index, KeyspaceId, Range, Read, Result, Value, View,
};
use strandline_replication::group::{Application, ReplyBuffer};
use strandline_simulation::hash::Hash;
use strandline_simulation::world::violation::{CheckResult, Violation, ensure};

use crate::lock;

pub(super) const ACCOUNT_PREFIX: &[u8] = b"account/";
pub(super) const ACCOUNTS: [&[u8]; 4] = [b"account/a", b"account/b", b"account/c", b"account/d"];

/// Returns the key that exists once the write `serial` has been applied.
pub(super) fn receipt_key(serial: u64) -> Vec<u8> {
    format!("receipt/{serial}").into()
}

/// Returns the key that holds the serial number of a client's last applied write.
pub(super) fn client_key(client: u64) -> Vec<u8> {
    format!("client/{client}").into()
}

fn word(value: &Value) -> [u8; 8] {
    *value.first_chunk().expect("the clients write numbers")
}

pub(super) fn balance(state: &dyn Read, account: &[u8]) -> Result<i64> {
    Ok(state.get(KeyspaceId::DEFAULT, account)?.map_or(0, |value| i64::from_le_bytes(word(&value))))
}

/// Returns the last applied write of each client.
fn last_writes(state: &dyn Read) -> Result<BTreeMap<Vec<u8>, u64>> {
    let pairs = state.range(KeyspaceId::DEFAULT, Range::half_open(b"client/", Some(b"client0")));
    pairs.map(|pair| pair.map(|(key, value)| (key, u64::from_le_bytes(word(&value))))).collect()
}

/// What the replicas have applied, and what the clients were told.
#[derive(Debug, Default)]
pub(super) struct Audit {
    /// A hash of the reply and the state after each entry, from the first replica to apply it.
    entries: BTreeMap<Index, u64>,
    /// The index at which each write was applied.
    applied: BTreeMap<u64, Index>,
    /// The index with which each write was acknowledged.
    acknowledged: BTreeMap<u64, Index>,
    rejected: BTreeSet<u64>,
    /// The deadline of each write that has one, and the latest time in an entry.
    deadlines: BTreeMap<u64, u64>,
    time_ms: u64,
    violation: Option<Violation>,
}

impl Audit {
    pub(super) fn acknowledge(&mut self, serial: u64, index: Index) -> CheckResult {
        self.acknowledged.insert(serial, index);
        let applied = self.applied.get(&serial);
        let is_there = applied == Some(&index);
        ensure!(is_there, ExactlyOnce, "write {serial} is reported at {index}, not at {applied:?}");
        Ok(())
    }

    pub(super) fn reject(&mut self, serial: u64) {
        self.rejected.insert(serial);
    }

    /// Returns a deadline for a write, `ms` after the latest entry.
    pub(super) fn limit(&mut self, serial: u64, ms: u64) -> u64 {
        *self.deadlines.entry(serial).or_insert(self.time_ms + ms)
    }

    pub(super) fn last_acknowledged(&self) -> Index {
        self.acknowledged.values().copied().max().unwrap_or(Index(0))
    }

    /// Returns the first violation that was found.
    pub(super) fn verdict(&mut self) -> CheckResult {
        self.violation.take().map_or(Ok(()), Err)
    }

    /// Checks the state of a replica that has applied every acknowledged write.
    pub(super) fn check_outcomes(&self, view: &View) -> CheckResult {
        let is_present = |serial: u64| {
            let receipt = view.get(KeyspaceId::DEFAULT, &receipt_key(serial));
            receipt.expect("the disks are intact").is_some()
        };
        for serial in self.acknowledged.keys() {
            ensure!(is_present(*serial), Durability, "the acknowledged write {serial} is missing");
        }
        for serial in &self.rejected {
            ensure!(
                !is_present(*serial),
                Rejection,
                "the rejected write {serial} has taken effect"
            );
        }
        Ok(())
    }

    fn record_write(&mut self, entry: &Entry<'_>, serial: u64, previous: u64) -> CheckResult {
        let index = entry.index;
        let first = *self.applied.entry(serial).or_insert(index);
        ensure!(first == index, ExactlyOnce, "write {serial} is applied at {first} and at {index}");
        ensure!(serial >= previous, Linearizability, "write {serial} is applied after {previous}");

        let is_late = self.deadlines.get(&serial).is_some_and(|end| *end <= entry.header.time_ms);
        ensure!(!is_late, Transactions, "write {serial} is applied at {index}, after its deadline");
        Ok(())
    }

    fn record_entry(&mut self, index: Index, balances: &[i64], reply: &[u8]) -> CheckResult {
        let is_even = balances.iter().sum::<i64>() == 0;
        ensure!(is_even, Transactions, "the balances {balances:?} at {index} do not add up to 0");

        let add = |hash: Hash, balance: &i64| hash.bytes(&balance.to_le_bytes());
        let hash = balances.iter().fold(Hash::default().bytes(reply), add).get();
        let first = *self.entries.entry(index).or_insert(hash);
        ensure!(first == hash, Agreement, "two replicas differ at {index}");
        Ok(())
    }
}

/// Runs the library's state machine, and audits the result of each entry.
pub(super) struct AuditedMachine {
    applier: Box<dyn Application>,
    audit: Arc<Mutex<Audit>>,
}

impl AuditedMachine {
    pub(super) fn new(audit: Arc<Mutex<Audit>>) -> Self {
        Self { applier: strandline::replicated::protocol::applier(), audit }
    }
}

impl Application for AuditedMachine {
    fn keyspaces(&self) -> &[(&'static str, KeyspaceId)] {
        self.applier.keyspaces()
    }

    fn growth_check(&self) -> GrowthCheck {
        self.applier.growth_check()
    }

    fn apply(
        &mut self,
        entry: &Entry<'_>,
        changes: &mut Changes<'_>,
        ReplyBuffer { bytes, format }: ReplyBuffer<'_>,
    ) -> Result<()> {
        let (before, start) = (last_writes(changes)?, bytes.len());
        self.applier.apply(entry, changes, ReplyBuffer { bytes, format })?;

        let after = last_writes(changes)?;
        let balances = ACCOUNTS.iter().map(|account| balance(changes, account));
        let balances = balances.collect::<Result<Vec<_>>>()?;

        let mut audit = lock(&self.audit);
        audit.time_ms = audit.time_ms.max(entry.header.time_ms);
        let previous = |client: &Vec<u8>| before.get(client).copied().unwrap_or(0);
        let checked = after
            .iter()
            .filter(|(client, serial)| previous(client) != **serial)
            .try_for_each(|(client, serial)| audit.record_write(entry, *serial, previous(client)))
            .and_then(|()| audit.record_entry(entry.index, &balances, &bytes[start..]));
        audit.violation = audit.violation.take().or(checked.err());
        Ok(())
    }

    fn state(&self) -> Vec<u8> {
        self.applier.state()
    }

    fn restore(&mut self, state: &[u8]) -> Result<()> {
        self.applier.restore(state)
    }
}
