//! The ledger of `compare machine` as a Strandline `Machine`, on three nodes in this process with
//! the default settings. The balances are in the store.

use std::net::TcpListener;
use std::path::Path;

use anyhow::{Context, Result};
use strandline::replicated::{Node, NodeOptions};
use strandline::{Db, Keyspace, Machine, MachineHandle, Options, Transaction};

use super::Payment;
use crate::workloads::writes::{Opener, Store, Writer};

pub(crate) const THROUGH_LEADER: Opener =
    Opener { name: "strandline", open: |dir| open(dir, Load::Leader) };
pub(crate) const THROUGH_ALL: Opener =
    Opener { name: "strandline", open: |dir| open(dir, Load::All) };
pub(super) const PUTS: Opener = Opener { name: "puts", open: |dir| open(dir, Load::Puts) };

#[derive(Clone, Copy)]
enum Load {
    /// All threads send payments to the leader.
    Leader,
    /// The threads send payments to all nodes, so the followers must forward them.
    All,
    /// Like `All`, but with plain puts, which need no `Machine`.
    Puts,
}

struct Ledger {
    balances: Keyspace<String, i64>,
    paid: Keyspace<String, Payment>,
}

impl Ledger {
    fn add(&self, tx: &mut Transaction, account: &str, amount: i64) -> strandline::Result<()> {
        tx.put(&self.balances, account, tx.get(&self.balances, account)?.unwrap_or(0) + amount)
    }
}

impl Machine for Ledger {
    type Command = Payment;
    type Reply = i64;
    type Error = strandline::Error;

    fn apply(&self, tx: &mut Transaction, payment: Payment) -> strandline::Result<i64> {
        if tx.get(&self.paid, &payment.id)?.is_none() {
            tx.put(&self.paid, &payment.id, &payment)?;
            self.add(tx, &payment.from, -payment.amount)?;
            self.add(tx, &payment.to, payment.amount)?;
        }
        Ok(tx.get(&self.balances, &payment.to)?.unwrap_or(0))
    }
}

struct Cluster {
    /// In the order of the nodes' ids.
    nodes: Vec<(Db, MachineHandle<Ledger>)>,
    load: Load,
}

/// Starts three nodes in this process, and returns their replicas in the order of their ids.
pub(crate) fn start_nodes(dir: &Path, options: &Options) -> Result<Vec<Db>> {
    let mut addresses = Vec::new();
    for listener in [(); 3].map(|()| TcpListener::bind("127.0.0.1:0")) {
        addresses.push(listener?.local_addr()?.to_string());
    }

    // A store opens only once all founders run, and a keyspace needs a majority of the stores.
    let start =
        |own: &String| Node::open(dir.join(own), NodeOptions::new(own, &addresses.join(",")));
    let started: Vec<_> = addresses.iter().map(start).collect::<Result<_, _>>()?;
    Ok(started.iter().map(|node| node.store("default", options)).collect::<Result<_, _>>()?)
}

/// Waits until `db` knows a leader, and returns its position among the nodes.
pub(crate) fn leader_of(db: &Db) -> Result<usize> {
    // Node ids start at 1.
    let id = db.leadership().flatten().find_map(|leadership| leadership.leader);
    Ok(usize::try_from(id.context("the store has stopped")?)? - 1)
}

fn open(dir: &Path, load: Load) -> Result<Box<dyn Store>> {
    let mut nodes = Vec::new();
    for db in start_nodes(dir, &Db::options())? {
        let ledger =
            Ledger { balances: db.typed_keyspace("balances")?, paid: db.typed_keyspace("paid")? };
        nodes.push((db.clone(), db.register(ledger)?));
    }
    Ok(Box::new(Cluster { nodes, load }))
}

impl Cluster {
    fn leader(&self) -> Result<&(Db, MachineHandle<Ledger>)> {
        Ok(&self.nodes[leader_of(&self.nodes[0].0)?])
    }
}

impl Store for Cluster {
    fn durable_by(&self) -> String {
        "a majority's sync".into()
    }

    fn syncs(&self) -> Option<u64> {
        // The leader can change between two calls, so this is the mean of all nodes.
        let counts = self.nodes.iter().map(|(db, _)| Some(db.statistics().ok()?.syncs));
        Some(counts.sum::<Option<u64>>()? / 3)
    }

    fn writer(&self, thread: usize) -> Result<Writer<'_>> {
        let (db, ledger) = match self.load {
            Load::Leader => self.leader()?,
            Load::All | Load::Puts => &self.nodes[thread % self.nodes.len()],
        };

        Ok(Box::new(move |key, value| match self.load {
            Load::Puts => Ok(db.put(key, value)?),
            Load::Leader | Load::All => Ok(ledger.execute(&Payment::next()).map(drop)?),
        }))
    }
}
