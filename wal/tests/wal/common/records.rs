//! Helpers with which the tests of the log write, read and check records.

use std::collections::BTreeMap;
use std::ops::Range;

use strandline_wal::record::{Kind, Record};
use strandline_wal::{Corruption, Error, Lsn, Reader, Repaired, Result, Wal};

/// The payload of each record, by LSN.
pub(crate) type Contents = BTreeMap<u64, Vec<u8>>;

/// Appends one record and waits until it is acknowledged.
pub(crate) fn commit(wal: &Wal, payload: &[u8]) -> Result<Lsn> {
    let lsn = wal.append(payload)?;
    wal.wait(lsn).map(|()| lsn)
}

/// Like [`commit`], for a record that must be accepted.
#[track_caller]
pub(crate) fn write(wal: &Wal, payload: &[u8]) -> Lsn {
    commit(wal, payload).unwrap()
}

/// Appends `payloads` in one call, without waiting.
pub(crate) fn append_each(wal: &Wal, payloads: &[Vec<u8>]) -> Result<Lsn> {
    wal.append_each(&payloads.iter().map(Vec::as_slice).collect::<Vec<_>>(), |_| ())
}

/// Appends a batch with the blocking call, or else by pumping the log until the non-blocking call
/// succeeds.
pub(crate) fn append_by(wal: &Wal, payloads: &[&[u8]], is_blocking: bool) -> Lsn {
    if is_blocking {
        return wal.append_each(payloads, |_| ()).unwrap();
    }

    super::wait_until("the append is accepted", || {
        let is_accepted = wal.try_append_each(payloads).unwrap().is_some();
        wal.pump().unwrap();
        is_accepted
    });
    wal.last()
}

/// Reads to the end or the first error. Every group that the reader returns must be valid, and
/// must follow the one before.
pub(crate) fn read_until_error(reader: &mut Reader) -> (Contents, Option<Error>) {
    let from = reader.next_lsn().0;
    let mut found = Contents::new();
    loop {
        let records = match reader.next_records() {
            Ok(Some(records)) => records,
            end => return (found, end.err()),
        };
        for record in records.iter() {
            let (lsn, record) = record.unwrap();
            assert_eq!(lsn.0, from + found.len() as u64, "out of order, but no error was reported");
            found.insert(lsn.0, record.payload.to_vec());
        }
    }
}

/// Returns the records from `from` onwards, all of which must be readable.
#[track_caller]
pub(crate) fn contents_from(wal: &Wal, from: Lsn) -> Contents {
    let (found, error) = read_until_error(&mut wal.reader(from));
    assert!(error.is_none(), "{error:?}");
    found
}

#[track_caller]
pub(crate) fn contents(wal: &Wal) -> Contents {
    contents_from(wal, wal.first())
}

/// Reads one durable record with a new reader, which has to seek.
pub(crate) fn read_one(wal: &Wal, lsn: u64) -> Result<Vec<u8>> {
    let records = wal.reader(Lsn(lsn)).next_records()?.expect("the record is durable");
    let (found, record) = records.iter().next().unwrap().unwrap();
    assert_eq!((found, records.first()), (Lsn(lsn), Lsn(lsn)));
    Ok(record.payload.to_vec())
}

/// Returns readers that pin the `count` oldest segments, so that they cannot be recycled. Each must
/// have four groups and must have been written before the log was opened.
pub(crate) fn hold_oldest(wal: &Wal, count: usize) -> Vec<Reader> {
    let reader_in = |segment| {
        let mut reader = wal.reader(wal.first());
        for _ in 0..=4 * segment {
            reader.next_records().unwrap().unwrap();
        }
        reader
    };
    (0..count).map(reader_in).collect()
}

/// Scrubs the whole log, and returns all corruption that is known afterwards.
pub(crate) fn scrub_all(wal: &Wal) -> Vec<Corruption> {
    while !wal.scrub(1 << 20).unwrap().finished {}
    wal.corruptions()
}

/// Offers `payloads` as the records from `first` onwards.
pub(crate) fn repair_with(wal: &Wal, first: u64, payloads: &[Vec<u8>]) -> Result<Repaired> {
    let records = payloads.iter().map(|payload| Record { kind: Kind::ENTRY, payload });
    wal.repair(Lsn(first), &records.collect::<Vec<_>>())
}

/// Returns a payload of `len` bytes that repeats `number`.
pub(crate) fn numbered(number: u64, len: usize) -> Vec<u8> {
    let mut payload = number.to_le_bytes().repeat(len.div_ceil(8));
    payload.truncate(len);
    payload
}

/// Records whose payload is a function of their LSN, so that a test need not remember them.
#[derive(Clone, Copy)]
pub(crate) struct Series(pub fn(u64) -> Vec<u8>);

impl Series {
    pub(crate) fn payload(self, lsn: u64) -> Vec<u8> {
        self.0(lsn)
    }

    /// Appends the next `count` records as one batch, without waiting.
    pub(crate) fn append(self, wal: &Wal, count: usize) -> Result<Lsn> {
        append_each(wal, &(wal.last().0 + 1..).take(count).map(self.0).collect::<Vec<_>>())
    }

    /// Appends the next record unless that would block.
    pub(crate) fn try_append(self, wal: &Wal) -> Result<Option<Lsn>> {
        wal.try_append_all(&[&self.payload(wal.last().0 + 1)])
    }

    /// Appends the next record and waits until it is acknowledged.
    pub(crate) fn commit(self, wal: &Wal) -> Result<Lsn> {
        commit(wal, &self.payload(wal.last().0 + 1))
    }

    /// Commits `count` records, each in a group of its own.
    #[track_caller]
    pub(crate) fn write(self, wal: &Wal, count: u64) {
        for _ in 0..count {
            self.commit(wal).unwrap();
        }
    }

    /// Commits records until `count` segments are in use.
    pub(crate) fn write_segments(self, wal: &Wal, count: usize) {
        while wal.stats().segments_in_use < count {
            self.write(wal, 1);
        }
    }

    /// Commits records until that fails, and returns the error.
    pub(crate) fn fill(self, wal: &Wal) -> Error {
        std::iter::repeat_with(|| self.commit(wal)).find_map(Result::err).unwrap()
    }

    /// Reads and checks records. Returns the last LSN read and the error that stopped the reader.
    pub(crate) fn read_on(self, reader: &mut Reader) -> (u64, Option<Error>) {
        let (found, error) = read_until_error(reader);
        for (lsn, payload) in found {
            assert!(payload == self.payload(lsn), "LSN {lsn} has the wrong payload");
        }
        (reader.next_lsn().0 - 1, error)
    }

    /// Reads and checks the records from `from` onwards, and returns the last LSN.
    pub(crate) fn read(self, wal: &Wal, from: u64) -> Result<u64> {
        let (last, error) = self.read_on(&mut wal.reader(Lsn(from)));
        error.map_or(Ok(last), Err)
    }

    /// Asserts that the log holds every record from `from` to its last one.
    #[track_caller]
    pub(crate) fn assert_intact(self, wal: &Wal, from: u64) {
        assert_eq!(self.read(wal, from).unwrap(), wal.last().0);
    }

    /// Whether a reader that seeks finds this record.
    pub(crate) fn is_found(self, wal: &Wal, lsn: u64) -> bool {
        read_one(wal, lsn).is_ok_and(|found| found == self.payload(lsn))
    }

    /// Offers the original records of this range for a repair.
    pub(crate) fn repair(self, wal: &Wal, lsns: Range<u64>) -> Result<Repaired> {
        repair_with(wal, lsns.start, &lsns.map(self.0).collect::<Vec<_>>())
    }
}
