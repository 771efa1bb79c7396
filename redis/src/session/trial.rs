//! Executes commands outside the log, and turns what they did into a [`Transaction`].
//!
//! A script cannot run during apply, because replicas might not compute the same result. It runs
//! once, as a trial, against a view plus its own writes. The trial yields the write commands that
//! succeeded, and a guard on every key that was read or written. If the guards hold when the
//! transaction is applied, each command has the same effect as in the trial, so the replies of the
//! trial are correct.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use strandline_engine::{Batch, Changes, Db, EntryHeader, EntryKind, Index, View};

use super::{Guard, OwnedArgs, TRANSACTION_LEN_MAX, Transaction, lock};
use crate::commands::{Command, Handler};
use crate::encoding::databases::{DATABASE_COUNT, Databases};
use crate::error::{CommandError, Result};
use crate::resp::{Args, Reply};
use crate::slots::{Ledger, Shard};
use crate::state::apply::{Apply, Effects, State};
use crate::state::machine::Shared;
use crate::state::random::Random;

/// An upper bound on the encoded size of a guard without its key, or of a clock.
const OVERHEAD: usize = 32;

/// The part of the machine's memory that a trial needs, as of the entries that are visible.
#[derive(Debug, Default)]
pub struct PublishedState(Mutex<Published>);

#[derive(Debug, Default)]
struct Published {
    databases: Databases,
    shard: Option<Shard>,
    /// The first command that has been applied but is not reflected in `databases`.
    unpublished: Option<Index>,
    /// The number of times that `databases` was set.
    count: u64,
}

impl PublishedState {
    /// Notes that the command at `index` is being applied.
    pub(crate) fn begin(&self, index: Index) {
        lock(&self.0).unpublished.get_or_insert(index);
    }

    /// Notes that all applied commands are visible.
    pub(crate) fn publish(&self, state: &State) {
        let mut published = lock(&self.0);
        let count = published.count + 1;
        let (databases, shard) = (state.databases.clone(), state.shard.clone());
        *published = Published { databases, shard, unpublished: None, count };
    }

    /// Returns the group's slots and moves. They are empty if the database is not sharded.
    pub fn ledger(&self) -> Arc<Ledger> {
        self.slots().1
    }

    /// Returns the databases and the ledger at the same index.
    pub(crate) fn slots(&self) -> (Databases, Arc<Ledger>) {
        let published = lock(&self.0);
        let ledger = published.shard.as_ref().map(|shard| shard.ledger.clone());
        (published.databases.clone(), ledger.unwrap_or_default())
    }

    /// Returns a view, the databases and the slots at the same index.
    fn snapshot(&self, db: &Db) -> Result<(View, Databases, Option<Shard>)> {
        loop {
            let before = lock(&self.0).count;
            let view = db.view();
            let is_restoring = db.is_restoring();
            let published = lock(&self.0);
            // The machine publishes just after its entries become visible, so this waits briefly.
            let is_behind = published.unpublished.is_some_and(|first| first <= view.index());
            if published.count == before && !is_behind && !is_restoring {
                return Ok((view, published.databases.clone(), published.shard.clone()));
            }
            drop(published);
            db.check_running()?;
            std::thread::yield_now();
        }
    }
}

enum Step {
    Seed(u64),
    Write { database: usize, command: OwnedArgs },
}

/// The keys and the writes of a trial so far.
#[derive(Default)]
struct Record {
    /// A database, and a key or `None` for all of its keys.
    touched: BTreeSet<(usize, Option<Vec<u8>>)>,
    steps: Vec<Step>,
    /// An upper bound on the size of the transaction.
    len: usize,
}

/// An execution of commands that changes nothing.
pub struct Trial<'t, 'a, 'c> {
    apply: &'t mut Apply<'a, 'c>,
    record: &'t mut Record,
}

