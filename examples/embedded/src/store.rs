//! Keeps files in a Strandline store, with one key for each chunk.
//!
//! A key is the name of the file, a zero byte and the offset in 20 digits. Keys are ordered, so a
//! scan of a prefix returns the chunks of one file from the first to the last.

use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::Write;
use std::path::{Path, is_separator};
use std::sync::Mutex;

use strandline::{Db, Keyspace};

use crate::Result;
use crate::input::Input;

const KEYSPACE: &str = "example-files";
/// Concurrent writes share a sync, so threads help even on one processor.
const THREADS_MAX: u64 = 16;

pub(crate) struct FileStore {
    db: Db,
    chunks: Keyspace,
}

impl FileStore {
    /// Opens or creates the store. After a crash, this is all that recovery takes.
    pub(crate) fn open(dir: &Path) -> Result<FileStore> {
        let db = Db::open(dir)?;
        let chunks = db.keyspace(KEYSPACE)?;
        Ok(FileStore { db, chunks })
    }

    /// Opens the store of an earlier run without changing any file.
    pub(crate) fn open_read_only(dir: &Path) -> Result<FileStore> {
        let db = Db::options().read_only(true).open(dir)?;
        let chunks = db.raw_keyspace(KEYSPACE)?.ok_or("the store belongs to another program")?;
        Ok(FileStore { db, chunks })
    }

    /// Leaves a store without files in `dir`, which must be new, empty or from an earlier run.
    pub(crate) fn prepare(dir: &Path) -> Result<()> {
        let refused = |error| {
            format!("cannot use {} ({error}); name a new directory with --store", dir.display())
        };
        if dir.read_dir().is_ok_and(|mut entries| entries.next().is_some()) {
            FileStore::open_read_only(dir).map_err(refused)?;
        }

        // The chunks of an earlier run would hide a lost write. Other keyspaces stay as they are.
        let store = FileStore::open(dir).map_err(refused)?;
        store.db.drop_keyspace(&store.chunks)?;
        store.db.keyspace(KEYSPACE)?;
        store.close()
    }

    /// Puts every chunk, and passes its checksum to `acknowledge` once it is durable.
    pub(crate) fn write(
        &self,
        input: &Input,
        acknowledge: impl Fn(u64) -> Result<()> + Sync,
    ) -> Result<()> {
        let chunks = Mutex::new(input.chunks());
        let next = || chunks.lock().expect("no thread panics").next();
        let work = || -> Result<()> {
            while let Some((file, offset)) = next() {
                let key = key(file.name(), offset);
                let value = file.read_chunk(offset)?;
                self.chunks.put(&key, &value)?; // Returns when the write is on disk.
                acknowledge(checksum(&key, &value))?;
            }
            Ok(())
        };

        // A small input gets fewer threads, so that some of it is still unwritten at the kill.
        let count = (input.writes() / 4).clamp(1, THREADS_MAX);
        std::thread::scope(|scope| {
            let threads: Vec<_> = (0..count).map(|_| scope.spawn(work)).collect();
            for thread in threads {
                thread.join().expect("no thread panics")?;
            }
            Ok(())
        })
    }

    /// Reads all chunks, and returns how many of `checksums` match none of them.
    pub(crate) fn count_missing(&self, mut checksums: HashSet<u64>) -> Result<usize> {
        for pair in self.chunks.iter() {
            let (key, value) = pair?;
            checksums.remove(&checksum(&key, &value));
        }
        Ok(checksums.len())
    }

    /// Writes the name of each file on a line.
    pub(crate) fn list(&self, output: &mut impl Write) -> Result<()> {
        // Each file has exactly one key that ends with offset 0.
        let first_chunk = key(Path::new(""), 0);
        for pair in self.chunks.iter() {
            let (key, _) = pair?;
            if let Some(name) = key.strip_suffix(first_chunk.as_slice()) {
                output.write_all(&[name, b"\n"].concat())?;
            }
        }
        Ok(())
    }

    /// Writes the content of one file.
    pub(crate) fn get(&self, name: &Path, output: &mut impl Write) -> Result<()> {
        if self.chunks.get(key(name, 0))?.is_none() {
            return Err(format!("the store has no file {}; try --list", name.display()).into());
        }

        for pair in self.chunks.prefix(prefix(name)) {
            let (_, value) = pair?;
            output.write_all(&value)?;
        }
        Ok(output.flush()?)
    }

    /// Returns how often the log has been synced.
    pub(crate) fn syncs(&self) -> Result<u64> {
        Ok(self.db.statistics()?.syncs)
    }

    pub(crate) fn close(self) -> Result<()> {
        Ok(self.db.close()?)
    }
}

fn prefix(name: &Path) -> Vec<u8> {
    // Every platform stores the same separator, so that each can read the store of another.
    let bytes = name.as_os_str().as_encoded_bytes().iter();
    let bytes = bytes.map(|byte| if is_separator((*byte).into()) { b'/' } else { *byte });
    bytes.chain([0]).collect()
}

fn key(name: &Path, offset: u64) -> Vec<u8> {
    [prefix(name), format!("{offset:020}").into_bytes()].concat()
}

/// The result is the same in every process of one build.
fn checksum(key: &[u8], value: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    (key, value).hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_and_a_changed_write_are_both_missing() {
        let dir = tempfile::tempdir().unwrap();
        let store = FileStore::open(dir.path()).unwrap();
        store.chunks.put("kept", "high").unwrap();
        store.chunks.put("changed", "low").unwrap();

        let checksums = ["kept", "changed", "lost"].map(|key| checksum(key.as_bytes(), b"high"));
        assert_eq!(store.count_missing(checksums.into()).unwrap(), 2);
    }
}
