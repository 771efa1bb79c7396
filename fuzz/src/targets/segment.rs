//! Fuzzes opening a WAL with corrupt segment files.
//!
//! An input is either the start of a segment file or a corruption to apply to a valid log. The
//! target inspects, verifies, opens, reads, appends to and reopens the log. The records read must
//! match those written, without gaps. The kind of corruption determines whether all of them must be
//! present.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use strandline_disk::{Disk, SimulatedDisk};
use strandline_wal::frame::GroupHeader;
use strandline_wal::{Error, Lsn, Options, SegmentHeader, Wal, inspect_segment, verify};

use crate::corruption::{Corruption, edit, files, replace};
use crate::{Choices, seal};

const DIR: &str = "/log";
const SEGMENT_LEN: usize = 64 << 10;
const BLOCK_LEN: usize = 4096;
const LOG_ID: u64 = 7;

/// A valid log and the records that it holds.
pub(crate) struct Log {
    disk: Arc<SimulatedDisk>,
    records: Vec<(Lsn, Vec<u8>)>,
    /// True if a close marker follows the last group, so that no loss can pass for a torn tail.
    is_closed: bool,
}

impl Log {
    /// Returns the contents of the first segment file.
    pub(crate) fn first_segment(&self) -> Vec<u8> {
        self.disk.visible_content(&segments(&self.disk)[0]).expect("it was listed")
    }
}

/// Runs the `segment` target on one input.
pub(crate) fn run(input: &[u8]) {
    let mut choices = Choices::new(input);
    let logs = logs();
    match choices.below(logs.len() + 1).checked_sub(1) {
        // The rest of the input is the only segment, with recomputed checksums if `is_sealed`.
        None => {
            let is_sealed = choices.any::<bool>();
            let mut file = choices.rest().to_vec();
            file.resize(file.len().max(SEGMENT_LEN), 0);
            if is_sealed {
                seal::segment(&mut file);
            }
            let disk = SimulatedDisk::new(1);
            disk.create_dir_all(Path::new(DIR)).expect("a disk without faults");
            replace(&disk, &Path::new(DIR).join("0000000000000001.segment"), &file);
            exercise(&disk);
        }
        Some(number) => corrupt(&logs[number], &mut choices),
    }
}

fn corrupt(log: &Log, choices: &mut Choices<'_>) {
    let disk = log.disk.fork(1);
    let files = segments(&disk);
    let path = choices.pick(&files.iter().collect::<Vec<_>>());
    let mut file = disk.visible_content(path).expect("it was listed");
    let corruption = edit(choices, &mut file, BLOCK_LEN, seal::segment);
    replace(&disk, path, &file);
    let found = exercise(&disk);
    // Two cases allow no comparison. A forged file has valid checksums, so it may hold any records.
    // The loss of a whole segment can go unnoticed, because no other file refers to it.
    if corruption == Corruption::Forged || (corruption == Corruption::Disk && !has_any(&file, path))
    {
        return;
    }
    let Some((records, is_whole)) = found else {
        assert_ne!(corruption, Corruption::None, "a good log opens");
        return;
    };
    let first = records.first().map_or(Lsn(u64::MAX), |(lsn, _)| *lsn);
    let expected = log.records.iter().filter(|(lsn, _)| *lsn >= first);
    for (found, expected) in records.iter().zip(expected) {
        assert_eq!(found.0, expected.0, "records without a gap");
        assert!(found.1 == expected.1, "record {} has the wrong payload", found.0);
    }
    assert!(records.len() <= log.records.len(), "more records were read than written");

    // If the log is intact, or was closed and has one flipped bit, a read that reports no error
    // must return every record. Other corruption can look like a torn tail.
    let no_less =
        corruption == Corruption::None || (corruption == Corruption::Bit && log.is_closed);
    assert!(!no_less || !is_whole || records.len() == log.records.len(), "records are lost");
}

/// Returns true if the file still contains a valid segment header or group header.
fn has_any(file: &[u8], path: &Path) -> bool {
    let has_group = file.chunks(BLOCK_LEN).enumerate().skip(1).any(|(number, block)| {
        let offset = u64::try_from(number * BLOCK_LEN).expect("a short file");
        GroupHeader::decode(block, LOG_ID, seal::word_at(block, 8), offset).is_ok()
    });
    has_group || SegmentHeader::decode(file, path).is_ok_and(|header| header.is_some())
}

/// The records of a log.
type Records = Vec<(Lsn, Vec<u8>)>;

