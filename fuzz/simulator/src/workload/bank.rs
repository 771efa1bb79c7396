//! Checks that transactions are atomic and isolated, with transfers between bank accounts.
//!
//! The accounts start empty, and each transfer subtracts from one what it adds to another. Their sum
//! is therefore 0 in every state that a replica shows. A transfer that is half applied breaks the
//! sum, and so does one that is based on outdated balances. This is the bank test of Jepsen.
//!
//! | transfer | what it imitates |
//! |---|---|
//! | two increments around a command that fails | `MULTI` |
//! | read both balances from the node's state, then write them under guards | `WATCH`, or a script |
//! | the same while the leader holds back other writes | a script after a conflict |
//!
//! The accounts have different types. An account with the balance 0 is deleted, because a guard on
//! an absent key works differently.

use std::sync::{Arc, Mutex};

use strandline_engine::{EntryHeader, EntryKind};
use strandline_redis::commands::table;
use strandline_redis::error::{Failure, Result};
use strandline_redis::resp::{Protocol, Reply};
use strandline_redis::session::{OwnedArgs, Transaction, Trial};
use strandline_replication::ReplicaId;
use strandline_replication::group::{Input, Proposal, Tag, Waiter, hold_entry, release_entry};

use crate::checkers::violation::{CheckResult, Checker, Violation};
use crate::faults::swarm::FaultClass;
use crate::simulation::{Phase, Simulation};
use crate::workload::redis::{parse_bulk, unexpected_reply};

const DATABASE: usize = 2;

/// The commands for one account. `#` stands for an amount.
struct Account {
    read: &'static str,
    write: &'static str,
    add: &'static str,
    delete: &'static str,
}

const ACCOUNTS: [Account; 4] = [
    Account { read: "get a", write: "set a #", add: "incrby a #", delete: "del a" },
    Account { read: "get b", write: "set b #", add: "incrby b #", delete: "getdel b" },
    Account { read: "hget c f", write: "hset c f #", add: "hincrby c f #", delete: "hdel c f" },
    Account { read: "zscore d m", write: "zadd d # m", add: "zincrby d # m", delete: "zrem d m" },
];

/// A command that passes the checks of `MULTI` and fails when it is executed.
const FAILING: &str = "lset missing 0 element";

#[derive(Clone, Copy)]
struct Transfer {
    from: &'static Account,
    to: &'static Account,
    amount: i64,
}

impl Transfer {
    fn blind(self) -> Transaction {
        let mut transaction = Transaction::default();
        for (line, amount) in
            [(self.from.add, -self.amount), (FAILING, 0), (self.to.add, self.amount)]
        {
            transaction.push(DATABASE, command(line, amount).args());
        }
        transaction
    }

    fn read_and_write(self, trial: &mut Trial<'_, '_, '_>) -> Result {
        for (account, change) in [(self.from, -self.amount), (self.to, self.amount)] {
            let balance = balance(trial, account)? + change;
            execute(trial, if balance == 0 { account.delete } else { account.write }, balance)?;
        }
        Ok(())
    }
}

fn command(line: &str, amount: i64) -> OwnedArgs {
    OwnedArgs::new(line.replace('#', &amount.to_string()).split(' ').map(str::as_bytes))
}

fn execute(trial: &mut Trial<'_, '_, '_>, line: &str, amount: i64) -> Result<Vec<u8>> {
    let (args, mut bytes, mut database) = (command(line, amount), Vec::new(), DATABASE);
    let command = table::find(args.args().at(0)).expect("the accounts use known commands");
    trial.atomically(0, &mut Reply::new(&mut bytes, Protocol::Resp2), |trial, reply| {
        trial.execute(&mut database, command, args.args(), reply)
    })?;
    Ok(bytes)
}

fn balance(trial: &mut Trial<'_, '_, '_>, account: &Account) -> Result<i64> {
    let reply = execute(trial, account.read, 0)?;
    let Some(text) = parse_bulk(&reply) else { return Ok(0) };
    String::from_utf8_lossy(text).parse().map_err(|_| unexpected_reply(&reply).into())
}

