//! Copies a RocksDB database into a new store, with a keyspace for each column family.
//!
//! ```text
//! cargo run --release --example from_rocksdb -- ROCKSDB_DIRECTORY NEW_DIRECTORY
//! ```
//!
//! It reads through RocksDB's tool `ldb`, so it needs no RocksDB library. Without arguments it
//! copies a small sample of that tool's output.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use strandline::{Db, Durability, Keyspace};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// A batch is committed when its lines have this many bytes.
const BATCH_LEN: usize = 1 << 20;

fn main() -> Result<()> {
    match &std::env::args().skip(1).collect::<Vec<_>>()[..] {
        [] => copy_sample(),
        [source, target] => copy_database(source, target),
        _ => Err("usage: from_rocksdb ROCKSDB_DIRECTORY NEW_DIRECTORY".into()),
    }
}

fn copy_database(source: &str, target: &str) -> Result<()> {
    // The store gets its name only when it is complete, so nobody can open half a copy.
    let partial = format!("{}.partial", target.trim_end_matches('/'));
    if let Some(path) = [target, &partial].into_iter().find(|path| Path::new(path).exists()) {
        return Err(format!("{path} exists already").into());
    }
    let families = column_families(source)?;
    let db = Db::options().durability(Durability::Memory).open(&partial)?;

    for name in families {
        // `dump` would not do: some versions report success although a file is corrupt.
        let mut scan = ldb(source)
            .args([&format!("--column_family={name}"), "--hex", "scan"])
            .stdout(Stdio::piped())
            .spawn()?;
        let lines = BufReader::new(scan.stdout.take().ok_or("ldb has no output")?);
        let count = copy_pairs(&db, &db.keyspace(&name)?, lines);

        let status = scan.wait()?;
        let count = count?;
        if !status.success() {
            return Err(format!("ldb could not read {name}: {status}").into());
        }
        println!("{name}: {count} pairs");
    }

    // Closing makes the unsynced writes durable, and syncing the parent does so for the rename.
    db.close()?;
    std::fs::rename(&partial, target)?;
    if cfg!(windows) {
        // There, a new path becomes durable with a flush of a file below it, which opening does.
        return Ok(Db::open(target)?.close()?);
    }
    let parent = std::fs::canonicalize(target)?.join("..");
    Ok(std::fs::File::open(parent)?.sync_all()?)
}

fn ldb(source: &str) -> Command {
    let mut command = Command::new("ldb");
    command.arg(format!("--db={source}")).stderr(Stdio::inherit());
    command
}

fn column_families(source: &str) -> Result<Vec<String>> {
    let output = ldb(source).arg("list_column_families").output();
    let text =
        String::from_utf8(output.map_err(|error| format!("cannot run ldb: {error}"))?.stdout)?;

    let list = text.lines().find_map(|line| line.strip_prefix('{')?.strip_suffix('}'));
    let list = list.ok_or_else(|| format!("ldb finds no column families in {source}"))?;
    Ok(list.split(", ").map(String::from).collect())
}

/// Copies the output of `ldb --hex scan`, and returns the number of pairs.
fn copy_pairs(db: &Db, keyspace: &Keyspace, output: impl BufRead) -> Result<u64> {
    let mut batch = db.batch();
    let mut batch_len = 0;
    let mut count = 0;

    for line in output.lines() {
        let line = line?;

        // The separator depends on the version of `ldb`.
        let pair = line.split_once(" : ").or_else(|| line.split_once(" ==> "));
        let (key, value) = pair.ok_or_else(|| format!("ldb says: {line:.200}"))?;
        batch.put(keyspace, from_hex(key)?, from_hex(value)?)?;
        count += 1;
        batch_len += line.len();
        if batch_len >= BATCH_LEN {
            std::mem::replace(&mut batch, db.batch()).commit()?;
            batch_len = 0;
        }
    }

    batch.commit()?;
    Ok(count)
}

fn from_hex(text: &str) -> Result<Vec<u8>> {
    let invalid = || format!("not hexadecimal: {text:.200}");
    let digits = text.strip_prefix("0x").ok_or_else(invalid)?;
    let byte = |start| u8::from_str_radix(digits.get(start..start + 2)?, 16).ok();
    let bytes: Option<Vec<u8>> = (0..digits.len()).step_by(2).map(byte).collect();
    Ok(bytes.ok_or_else(invalid)?)
}

fn copy_sample() -> Result<()> {
    // The pairs are "io" = "hot" and "titan" = "".
    let output = "0x696F : 0x686F74\n0x746974616E : 0x\n";
    let db = Db::temporary()?;
    let moons = db.keyspace("moons")?;

    println!("moons: {} pairs", copy_pairs(&db, &moons, output.as_bytes())?);
    assert!(moons.get("io")?.is_some_and(|value| value == "hot") && moons.contains_key("titan")?);
    Ok(())
}