impl Trial<'_, '_, '_> {
    /// Runs `action` against the current state of `db` at the time `time_ms`, and appends its guards
    /// and writes to `transaction`. Returns whether there were writes.
    ///
    /// # Errors
    ///
    /// If the store has stopped, or this replica has diverged.
    pub fn run(
        db: &Db,
        shared: &Shared,
        time_ms: u64,
        transaction: &mut Transaction,
        action: impl FnOnce(&mut Trial<'_, '_, '_>),
    ) -> Result<bool> {
        shared.consistency.check_readable()?;
        let (view, databases, shard) = shared.published.snapshot(db)?;
        let index = view.index();
        let (mut batch, mut effects) = (Batch::new(), Effects::default());
        let mut changes = Changes::new(&view, &mut batch);
        let behaviour = shared.behaviour.current();
        let mut state = State { databases, behaviour, shard, ..State::default() };
        let header = EntryHeader { time_ms, ..EntryHeader::of_kind(EntryKind::COMMAND) };
        let next = Index(index.0 + 1);
        let mut apply = Apply::new(&mut changes, &mut state, &mut effects, None, next, &header);
        apply.broker = Some(&shared.broker);
        let mut record = Record { len: transaction.size(), ..Record::default() };
        action(&mut Trial { apply: &mut apply, record: &mut record });

        for (database, key) in &record.touched {
            transaction.guard(Guard { index, time_ms, database: *database, key: key.as_deref() });
        }
        for step in &record.steps {
            match step {
                Step::Seed(seed) => transaction.set_clock(time_ms, *seed),
                Step::Write { database, command } => transaction.push(*database, command.args()),
            }
        }
        Ok(record.steps.iter().any(|step| matches!(step, Step::Write { .. })))
    }

    /// Runs `action` with `seed` as its randomness, and discards its writes and its reply if it fails.
    ///
    /// # Errors
    ///
    /// The error of `action`.
    pub fn atomically(
        &mut self,
        seed: u64,
        reply: &mut Reply<'_>,
        action: impl FnOnce(&mut Trial<'_, '_, '_>, &mut Reply<'_>) -> Result,
    ) -> Result {
        let record = &mut *self.record;
        let before = record.steps.len();
        record.steps.push(Step::Seed(seed));
        record.len += OVERHEAD;
        self.apply.start_request();
        self.apply.random = Random::new(seed);
        self.apply.read_random = Random::new(!seed);
        let result = self
            .apply
            .atomically(reply, |apply, reply| action(&mut Trial { apply, record }, reply));
        if result.is_err() {
            self.record.steps.truncate(before);
        }
        result
    }

    /// Executes a command in `database`, which `SELECT` changes. Call this only inside
    /// [`atomically`](Self::atomically).
    ///
    /// # Errors
    ///
    /// As for [`Apply::execute`].
    pub fn execute(
        &mut self,
        database: &mut usize,
        command: &Command,
        args: Args<'_>,
        reply: &mut Reply<'_>,
    ) -> Result {
        // A guard on a slot that is not open would fail the other scripts of the entry too.
        command.key_positions(args).try_for_each(|at| self.apply.admit(args.at(at)))?;
        self.record.touch(*database, command, args);
        let write = command.is_write().then(|| OwnedArgs::new(args.from(0)));
        self.record.len += write.as_ref().map_or(0, OwnedArgs::size);
        if self.record.len > TRANSACTION_LEN_MAX {
            let (limit, unit) = (TRANSACTION_LEN_MAX, "bytes of keys and commands");
            return Err(CommandError::OverBudget { limit, unit }.into());
        }
        self.apply.database = *database;
        self.apply.execute(command, args, reply)?;
        self.record.steps.extend(write.map(|command| Step::Write { database: *database, command }));
        *database = self.apply.database;
        Ok(())
    }
}

impl Record {
    fn touch(&mut self, database: usize, command: &Command, args: Args<'_>) {
        let keys = command.key_positions(args).map(|at| (database, Some(args.at(at).to_vec())));
        let databases = whole_databases(database, command, args).map(|database| (database, None));
        for (database, key) in keys.chain(databases) {
            let len = OVERHEAD + key.as_ref().map_or(0, Vec::len);
            if self.touched.insert((database, key)) {
                self.len += len;
            }
        }
    }
}

/// Returns the databases in which a command may use keys that its arguments do not list.
fn whole_databases(selected: usize, command: &Command, args: Args<'_>) -> Range<usize> {
    let has = |word| (2..args.len()).any(|at| args.is(at, word));
    match command.name {
        _ if matches!(command.handler, Handler::Server) || command.group == "pubsub" => 0..0,
        "move" | "swapdb" | "flushall" => 0..DATABASE_COUNT,
        "copy" if has("db") => 0..DATABASE_COUNT,
        "sort" | "sort_ro" if has("by") || has("get") => selected..selected + 1,
        _ if command.key_positions(args).next().is_none() => selected..selected + 1,
        _ => 0..0,
    }
}
