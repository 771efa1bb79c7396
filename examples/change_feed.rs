//! Mirrors one keyspace into a second store, and resumes after a restart.
//!
//! The mirror saves the feed's position in the same batch as the changes, so it applies each commit
//! exactly once, wherever it crashes.

use strandline::{Change, Db, Position};

type Error = Box<dyn std::error::Error>;

/// Copies the commits that the mirror has not seen, and returns their number.
fn catch_up(source: &Db, mirror: &Db) -> Result<usize, Error> {
    let saved = match mirror.get("position")? {
        Some(bytes) => Position(u64::from_le_bytes(bytes[..].try_into()?)),
        None => Position::START,
    };
    let mut feed = match source.keyspace("users")?.changes(saved) {
        Err(strandline::Error::ChangesTrimmed { .. }) => {
            start_over(source, mirror)?;
            return catch_up(source, mirror);
        }
        feed => feed?,
    };
    let users = mirror.keyspace("users")?;

    let mut count = 0;
    // A long-running consumer would call `next_timeout` instead.
    while let Some(commit) = feed.try_next()? {
        let mut batch = mirror.batch();
        for change in commit.changes {
            match change {
                Change::Put { key, value, .. } => batch.put(&users, key, value)?,
                Change::Delete { key, .. } => batch.delete(&users, key)?,
                // This program never deletes a range of users or drops their keyspace.
                _ => {}
            }
        }
        batch.put(mirror, "position", commit.position.0.to_le_bytes())?;
        batch.commit()?;
        count += 1;
    }
    Ok(count)
}

/// Replaces the mirror by a snapshot, for a consumer that has fallen too far behind.
fn start_over(source: &Db, mirror: &Db) -> Result<(), Error> {
    let snapshot = source.snapshot();

    // The snapshot may include unsynced commits. Sync them, so that a power cut cannot leave the
    // mirror ahead of its source.
    source.sync()?;

    let users = mirror.keyspace("users")?;
    let mut ingestion = mirror.ingest();
    ingestion.delete_range(&users, ..)?;

    // Look the keyspace up in the snapshot. In `source`, it may have been renamed or replaced
    // since.
    for keyspace in snapshot.keyspaces()?.iter().filter(|keyspace| keyspace.name() == "users") {
        for pair in snapshot.iter(keyspace) {
            let (key, value) = pair?;
            ingestion.put(&users, key, value)?;
        }
    }

    ingestion.put(mirror, "position", snapshot.position().0.to_le_bytes())?;
    ingestion.commit()?;
    Ok(())
}

fn main() -> Result<(), Error> {
    let dir = tempfile::tempdir()?;
    let open_source = || Db::options().retain_commits(100_000).open(dir.path().join("source"));
    let mirror = Db::open(dir.path().join("mirror"))?;

    let source = open_source()?;
    source.keyspace("users")?.put("ada", "Lovelace")?;
    assert_eq!(catch_up(&source, &mirror)?, 1);
    source.keyspace("users")?.put("grace", "Hopper")?;
    source.close()?;

    let source = open_source()?;
    source.keyspace("users")?.delete("ada")?;

    // The feed has the put from before the restart, and the deletion.
    assert_eq!(catch_up(&source, &mirror)?, 2);

    let users = |db: &Db| db.keyspace("users")?.iter().collect::<Result<Vec<_>, _>>();
    assert_eq!(users(&mirror)?, users(&source)?);

    start_over(&source, &mirror)?;
    assert_eq!(users(&mirror)?, users(&source)?);
    println!("the mirror is at position {}", source.position());
    Ok(())
}
