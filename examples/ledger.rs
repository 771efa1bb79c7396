//! A ledger on three processes, whose leader dies while all three are making payments.
//! Run it with `cargo run --release --features replicated --example ledger`.
//!
//! `Ledger` is the replicated state machine. `Bank` is the service around it, which retries
//! payments and keeps the balances in memory. Here it runs under tokio, and in `ledger_test` the
//! same functions run on a simulated cluster.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, stdin};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use strandline::replicated::NodeOptions;
use strandline::{Change, Db, Error, Keyspace, Machine, MachineHandle, Options, Transaction};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
struct Payment {
    id: String,
    from: String,
    to: String,
    amount: i64,
}

struct Ledger {
    balances: Keyspace<String, i64>,
    paid: Keyspace<String, Payment>,
}

impl Machine for Ledger {
    type Command = Payment;
    type Reply = i64;
    type Error = Error;

    /// Makes a payment unless its id is known, and returns the payee's balance.
    fn apply(&self, tx: &mut Transaction, payment: Payment) -> strandline::Result<i64> {
        let Payment { id, from, to, amount } = &payment;
        if tx.get(&self.paid, id)?.is_none() {
            tx.put(&self.paid, id, &payment)?;
            tx.put(&self.balances, from, tx.get(&self.balances, from)?.unwrap_or(0) - amount)?;
            tx.put(&self.balances, to, tx.get(&self.balances, to)?.unwrap_or(0) + amount)?;
        }
        Ok(tx.get(&self.balances, to)?.unwrap_or(0))
    }
}

/// The parts of an async runtime that the service uses. The test supplies simulated ones.
trait Runtime: Clone + Send + Sync + 'static {
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static);
    fn sleep(&self, duration: Duration) -> impl Future<Output = ()> + Send;
    async fn timeout<F: Future>(&self, limit: Duration, future: F) -> Option<F::Output>;
}

#[derive(Clone)]
struct Tokio;

impl Runtime for Tokio {
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        tokio::spawn(task);
    }

    async fn sleep(&self, duration: Duration) {
        tokio::time::sleep(duration).await;
    }

    async fn timeout<F: Future>(&self, limit: Duration, future: F) -> Option<F::Output> {
        tokio::time::timeout(limit, future).await.ok()
    }
}

const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// The service of one process.
struct Bank<R> {
    runtime: R,
    db: Db,
    ledger: MachineHandle<Ledger>,
    balances: Keyspace<String, i64>,
    /// A copy of `balances`, which may lag behind.
    cache: Mutex<BTreeMap<String, i64>>,
}

fn options() -> Options {
    Db::options().retain_commits(10_000)
}

impl<R: Runtime> Bank<R> {
    fn start(db: &Db, runtime: &R) -> strandline::Result<Arc<Self>> {
        let balances = db.typed_keyspace("balances")?;
        let ledger = Ledger { balances: balances.clone(), paid: db.typed_keyspace("paid")? };
        let bank = Arc::new(Self {
            runtime: runtime.clone(),
            db: db.clone(),
            ledger: db.register(ledger)?,
            balances,
            cache: Mutex::default(),
        });

        let own = Arc::clone(&bank);
        runtime.spawn(async move {
            while !matches!(own.follow_balances().await, Err(Error::Closed)) {
                own.runtime.sleep(RETRY_PAUSE).await;
            }
        });
        Ok(bank)
    }

    /// Makes a payment, and returns the payee's balance. After `Unknown`, the payment may or may
    /// not have been made, and it is safe to call this again with the same id.
    async fn pay(&self, payment: &Payment, limit: Duration) -> strandline::Result<i64> {
        let attempts = async {
            loop {
                match self.ledger.execute_async(payment).await {
                    Err(error) if error.is_retryable() || matches!(error, Error::Unknown) => {}
                    outcome => return outcome,
                }
                self.runtime.sleep(RETRY_PAUSE).await;
            }
        };
        self.runtime.timeout(limit, attempts).await.unwrap_or(Err(Error::Unknown))
    }

    fn cache(&self) -> MutexGuard<'_, BTreeMap<String, i64>> {
        self.cache.lock().expect("no holder panics")
    }

    /// Fills the cache, and keeps it current until the store returns an error.
    async fn follow_balances(&self) -> strandline::Result<()> {
        let snapshot = self.db.snapshot_async().await;
        *self.cache() = snapshot.iter(&self.balances).collect::<strandline::Result<_>>()?;

        // `self.db.position()` would skip the commits since the snapshot was taken.
        let mut feed = self.balances.changes(snapshot.position())?;
        drop(snapshot);
        loop {
            let commit = feed.next_async().await?;
            let mut cache = self.cache();
            for change in commit.changes {
                if let Change::Put { key, value, .. } = change {
                    cache.insert(key, value);
                }
            }
        }
    }
}

/// Makes 200 payments to this node's account, and returns its balance.
async fn make_payments(db: &Db, own: &str) -> Result<i64> {
    let bank = Bank::start(db, &Tokio)?;
    let mut total = 0;
    for number in 0..200 {
        let id = format!("{own}/{number}");
        let payment = Payment { id, from: "bank".into(), to: own.into(), amount: 5 };
        total = bank.pay(&payment, Duration::from_secs(60)).await?;
        let leads = db.leadership().next_async().await?.is_leader;

        // Only the first leader to get here creates the key, so only one node dies.
        if leads && number >= 50 && db.compare_and_swap("has died", None, Some(b""))? {
            std::process::exit(1); // The store is not closed, as after SIGKILL.
        }
    }

    while bank.cache().get(own) != Some(&total) {
        Tokio.sleep(RETRY_PAUSE).await;
    }
    Ok(total)
}

/// The node keeps serving until its input ends.
fn run_node(own: &str, peers: &str, dir: &str) -> Result<()> {
    let db = options().replicated(NodeOptions::new(own, peers)).open(format!("{dir}/{own}"))?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
    println!("{}", runtime.block_on(make_payments(&db, own))?);

    // The runtime still owns the bank's task, which keeps the machine registered.
    Ok(stdin().read_line(&mut String::new()).map(drop)?)
}

fn main() -> Result<()> {
    let arguments: Vec<_> = std::env::args().collect();
    if let [_, own, peers, dir] = &arguments[..] {
        return run_node(own, peers, dir);
    }

    let dir = tempfile::tempdir()?;
    let peers = ["127.0.0.1:7851", "127.0.0.1:7852", "127.0.0.1:7853"];
    let start = |own: &str| {
        let mut node = Command::new(&arguments[0]);
        node.args([own, &peers.join(",")]).arg(dir.path());
        node.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()
    };

    // A node prints its balance when it is done. One that has died prints nothing.
    let report = |node: &mut Child| BufReader::new(node.stdout.take()?).lines().next()?.ok();

    let mut nodes = [start(peers[0])?, start(peers[1])?, start(peers[2])?];
    let balances = nodes.each_mut().map(report);
    for ((own, node), mut balance) in peers.into_iter().zip(&mut nodes).zip(balances) {
        if balance.is_none() {
            println!("the leader {own} has died; it restarts, and repeats all its payments");
            *node = start(own)?;
            balance = report(node);
        }
        assert_eq!(balance.as_deref(), Some("1000"), "a payment was lost or repeated");
        println!("{own} has 1000 after 200 payments of 5");
    }

    for mut node in nodes {
        node.kill().and_then(|()| node.wait())?;
    }
    Ok(())
}

#[cfg(test)]
mod ledger_test;
