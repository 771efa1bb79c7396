//! Finds a bug in a program with a crash test, and then tests the fix.
//!
//! The program reads payments from a queue and credits them to accounts. It saves its offset in the
//! queue, so that it can continue after a restart. The first version saves the offset after the
//! credit. Every write is durable and every ordinary test passes, but a crash between the two
//! credits a payment twice. The fix is to do both in one transaction.

use std::panic::catch_unwind;

use strandline::testing::{Fault, crash_test_with};
use strandline::{Db, Keyspace, Readable, Result, Transaction, Value};

const QUEUE: [(&str, u64); 3] = [("ada", 30), ("grace", 50), ("ada", 12)];

fn number(value: Option<Value>) -> u64 {
    value.and_then(|value| value.first_chunk().copied()).map_or(0, u64::from_le_bytes)
}

fn credit(tx: &mut Transaction, balances: &Keyspace, offset: u64) -> Result<()> {
    let (account, amount) = QUEUE[offset as usize];
    let balance = number(tx.get(balances, account)?);
    tx.put(balances, account, (balance + amount).to_le_bytes())
}

fn consume_with_bug() -> Result<()> {
    let db = Db::open("ledger")?;
    let balances = db.keyspace("balances")?;
    for offset in number(db.get("offset")?)..QUEUE.len() as u64 {
        db.transact(|tx| credit(tx, &balances, offset))?;
        db.put("offset", (offset + 1).to_le_bytes())?;
    }
    Ok(())
}

fn consume_fixed() -> Result<()> {
    let db = Db::open("ledger")?;
    let balances = db.keyspace("balances")?;
    for offset in number(db.get("offset")?)..QUEUE.len() as u64 {
        db.transact(|tx| {
            credit(tx, &balances, offset)?;
            tx.put(&db, "offset", (offset + 1).to_le_bytes())
        })?;
    }
    Ok(())
}

/// Runs `program` again and again, each time with a fault at another point, and returns the number
/// of cases. The program runs unchanged: within the test, `Db::open` uses the simulated disk.
fn test(program: fn() -> Result<()>) -> u64 {
    crash_test_with(
        Fault::ALL,
        |_, _: &mut ()| program(),
        |_, _| {
            // After the fault, the program is started again and finishes the queue.
            program()?;
            let balances = Db::open("ledger")?.keyspace("balances")?;
            let found = [number(balances.get("ada")?), number(balances.get("grace")?)];
            assert_eq!(found, [42, 50], "each payment must be credited once");
            Ok(())
        },
    )
}

fn main() {
    println!("The first version fails:");
    assert!(catch_unwind(|| test(consume_with_bug)).is_err(), "the crash test has missed the bug");

    println!("The fixed version survives {} cases.", test(consume_fixed));
}
