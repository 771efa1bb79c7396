//! Several threads move money between accounts, and the total never changes.

use strandline::{Db, Keyspace, Transaction};

type Error = Box<dyn std::error::Error + Send + Sync>;

const ACCOUNTS: [&str; 3] = ["ada", "bob", "eve"];

fn balance(tx: &Transaction, accounts: &Keyspace, name: &str) -> Result<u64, Error> {
    let value = tx.get(accounts, name)?.ok_or("no such account")?;
    Ok(std::str::from_utf8(&value)?.parse()?)
}

/// Returns false if the funds are insufficient. The closure runs again after a conflict.
fn transfer(db: &Db, from: &str, to: &str, amount: u64) -> Result<bool, Error> {
    let accounts = db.keyspace("accounts")?;
    db.transact(|tx| {
        let Some(left) = balance(tx, &accounts, from)?.checked_sub(amount) else {
            return Ok(false);
        };
        tx.put(&accounts, from, left.to_string())?;
        tx.put(&accounts, to, (balance(tx, &accounts, to)? + amount).to_string())?;
        Ok(true)
    })
}

fn main() -> Result<(), Error> {
    let dir = tempfile::tempdir()?;
    let db = Db::open(&dir)?;
    let accounts = db.keyspace("accounts")?;
    for name in ACCOUNTS {
        // Open the account unless it exists.
        assert!(accounts.compare_and_swap(name, None, Some(b"100"))?);
    }

    let threads = [0, 1, 2].map(|from| {
        let (db, from, to) = (db.clone(), ACCOUNTS[from], ACCOUNTS[(from + 1) % 3]);
        std::thread::spawn(move || -> Result<(), Error> {
            for sum in 1..30 {
                transfer(&db, from, to, sum)?;
            }
            Ok(())
        })
    });
    for thread in threads {
        thread.join().expect("the thread does not panic")?;
    }

    // Without `transact`, you handle conflicts yourself.
    let mut audit = db.transaction();
    let balances = ACCOUNTS.iter().map(|name| balance(&audit, &accounts, name));
    let total: u64 = balances.sum::<Result<_, _>>()?;
    println!("total: {total}");
    assert_eq!(total, 300);
    audit.put(&db, "audited total", total.to_string())?;

    // Changing a key that the audit has read makes its commit fail.
    accounts.delete("eve")?;
    assert!(matches!(audit.commit(), Err(strandline::Error::Conflict)));
    Ok(())
}
