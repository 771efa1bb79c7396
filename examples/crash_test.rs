//! Tests application code with a power cut at every I/O operation.
//!
//! The application stores users and an index by email address. Replace the batch in `register` with
//! two calls of `put`, and the test finds the power cut that leaves a user without an index entry.

use strandline::testing::{TestDisk, crash_test};
use strandline::{Db, Result};

const USERS: [&str; 4] = ["ada", "grace", "edsger", "barbara"];

/// The code under test.
fn register(db: &Db, name: &str) -> Result<()> {
    let email = format!("{name}@example.com");
    let mut batch = db.batch();
    batch.put(&db.keyspace("users")?, name, &email)?;
    batch.put(&db.keyspace("emails")?, &email, name)?;
    batch.commit().map(drop)
}

fn workload(disk: &TestDisk, acknowledged: &mut usize) -> Result<()> {
    let db = disk.open("/users")?;
    for name in USERS {
        register(&db, name)?;
        *acknowledged += 1;
    }
    Ok(())
}

fn check(disk: &TestDisk, acknowledged: &usize) -> Result<()> {
    let db = disk.open("/users")?;
    let (users, emails) = (db.keyspace("users")?, db.keyspace("emails")?);
    for name in &USERS[..*acknowledged] {
        assert!(users.contains_key(name)?, "{name} was lost");
    }
    for user in users.iter() {
        let (name, email) = user?;
        assert!(emails.get(email)?.is_some_and(|indexed| indexed == name), "the index is stale");
    }
    Ok(())
}

fn main() {
    println!("survived {} outcomes of power cuts", crash_test(workload, check));
}
