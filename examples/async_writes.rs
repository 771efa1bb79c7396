//! A hundred tasks on one thread write durably and share fsyncs. Any executor works.

use async_executor::LocalExecutor;
use strandline::{Db, Error};

async fn place_order(db: &Db, number: u32) -> Result<(), Error> {
    db.put_async(format!("order/{number:03}"), "placed").await?;

    // The reads of this transaction block, but they usually come from memory.
    loop {
        let mut tx = db.transaction();
        let mut tally = tx.get(db, "tally")?.map_or(Vec::new(), |tally| tally.to_vec());
        tally.push(b'|');
        tx.put(db, "tally", tally)?;
        match tx.commit_async().await {
            Err(Error::Conflict) => continue,
            committed => return committed.map(drop),
        }
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let db = Db::open(&dir)?;
    let executor = LocalExecutor::new();
    let tasks: Vec<_> = (0..100).map(|number| executor.spawn(place_order(&db, number))).collect();
    for task in tasks {
        futures_lite::future::block_on(executor.run(task))?;
    }
    assert_eq!(db.prefix("order/").try_count()?, 100);
    assert_eq!(db.get("tally")?.map(|tally| tally.len()), Some(100));
    println!("100 orders are on disk");
    Ok(())
}
