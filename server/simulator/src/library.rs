//! The program of the profiles `library` and `window`, which runs in the library's own cluster test.
//!
//! Its clients move money between four accounts in every way that a store offers: commands,
//! transactions, and batches that set all balances. Other transfers read the local replica however
//! far it lags, and the writes that were made with them, so only the validation on the replicas keeps
//! the total. An account with the balance 0 is deleted, so absent keys are validated too.
//!
//! In the profile `window`, some calls start more writes at once than their process may have in
//! flight. In both profiles, some clusters begin with the previous cluster version.
//!
//! The cluster test checks the outcomes, the order and the reads. This module adds that the balances
//! sum to 0 after every entry.

use std::cell::RefCell;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use strandline::testing::{self, ClusterTest, Setup, Speculation};
use strandline::{CommandError, Db, Error, Machine, Result, Transaction, Value};
use strandline_engine::{Batch, KeyspaceId, Read};
use strandline_simulation::scheduler::{Scheduler, join_all};
use strandline_simulation::world::RunResult;
use strandline_simulation::world::swarm::Swarm;
use strandline_simulation::world::violation::{CheckResult, ensure};

use crate::profiles::WINDOW;

const ACCOUNT_PREFIX: &[u8] = b"account/";
const ACCOUNTS: [&[u8]; 4] = [b"account/a", b"account/b", b"account/c", b"account/d"];

/// A command fails, after its writes, if it leaves an account with less than this.
const BALANCE_MIN: i64 = -3;

/// The default size of the window, and about the bytes of it that a small write takes.
const DEFAULT_WINDOW_SIZE: usize = 32 << 20;
const WRITE_COST: usize = 2300;

/// A seed starts no further burst once its bursts have had this many writes.
const BURST_WRITES_MAX: usize = 2500;

/// The notes count the writes of all bursts.
type Client = testing::Client<Bank, usize>;

/// The positions of two accounts, and what is added to each.
type Transfer = [(usize, i64); 2];

struct Bank(Db);

impl Machine for Bank {
    type Command = Transfer;
    type Reply = i64;
    type Error = Error;

    fn apply(&self, tx: &mut Transaction, transfer: Transfer) -> Result<i64> {
        let lowest = make_transfer(&self.0, tx, transfer)?;
        if lowest < BALANCE_MIN {
            Err(CommandError::Failed("overdrawn".into()).into())
        } else {
            Ok(lowest)
        }
    }
}

/// Runs one seed.
pub(crate) fn run(swarm: &Swarm, is_traced: bool) -> RunResult {
    let mut random = swarm.stream("setup");
    let has_bursts = swarm.profile == WINDOW;

    // A large window takes long to simulate, so most seeds have that of a small memory budget.
    let window_size = match random.below(100) {
        _ if !has_bursts => None,
        0 => None,
        1..12 => Some(2 << 20),
        _ => Some(512 << 10),
    };

    let window_len = window_size.unwrap_or(DEFAULT_WINDOW_SIZE) / WRITE_COST;
    let client = async move |client: &Client| {
        let may_burst = has_bursts && client.notes(|writes| *writes < BURST_WRITES_MAX);
        if may_burst && client.random(12) == 0 {
            burst(client, window_len).await
        } else {
            act(client).await
        }
    };
    let setup = Setup { window_size };
    ClusterTest::new(open, client).simulate(check, check_replica, setup, swarm, is_traced)
}

fn open(db: &Db) -> Result<Bank> {
    // Some nodes are elected before they have a machine.
    let scheduler = Scheduler::current().expect("the program is simulated");
    if scheduler.random(4) == 0 {
        let delay = Duration::from_millis(scheduler.random(600));
        scheduler.block_on(Duration::MAX, scheduler.sleep(delay));
    }
    Ok(Bank(db.clone()))
}

async fn act(client: &Client) -> Result<()> {
    let db = client.db();
    let transfer = choose_transfer(client);
    let result = match client.random(100) {
        0..30 => client.machine().execute_async(&transfer).await.map(drop),
        30..35 => client.machine().execute(&transfer).map(drop),
        35..42 => {
            let own = db.clone();
            db.transact_async(move |tx| make_transfer(&own, tx, transfer)).await.map(drop)
        }
        42..52 => set_balances(db, transfer).await,
        52..57 => db.keyspace("scratch").and_then(|scratch| db.drop_keyspace(&scratch)),
        _ => speculate(client).await,
    };
    result.inspect_err(assert_expected)
}

fn check(db: &Db, _: &usize) -> Result<()> {
    let balances = db.prefix(ACCOUNT_PREFIX).map(|pair| Ok(balance(Some(pair?.1))));
    assert_eq!(balances.sum::<Result<i64>>()?, 0);
    Ok(())
}

fn check_replica(state: &dyn Read) -> CheckResult {
    let read = |account| state.get(KeyspaceId::DEFAULT, account).expect("the disks are intact");
    let balances = ACCOUNTS.map(read).map(balance);
    let is_even = balances.iter().sum::<i64>() == 0;
    ensure!(is_even, Transactions, "the balances {balances:?} do not add up to 0");
    Ok(())
}

