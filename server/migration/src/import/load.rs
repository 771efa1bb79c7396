//! Writes the keys of snapshots that have been checked.
//!
//! The snapshot of a Strandline or a Redis Cluster is sorted by slot. If the destination divides
//! its slots among several replication groups, that order would fill one group after another, and
//! its automatic rebalancing would keep moving slots away from the group being filled. For such a
//! destination, the snapshots are cut into chunks, and those are written in an order that fills all
//! groups at the same pace.
//!
//! If the destination has keys from an [earlier attempt](super::resume), each is read first, and is
//! written only if it differs.

use strandline_cli_common::error::Result;
use strandline_cli_common::output::print_error;
use strandline_cli_common::{interrupt, progress_bar};
use strandline_redis::rdb::{File, Record, Value};

use super::compare::{self, BATCH_KEYS, BATCH_LEN};
use super::destination::{Destination, command, quote};
use super::{Options, Report, Snapshot, expiry, keys, now_ms, refused};

/// A chunk has at least this many bytes. The planner tolerates a difference of about 1 MiB between
/// three empty groups.
const CHUNK_LEN_MIN: usize = 16 << 10;
/// Larger snapshots have larger chunks, so that there are about this many.
const CHUNKS_MAX: usize = 1 << 18;
/// A copied key that expires within this time is written again, because it could disappear first.
const LASTING_MS: i64 = 120_000;

/// Consecutive keys of a snapshot.
struct Chunk<'a> {
    start: File<'a>,
    /// The offset after its last key.
    end: usize,
}

/// Copies the wanted keys. Returns the database in which the stream after each snapshot starts.
pub(super) fn load(
    args: &Options,
    snapshots: &[Snapshot],
    destination: &mut Destination,
    report: &mut Report,
    is_wanted: impl Fn(&Record<'_>) -> bool,
) -> Result<Vec<u64>> {
    let is_divided = destination.is_divided();
    let mut loader = Loader { args, destination, report, batch: Vec::new(), batch_len: 0 };
    let mut each = |record| if is_wanted(&record) { loader.add(record) } else { Ok(()) };

    let databases = if is_divided {
        read_spread(args, snapshots, each)?
    } else {
        let files = snapshots.iter().map(|snapshot| snapshot.read("copying", args, &mut each));
        files.map(|file| Ok(file?.stream_database())).collect::<Result<_>>()?
    };

    loader.end_batch()?;
    destination.remove_receipts()?;
    Ok(databases)
}

/// Passes every key to `each`, in an order that does not favour any part of the snapshots.
fn read_spread<'a>(
    args: &Options,
    snapshots: &'a [Snapshot],
    mut each: impl FnMut(Record<'a>) -> Result<()>,
) -> Result<Vec<u64>> {
    let total_len: usize = snapshots.iter().map(|snapshot| snapshot.bytes.len()).sum();
    let chunk_len = CHUNK_LEN_MIN.max(total_len / CHUNKS_MAX);
    let mut chunks: Vec<Chunk<'a>> = Vec::new();
    let mut databases = Vec::new();
    for snapshot in snapshots {
        let first = chunks.len();
        let file = snapshot.read_with_places("ordering", args, |_, start, end| {
            match chunks[first..].last_mut() {
                Some(last) if last.end - last.start.offset() < chunk_len => last.end = end,
                _ => chunks.push(Chunk { start, end }),
            }
            Ok(())
        })?;
        databases.push(file.stream_database());
    }

    let bar = progress_bar(args.json).with_message("copying");
    bar.set_length(chunks.len() as u64);
    for at in spread_order(chunks.len()) {
        let Chunk { start: file, end } = &mut chunks[at];
        while file.offset() < *end {
            interrupt::check()?;
            let record = file.next_record().ok().flatten();
            each(record.ok_or_else(|| refused("the file has changed during the import".into()))?)?;
        }
        bar.inc(1);
    }
    bar.finish_and_clear();
    Ok(databases)
}

/// Returns the numbers below `count`, such that those so far are always spread evenly.
fn spread_order(count: usize) -> Vec<usize> {
    let mut order: Vec<usize> = (0..count).collect();
    order.sort_unstable_by_key(|at| at.reverse_bits());
    order
}

struct Loader<'a, 'b> {
    args: &'b Options,
    destination: &'b mut Destination,
    report: &'b mut Report,
    /// Keys of one database that the destination may have already.
    batch: Vec<Record<'a>>,
    batch_len: usize,
}

impl<'a> Loader<'a, '_> {
    fn add(&mut self, mut record: Record<'a>) -> Result<()> {
        if self.args.postpones {
            let postpone = |expire_ms| expiry::postpone(&record.key, expire_ms);
            record.expire_ms = record.expire_ms.map(postpone).transpose()?;
        }
        if record.expire_ms.is_some_and(expiry::has_passed) {
            self.report.expired += 1;
            if self.report.is_repeated && !self.args.merge {
                // An earlier copy can have the key with a later time.
                self.destination.select(record.database)?;
                self.destination.write(command(&[b"DEL", &record.key]), 0)?;
            }
            return Ok(());
        }
        if let Some(feature) = record.unsupported {
            print_error(format_args!("skipped key {}, which has {feature}", quote(&record.key)));
            self.report.unsupported += 1;
            return Ok(());
        }
        self.report.keys += 1;

        if self.args.postpones
            && let Some(payload) = expiry::postpone_fields(&record)?
        {
            self.report.postponed_hashes.insert((record.database, record.key.to_vec()));
            let value = Value::from_payload(&payload).unwrap_or(record.value);
            return keys::write(&Record { value, ..record }, self.destination);
        }
        if !self.report.is_repeated {
            return keys::write(&record, self.destination);
        }

        if self.batch.len() >= BATCH_KEYS
            || self.batch_len >= BATCH_LEN
            || self.batch.first().is_some_and(|first| first.database != record.database)
        {
            self.end_batch()?;
        }
        self.batch_len += record.len;
        self.batch.push(record);
        Ok(())
    }

    /// Writes the keys of the batch that the destination does not have yet.
    fn end_batch(&mut self) -> Result<()> {
        self.batch_len = 0;
        let batch = std::mem::take(&mut self.batch);
        let Some(first) = batch.first() else { return Ok(()) };
        self.destination.select(first.database)?;

        for (record, found) in batch.iter().zip(compare::find_copies(&batch, self.destination)?) {
            match (found, record.expire_ms) {
                (Some(found), wanted) if found == wanted => {}
                // Only the time differs, as it does after a switch has been prepared.
                (Some(Some(found)), Some(wanted)) if found > now_ms() + LASTING_MS => {
                    let time = wanted.to_string();
                    let expire = command(&[b"PEXPIREAT", &record.key, time.as_bytes()]);
                    self.destination.write(expire, 0)?;
                }
                _ => {
                    keys::write(record, self.destination)?;
                    continue;
                }
            }
            self.report.kept += 1;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_third_of_the_chunks_gets_far_ahead_of_another() {
        for count in [3, 999, 3 << 12, 30_003] {
            let mut written = [0_usize; 3];
            for at in spread_order(count) {
                written[3 * at / count] += 1;
                assert!(written.iter().all(|one| one.abs_diff(written[0]) <= 16), "{written:?}");
            }
            assert_eq!(written, [count / 3; 3]);
        }
    }
}
