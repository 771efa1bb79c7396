//! Tests the bank on a simulated cluster, with a right and a wrong client. To see how the wrong one
//! fails, run `cargo test --example ledger -- --nocapture pays_twice`.
//!
//! The test starts the bank on each node, runs the clients while it injects faults, and then calls
//! `check`. The clients record what they were told in *notes*, which survive crashes.
//! `Error::Unknown` means that a payment may or may not have been made.

use std::collections::BTreeMap;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use strandline::testing::{Client, ClusterTest, Process};
use strandline::{Db, Error, Result};

use super::{Bank, Payment, Runtime, options};

const AMOUNT: i64 = 5;

/// The faults of a seed last for only a few seconds, so the time limit is short.
const TIME_LIMIT: Duration = Duration::from_millis(150);

/// For each invoice, whether its payment was confirmed. Each has an account of its own.
type Invoices = Vec<bool>;

type Service = Arc<Bank<Process>>;

impl Runtime for Process {
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        Process::spawn(self, task);
    }

    async fn sleep(&self, duration: Duration) {
        Process::sleep(self, duration).await;
    }

    async fn timeout<F: Future>(&self, limit: Duration, future: F) -> Option<F::Output> {
        Process::timeout(self, limit, future).await
    }
}

/// Pays a new invoice, and tries until it gets an answer. `id_of` names each attempt.
async fn pay(client: &Client<Service, Invoices>, id_of: fn(usize, u32) -> String) -> Result<()> {
    let invoice = client.notes(|invoices| {
        invoices.push(false);
        invoices.len() - 1
    });

    for attempt in 1.. {
        let id = id_of(invoice, attempt);
        let payment = Payment { id, from: "bank".into(), to: account(invoice), amount: AMOUNT };
        match client.service().pay(&payment, TIME_LIMIT).await {
            Ok(_) => break,
            Err(Error::Unknown) => {}
            Err(error) => return Err(error),
        }
    }

    client.notes(|invoices| invoices[invoice] = true);
    Ok(())
}

fn account(invoice: usize) -> String {
    format!("shop {invoice}")
}

/// An invoice is paid once. If its client has died before the answer, it may also be unpaid. The
/// cache of each node has caught up.
fn check(db: &Db, invoices: &[bool], nodes: &BTreeMap<u64, &Service>) -> Result<()> {
    let balances = db.typed_keyspace::<String, i64>("balances")?;
    let balances: BTreeMap<_, _> = balances.iter().collect::<Result<_>>()?;
    for (invoice, is_confirmed) in invoices.iter().enumerate() {
        let paid = balances.get(&account(invoice)).copied().unwrap_or(0);
        let is_right = paid == AMOUNT || paid == 0 && !is_confirmed;
        assert!(is_right, "shop {invoice} has got {paid} instead of {AMOUNT}");
    }

    for (node, bank) in nodes {
        assert_eq!(*bank.cache(), balances, "the cache of node {node} is wrong");
    }
    Ok(())
}

fn test_with_ids(id_of: fn(usize, u32) -> String) {
    ClusterTest::service(
        async |process| Bank::start(process.db(), &process),
        async move |client| pay(client, id_of).await,
    )
    .options(options())
    .run_with_nodes(async |db, invoices, nodes| check(db, invoices, nodes));
}

#[test]
fn the_same_bank_runs_under_tokio() -> super::Result<()> {
    let db = Db::temporary()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
    runtime.block_on(async {
        let bank = Bank::start(&db, &super::Tokio)?;
        let payment = Payment { id: "1".into(), from: "bank".into(), to: "ada".into(), amount: 5 };
        assert_eq!(bank.pay(&payment, Duration::from_secs(600)).await?, 5);
        while bank.cache().get("ada") != Some(&5) {
            bank.runtime.sleep(Duration::from_millis(1)).await;
        }
        Ok(())
    })
}

/// The bug: after `Unknown`, the first attempt may have been paid, and the ledger cannot tell that
/// the next one is the same payment.
#[test]
#[should_panic(expected = "instead of 5")]
fn a_new_id_for_each_attempt_pays_twice() {
    test_with_ids(|invoice, attempt| format!("{invoice}/{attempt}"));
}

/// The fix.
#[test]
fn one_id_for_all_attempts_pays_once() {
    test_with_ids(|invoice, _| invoice.to_string());
}

#[test]
fn the_printed_seed_replays_the_failure() {
    // Runs the failing test in a child process. Returns the history in its report, the value of
    // `STRANDLINE_REPLAY` that it suggests, and its standard output.
    let run = |case: &str| {
        let mut test = Command::new(std::env::current_exe().expect("the test has a path"));
        test.args(["--nocapture", "pays_twice"]).env("STRANDLINE_REPLAY", case);
        let output = test.output().expect("the test starts");

        let errors = String::from_utf8_lossy(&output.stderr);
        let (_, report) = errors.split_once("the cluster test failed").expect("it fails");
        let (history, rest) = report.split_once("STRANDLINE_REPLAY=").expect("it names a case");
        let (case, _) = rest.split_once(' ').expect("a command follows");
        (history.to_owned(), case.to_owned(), String::from_utf8_lossy(&output.stdout).into_owned())
    };

    let (history, case, events) = run("");
    assert!(history.contains("amount: 5 } -> "), "{history}");
    assert!(events.contains("keyspace change 0 -> "), "a failure prints all its events: {events}");

    let (replayed, _, events) = run(&case);
    assert_eq!(replayed, history);
    assert_eq!(events.matches("the faults end").count(), 1, "a replay prints them once: {events}");
}
