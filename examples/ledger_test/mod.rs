//! Tests two clients of the ledger on a simulated cluster. To see how the wrong one fails, run
//! `cargo test --example ledger -- --nocapture pays_twice`.
//!
//! `cluster_test` runs the clients while it injects faults, and then calls `check`. The clients
//! record what they were told in *notes*, which survive crashes. `Error::Unknown` means that a
//! payment may or may not have been made.

use std::process::Command;

use strandline::testing::{Client, cluster_test};
use strandline::{Db, Error, Result};

use super::{Ledger, Payment, open_ledger};

const AMOUNT: i64 = 5;

/// For each invoice, whether its payment was confirmed. Each has an account of its own.
type Invoices = Vec<bool>;

/// Pays a new invoice, and tries until it gets an answer. `id_of` names each attempt.
async fn pay(client: &Client<Ledger, Invoices>, id_of: fn(usize, u32) -> String) -> Result<()> {
    let invoice = client.notes(|invoices| {
        invoices.push(false);
        invoices.len() - 1
    });

    for attempt in 1.. {
        let id = id_of(invoice, attempt);
        let payment = Payment { id, from: "bank".into(), to: account(invoice), amount: AMOUNT };
        match client.machine().execute_async(&payment).await {
            Ok(_) => break,
            Err(Error::Unknown) => {}
            Err(error) if error.is_retryable() => {}
            Err(error) => return Err(error),
        }
    }

    client.notes(|invoices| invoices[invoice] = true);
    Ok(())
}

fn account(invoice: usize) -> String {
    format!("shop {invoice}")
}

/// An invoice is paid once. If its client has died before the answer, it may also be unpaid.
fn check(db: &Db, invoices: &[bool]) -> Result<()> {
    let balances = open_ledger(db)?.balances;
    let snapshot = db.snapshot();
    for (invoice, is_confirmed) in invoices.iter().enumerate() {
        let paid = snapshot.get(&balances, account(invoice))?.unwrap_or(0);
        let is_right = paid == AMOUNT || paid == 0 && !is_confirmed;
        assert!(is_right, "shop {invoice} has got {paid} instead of {AMOUNT}");
    }
    Ok(())
}

fn test_with_ids(id_of: fn(usize, u32) -> String) {
    cluster_test(
        open_ledger,
        async move |client| pay(client, id_of).await,
        |db, notes| check(db, notes),
    );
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

    let (history, case, _) = run("");
    assert!(history.contains("-> Unknown"), "{history}");

    let (replayed, _, events) = run(&case);
    assert_eq!(replayed, history);
    assert!(events.contains("the faults end"), "only a replay prints its events: {events}");
}
