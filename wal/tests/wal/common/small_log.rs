//! A small log for corruption tests that uses every feature of the format: groups of one and
//! several records, empty and large records, markers, a truncated suffix, a recycled segment and
//! preallocated segments.
//!
//! `wal.prepare` does the background work, such as preallocating and recycling segments. With
//! `true`, it also writes the marker and the watermark of an idle log.

use super::*;

/// The state in which the process left the log.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum End {
    /// Closed cleanly.
    Closed,
    /// Killed after it had written a marker, which proves the last group durable.
    Idle,
    /// Killed right after the last commit, so nothing proves the last group durable.
    Killed,
}

/// A log that is not open, and its expected contents.
pub(crate) struct Log {
    pub disk: Arc<SimulatedDisk>,
    /// The payload of every record, by LSN.
    pub records: Contents,
    /// The first LSN whose durability is not proven by a later group, if any.
    pub unproven: Option<u64>,
}

impl Log {
    pub(crate) fn is_unproven(&self, lsn: u64) -> bool {
        self.unproven.is_some_and(|unproven| lsn >= unproven)
    }
}

/// Returns the payload of `lsn`. `turn` is 1 before the truncation and 2 after it, so that a
/// truncated record differs from the one that takes its LSN.
pub(crate) fn payload(lsn: u64, turn: u8) -> Vec<u8> {
    let len = match lsn % 9 {
        0 => 0,
        4 => 5000,
        7 => 12_000,
        other => usize::try_from(other * 13).unwrap(),
    };
    let mut payload = vec![u8::try_from(lsn).unwrap() ^ turn; len];
    Random::new(lsn << 8 | u64::from(turn)).fill(&mut payload[..len / 2]);
    payload
}

/// Writes the log, and leaves it in the state `end`.
pub(crate) fn written(end: End) -> Log {
    let (disk, wal) = create(1, small());
    let append = |count: usize, turn: u8| {
        let payloads = (wal.last().0 + 1..).take(count).map(|lsn| payload(lsn, turn));
        wal.wait(append_each(&wal, &payloads.collect::<Vec<_>>()).unwrap()).unwrap();
    };

    // Fill the first segment. It is later trimmed and recycled as the last one.
    while wal.stats().segments_in_use < 2 {
        append(3, 1);
    }
    let trimmed = wal.last().0 - 3;
    append(2, 1);
    wal.prepare(true).unwrap();
    append(4, 1);
    wal.truncate(Lsn(wal.last().0 - 3)).unwrap();
    let turned = wal.last().0 + 1;
    append(1, 2);
    wal.trim(Lsn(trimmed));
    wal.prepare(false).unwrap();
    while wal.stats().segments_in_use < 4 {
        append(2, 2);
    }
    append(1, 2);
    wal.prepare(true).unwrap();
    append(3, 2);
    append(1, 2);
    let last = wal.last().0;
    let first = wal.first().0;
    match end {
        End::Closed => wal.close().unwrap(),
        End::Idle => wal.prepare(true).unwrap(),
        End::Killed => {}
    }

    // Copy the disk now, because dropping `wal` closes the log cleanly.
    let disk = disk.fork(1);
    let turn = |lsn| if lsn < turned { 1 } else { 2 };
    let records = (first..=last).map(|lsn| (lsn, payload(lsn, turn(lsn)))).collect();
    Log { disk, records, unproven: (end == End::Killed).then_some(last) }
}