fn entry(transaction: &Transaction) -> Vec<u8> {
    let mut entry = Vec::new();
    transaction.encode(&mut entry, &EntryHeader::of_kind(EntryKind::COMMAND));
    entry
}

impl Simulation {
    /// Sometimes audits a node and starts a transfer there, usually as part of the pipeline `entries`.
    pub(crate) fn add_transfer(
        &mut self,
        id: ReplicaId,
        entries: &mut Vec<Vec<u8>>,
    ) -> CheckResult {
        let chance = self.swarm.chance(FaultClass::Transactions, 400);
        let Some(random) = self.streams.get_mut(&FaultClass::Transactions) else { return Ok(()) };
        if self.phase != Phase::Faults || !random.chance(chance) {
            return Ok(());
        }
        let from = random.index(ACCOUNTS.len());
        let to = (from + 1 + random.index(ACCOUNTS.len() - 1)) % ACCOUNTS.len();
        let amount = [1, 2][random.index(2)];
        let transfer = Transfer { from: &ACCOUNTS[from], to: &ACCOUNTS[to], amount };
        let kind = random.below(100);
        self.audit(id)?;
        self.stats.transactions += 1;
        match kind {
            0 => return self.propose_unwatched(id, vec![hold_entry(id.0)]),
            1..25 => entries.push(entry(&transfer.blind())),
            _ => match self.try_out(id, |trial| transfer.read_and_write(trial))? {
                Some(((), guarded)) if kind < 50 => {
                    return self.propose_unwatched(id, vec![entry(&guarded), release_entry(id.0)]);
                }
                Some(((), guarded)) => entries.push(entry(&guarded)),
                None => {}
            },
        }
        Ok(())
    }

    /// Checks that the balances in a node's current state add up to 0.
    pub(crate) fn audit(&self, id: ReplicaId) -> CheckResult {
        let read_all = |trial: &mut Trial<'_, '_, '_>| {
            ACCOUNTS.iter().map(|account| balance(trial, account)).collect::<Result<Vec<_>>>()
        };
        match self.try_out(id, read_all)? {
            Some((balances, _)) if balances.iter().sum::<i64>() != 0 => {
                let reason =
                    format!("the balances {balances:?} on replica {id} do not add up to 0");
                Err(Violation::new(Checker::Transactions, reason))
            }
            _ => Ok(()),
        }
    }

    /// Runs commands against a node's state, as the server runs a script. Returns `None` if the node
    /// cannot read its state, which other checkers judge.
    fn try_out<T>(
        &self,
        id: ReplicaId,
        action: impl FnOnce(&mut Trial<'_, '_, '_>) -> Result<T>,
    ) -> CheckResult<Option<(T, Transaction)>> {
        let node = &self.nodes[&id];
        let Some(replica) = node.replica().filter(|_| !node.health.is_corrupt) else {
            return Ok(None);
        };
        let (mut transaction, mut result) = (Transaction::default(), None);
        let now_ms = node.clock.wall_ms(self.queue.now());
        let _ = Trial::run(replica.db(), &node.redis, now_ms, &mut transaction, |trial| {
            result = Some(action(trial));
        });
        match result {
            Some(Ok(value)) => Ok(Some((value, transaction))),
            Some(Err(Failure::Refused(error))) => {
                let reason = format!("a command on an account fails on replica {id}: {error}");
                Err(Violation::new(Checker::Transactions, reason))
            }
            Some(Err(Failure::Store(_))) | None => Ok(None),
        }
    }

    /// Proposes entries whose outcome nobody waits for.
    fn propose_unwatched(&mut self, id: ReplicaId, entries: Vec<Vec<u8>>) -> CheckResult {
        let sink = Arc::new(Mutex::new(Vec::new()));
        let waiter = Waiter { tag: Tag::default(), format: 0, replies: Vec::new(), sink };
        self.process(id, Input::Propose(vec![Proposal { entries, waiter }]))
    }
}