/// Exercises the log. If it opens, returns its records and whether reading reached the end.
fn exercise(disk: &Arc<SimulatedDisk>) -> Option<(Records, bool)> {
    for path in segments(disk) {
        let text = inspect_segment(&**disk, &path).expect("a file that is there is described");
        assert!(!text.is_empty());
    }
    let verified = verify(&**disk, Path::new(DIR));
    let (wal, recovery) = open(disk).ok()?;
    // Opening does not read older segments, so only verification can find an unknown format there.
    let verified = match verified {
        Err(Error::Unknown { .. } | Error::FormatVersion { .. }) => None,
        verified => Some(verified.expect("a log that opens can be verified")),
    };

    // `end` is the error that ended the reading, if any.
    let (records, end) = read(&wal);
    if end.is_none() {
        assert_eq!(records.last().map_or(recovery.last, |(lsn, _)| *lsn), recovery.last);
        // Verification skips past corruption and recovery may start after it, so a forged group can
        // give them different ends.
        let valid = verified.as_ref().filter(|verified| verified.corruptions.is_empty());
        let last = valid.map_or(recovery.last, |verified| verified.last);
        assert_eq!(last, recovery.last, "verify and recovery disagree on the last record");
    }
    assert!(
        end.is_none() || verified.is_none_or(|verified| !verified.corruptions.is_empty()),
        "verify missed corruption that a read found: {end:?}"
    );
    let last = wal.last();
    let Ok(lsn) = wal.append(b"one more").and_then(|lsn| wal.wait(lsn).map(|()| lsn)) else {
        return Some((records, end.is_none()));
    };
    assert_eq!(lsn.0, last.0 + 1);
    wal.close().expect("nothing fails here");
    let (wal, recovery) = open(disk).expect("a cleanly closed log reopens");
    assert_eq!(recovery.last, lsn);
    let again = read(&wal);
    assert!(again.0.starts_with(&records), "records changed after reopening");
    assert_eq!(again.1.is_some(), end.is_some());
    Some((records, end.is_none()))
}

fn open(disk: &Arc<SimulatedDisk>) -> strandline_wal::Result<(Wal, strandline_wal::Recovery)> {
    let options = Options {
        segment_size: 64 << 10,
        preallocated_segments: 1,
        background: false,
        new_log_id: LOG_ID,
        ..Options::default()
    };
    Wal::open(Arc::clone(disk) as _, Path::new(DIR), options)
}

/// Reads records until the end of the log or the first error, whose message it also returns.
fn read(wal: &Wal) -> (Records, Option<String>) {
    let mut records = Records::new();
    let mut reader = wal.reader(wal.first());
    let mut read_all = || -> Result<(), String> {
        while let Some(some) = reader.next_records().map_err(|error| error.to_string())? {
            for record in some.iter() {
                // Only a forged group can have a valid checksum over invalid records.
                let (lsn, record) = record.map_err(|refusal| refusal.to_string())?;
                records.push((lsn, record.payload.to_vec()));
            }
        }
        Ok(())
    };
    let error = read_all().err();
    (records, error)
}

fn segments(disk: &SimulatedDisk) -> Vec<PathBuf> {
    files(disk, ".segment")
}

/// Returns the valid logs, which are built once.
fn logs() -> &'static [Log] {
    static LOGS: OnceLock<Vec<Log>> = OnceLock::new();
    LOGS.get_or_init(|| vec![short(), torn(), long(), truncated(), large_groups()])
}

fn append(wal: &Wal, count: usize, len: usize) {
    for number in 0..count {
        let payload = vec![number.to_le_bytes()[0]; len + number];
        let lsn = wal.append(&payload).expect("a disk without faults");
        // Put two records in each group.
        if number % 2 == 1 {
            wal.wait(lsn).expect("a disk without faults");
        }
    }
}

/// Builds a log with `write`, syncs it, and kills its process. If `is_closed`, it is closed first.
fn written(write: impl Fn(&Wal), is_closed: bool) -> Log {
    let disk = SimulatedDisk::new(1);
    let (wal, _) = open(&disk).expect("a new log opens");
    write(&wal);
    wal.sync().expect("a disk without faults");
    let (records, _) = read(&wal);
    if is_closed {
        wal.close().expect("a disk without faults");
    }
    disk.kill();
    drop(wal);
    Log { disk, records, is_closed }
}

/// A cleanly closed log with one segment and a few groups.
pub(crate) fn short() -> Log {
    written(|wal| append(wal, 8, 30), true)
}

/// A log whose process was killed before it wrote the close marker.
fn torn() -> Log {
    written(|wal| append(wal, 7, 3000), false)
}

/// A log with several segments, the first of which is trimmed.
fn long() -> Log {
    let write = |wal: &Wal| {
        append(wal, 40, 5000);
        wal.trim(Lsn(15));
        append(wal, 20, 5000);

        // Do the background work of an idle log, which recycles the trimmed segment.
        wal.prepare(true).expect("a disk without faults");
        append(wal, 3, 10);
    };
    written(write, true)
}

/// A log with two segments, where the second truncates the end of the first.
pub(crate) fn truncated() -> Log {
    let write = |wal: &Wal| {
        append(wal, 10, 100);
        wal.truncate(Lsn(6)).expect("it is in the log");
        append(wal, 5, 200);
    };
    written(write, true)
}

/// A cleanly closed log with several segments of groups that span several blocks.
pub(crate) fn large_groups() -> Log {
    let write = |wal: &Wal| {
        append(wal, 8, 3000);
        wal.truncate(Lsn(7)).expect("it is in the log");
        append(wal, 9, 5000);
    };
    written(write, true)
}
