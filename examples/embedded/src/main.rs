//! The basics: open a store, write to it, and find the data again after reopening.

use strandline::Db;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;

    let db = Db::open(&dir)?;
    db.put("station", "harbour")?; // Returns when the write is on disk.

    let tides = db.keyspace("tides")?;
    let mut batch = db.batch();
    batch.put(&tides, "2026-11-23", "high at 04:12")?;
    batch.put(&db, "last update", "2026-11-23")?;
    batch.commit()?;
    db.close()?;

    let db = Db::open(&dir)?;
    assert_eq!(db.get("station")?.as_deref(), Some(&b"harbour"[..]));
    for pair in db.keyspace("tides")?.iter() {
        let (day, tide) = pair?;
        println!("{}: {}", day.escape_ascii(), tide.escape_ascii());
        assert_eq!(tide, "high at 04:12");
    }
    Ok(())
}