fn assert_expected(error: &Error) {
    match error {
        Error::Unknown
        | Error::KeyspaceDropped { .. }
        | Error::Command(CommandError::Abandoned) => {}
        Error::Command(CommandError::Failed(reason)) => assert_eq!(reason, "overdrawn"),
        _ => assert!(error.is_retryable(), "no fault explains {error:?}"),
    }
}

fn balance(value: Option<Value>) -> i64 {
    value.map_or(0, |value| i64::from_le_bytes(*value.first_chunk().expect("it is a number")))
}

fn choose_transfer(client: &Client) -> Transfer {
    let count = ACCOUNTS.len() as u64;
    let from = client.random(count);
    let to = (from + 1 + client.random(count - 1)) % count;
    let amount = 1 + client.random(2) as i64;
    [(from as usize, -amount), (to as usize, amount)]
}

/// Returns the lower of the two new balances.
fn make_transfer(db: &Db, tx: &mut Transaction, transfer: Transfer) -> Result<i64> {
    let mut lowest = i64::MAX;
    for (account, change) in transfer {
        let new = balance(tx.get(db, ACCOUNTS[account])?) + change;
        lowest = lowest.min(new);
        match new {
            0 => tx.delete(db, ACCOUNTS[account])?,
            _ => tx.put(db, ACCOUNTS[account], new.to_le_bytes())?,
        }
    }
    Ok(lowest)
}

/// Replaces all balances without reading them.
async fn set_balances(db: &Db, balances: Transfer) -> Result<()> {
    let mut batch = db.batch();
    batch.delete_range(db, ACCOUNT_PREFIX..)?;
    for (account, balance) in balances {
        batch.put(db, ACCOUNTS[account], balance.to_le_bytes())?;
    }
    batch.commit_async().await.map(drop)
}

/// Proposes up to three transfers at once, each of which has read the ones before it.
async fn speculate(client: &Client) -> Result<()> {
    let mut view = Speculation::new(client.db())?;
    let mut commits = Vec::new();
    for _ in 0..=client.random(3) {
        commits.push(speculate_once(client, &mut view)?);
    }

    // Some are older than a snapshot or a restart by the time that they arrive.
    if client.random(8) == 0 {
        client.sleep(Duration::from_millis(client.random(600))).await;
    }

    let last = RefCell::new(Ok(()));
    let commits = commits.into_iter().map(async |commit| {
        let result = commit.await;
        *last.borrow_mut() = result.inspect_err(assert_expected);
    });
    join_all(commits).await;
    last.into_inner()
}

/// Makes a transfer on top of `view`, and returns the future that commits it.
fn speculate_once(
    client: &Client,
    view: &mut Speculation,
) -> Result<impl Future<Output = Result<()>> + use<>> {
    let transfer = choose_transfer(client).map(|(account, change)| (ACCOUNTS[account], change));
    let mut batch = Batch::new();
    for (account, change) in transfer {
        match balance(view.state().get(KeyspaceId::DEFAULT, account)?) + change {
            0 => batch.delete(KeyspaceId::DEFAULT, account)?,
            new => batch.put(KeyspaceId::DEFAULT, account, &new.to_le_bytes())?,
        }
    }

    let keys = transfer.map(|(account, _)| account);
    let commit = match client.random(10) {
        0..3 => view.write(&[], &[ACCOUNT_PREFIX], None, &batch)?,
        3 => view.write(&keys, &[], Some(client.random(4)), &batch)?,
        _ => view.write(&keys, &[], None, &batch)?,
    };
    Ok(async { commit.await.map(drop) })
}

/// Starts more writes than the `window_len` that fit into the window, and drops a few of their
/// futures. Commands, stale transactions and plain writes are mixed in changing shares.
async fn burst(client: &Client, window_len: usize) -> Result<()> {
    let len = window_len + 1 + client.random(window_len as u64 / 2) as usize;
    client.notes(|writes| *writes += len);

    let db = client.db();
    let mut view = Speculation::new(db)?;
    let kinds = [2, 4, 10, 100][client.random(4) as usize];
    let has_commands = client.random(2) == 0;

    let mut started = Vec::with_capacity(len);
    for _ in 0..len {
        let transfer = choose_transfer(client);
        let mut write: Pin<Box<dyn Future<Output = Result<()>>>> = match client.random(kinds) {
            0 if has_commands => {
                Box::pin(async move { client.machine().execute_async(&transfer).await.map(drop) })
            }
            0 => Box::pin(set_balances(db, transfer)),
            1 => Box::pin(speculate_once(client, &mut view)?),
            _ => Box::pin(db.put_async([b'0', client.random(16) as u8], "")),
        };

        // The first poll gives the write its place in the order.
        match write.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(result) => _ = result.inspect_err(assert_expected),
            Poll::Pending if client.random(20) == 0 => drop(write),
            Poll::Pending => started.push(write),
        }
    }

    let mut last = Ok(());
    for write in started {
        last = write.await.inspect_err(assert_expected);
    }
    last
}
