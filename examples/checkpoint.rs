//! Backs up an open store, and recovers from a mistake by opening the backup.

use strandline::Db;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let db = Db::open(dir.path().join("store"))?;
    db.put("invoice/1", "paid")?;
    db.put("invoice/2", "open")?;

    let backup = dir.path().join("backup");
    let position = db.checkpoint(&backup)?;
    println!("the backup has all commits up to {position}");

    db.delete_prefix("invoice/")?;
    assert_eq!(db.iter().try_count()?, 0);

    let restored = Db::open(&backup)?;
    assert_eq!(restored.position(), position);
    assert_eq!(restored.prefix("invoice/").try_count()?, 2);
    Ok(())
}
