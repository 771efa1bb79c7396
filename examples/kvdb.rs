//! Implements Parity's `kvdb` interface on a store, and runs that interface's own tests.
//!
//! ```text
//! cargo run --example kvdb
//! ```

use std::io;
use std::sync::Mutex;

use kvdb::{DBKeyValue, DBOp, DBTransaction, DBValue, IoStats, IoStatsKind, KeyValueDB};
use kvdb_shared_tests as suite;
use strandline::{Db, Keyspace};

/// A store with one keyspace for each column.
struct Columns {
    db: Db,
    columns: Vec<Keyspace>,
    /// The counts since the start, and since they were last asked for.
    counts: Mutex<[IoStats; 2]>,
}

impl Columns {
    fn new(db: Db, count: u32) -> strandline::Result<Self> {
        let columns = (0..count).map(|column| db.keyspace(&format!("column {column}")));
        let columns = columns.collect::<Result<_, _>>()?;
        Ok(Self { db, columns, counts: [IoStats::empty(), IoStats::empty()].into() })
    }

    fn column(&self, column: u32) -> io::Result<&Keyspace> {
        self.columns.get(column as usize).ok_or_else(|| io::Error::other("no such column"))
    }

    fn count(&self, add: impl Fn(&mut IoStats)) {
        for counts in self.counts.lock().expect("counting does not panic").iter_mut() {
            add(counts);
        }
    }
}

impl KeyValueDB for Columns {
    fn get(&self, column: u32, key: &[u8]) -> io::Result<Option<DBValue>> {
        let value = self.column(column)?.get(key).map_err(io::Error::other)?;
        self.count(|counts| {
            counts.reads += 1;
            counts.bytes_read += (key.len() + value.as_ref().map_or(0, |value| value.len())) as u64;
        });
        Ok(value.map(|value| value.to_vec()))
    }

    fn get_by_prefix(&self, column: u32, prefix: &[u8]) -> io::Result<Option<DBValue>> {
        Ok(self.iter_with_prefix(column, prefix).next().transpose()?.map(|(_, value)| value))
    }

    fn write(&self, transaction: DBTransaction) -> io::Result<()> {
        let (mut batch, mut bytes) = (self.db.batch(), 0);
        for op in &transaction.ops {
            let column = self.column(op.col())?;
            bytes += op.key().len();
            match op {
                DBOp::Insert { key, value, .. } => {
                    bytes += value.len();
                    batch.put(column, key, value)
                }
                DBOp::Delete { key, .. } => batch.delete(column, key),
                DBOp::DeletePrefix { prefix, .. } => batch.delete_prefix(column, prefix),
            }
            .map_err(io::Error::other)?;
        }
        batch.commit().map_err(io::Error::other)?;

        self.count(|counts| {
            counts.transactions += 1;
            counts.writes += transaction.ops.len() as u64;
            counts.bytes_written += bytes as u64;
        });
        Ok(())
    }

    fn iter<'a>(&'a self, column: u32) -> Box<dyn Iterator<Item = io::Result<DBKeyValue>> + 'a> {
        self.iter_with_prefix(column, &[])
    }

    fn iter_with_prefix<'a>(
        &'a self,
        column: u32,
        prefix: &'a [u8],
    ) -> Box<dyn Iterator<Item = io::Result<DBKeyValue>> + 'a> {
        match self.column(column) {
            Ok(column) => Box::new(column.prefix(prefix).map(|pair| {
                pair.map(|(key, value)| (key.into(), value.to_vec())).map_err(io::Error::other)
            })),
            Err(error) => Box::new(std::iter::once(Err(error))),
        }
    }

    fn io_stats(&self, kind: IoStatsKind) -> IoStats {
        let [overall, recent] = &mut *self.counts.lock().expect("counting does not panic");
        let counts = match kind {
            IoStatsKind::Overall => overall.clone(),
            IoStatsKind::SincePrevious => std::mem::replace(recent, IoStats::empty()),
        };
        IoStats { span: counts.started.elapsed(), ..counts }
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    type Test = fn(&dyn KeyValueDB) -> io::Result<()>;
    let tests: [(Test, u32); 9] = [
        (suite::test_put_and_get, 1),
        (suite::test_delete_and_get, 1),
        (suite::test_get_fails_with_non_existing_column, 1),
        (suite::test_write_clears_buffered_ops, 1),
        (suite::test_iter, 1),
        (suite::test_iter_with_prefix, 1),
        (suite::test_io_stats, suite::IO_STATS_NUM_COLUMNS),
        (suite::test_delete_prefix, suite::DELETE_PREFIX_NUM_COLUMNS),
        (suite::test_complex, 1),
    ];
    for (test, columns) in tests {
        let dir = tempfile::tempdir()?;
        test(&Columns::new(Db::open(&dir)?, columns)?)?;
    }
    println!("passed all {} tests of kvdb-shared-tests", tests.len());
    Ok(())
}
