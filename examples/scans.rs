//! A time series: range and prefix scans, snapshots, and deleting old data.

use strandline::Db;

/// Keys sort as bytes, so the hour is padded to a fixed width.
fn key(station: &str, hour: u32) -> String {
    format!("{station}/{hour:04}")
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let db = Db::open(&dir)?;
    let levels = db.keyspace("water levels")?;
    let mut batch = db.batch();
    for hour in 0..100 {
        batch.put(&levels, key("harbour", hour), format!("{} cm", hour % 12 * 30))?;
        batch.put(&levels, key("reef", hour), format!("{} cm", hour % 12 * 10))?;
    }
    batch.commit()?;

    assert_eq!(levels.range(key("reef", 24)..key("reef", 48)).try_count()?, 24);

    // Iterators are double-ended, so the latest reading costs one seek.
    let (latest, level) = levels.prefix("harbour/").next_back().ok_or("no readings")??;
    println!("{}: {}", latest.escape_ascii(), level.escape_ascii());
    assert_eq!(latest, b"harbour/0099");

    // A snapshot does not see later writes, and an iterator can move to another thread.
    let snapshot = db.snapshot();
    levels.delete_range(key("harbour", 0)..key("harbour", 90))?;
    let before = snapshot.prefix(&levels, "harbour/");
    assert_eq!(std::thread::spawn(|| before.try_count().ok()).join().ok(), Some(Some(100)));
    assert_eq!(levels.prefix("harbour/").try_count()?, 10);
    drop(snapshot);

    levels.compact_range(..)?;
    println!("about {} bytes remain", levels.estimate_size(..)?);
    Ok(())
}
