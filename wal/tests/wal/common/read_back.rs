//! Helpers for reading a log.
use std::collections::BTreeMap;
use std::path::PathBuf;

use strandline_disk::simulated::SimulatedDisk;
use strandline_wal::frame::GroupHeader;
use strandline_wal::{Error, Lsn, Wal};

const BLOCK: usize = 4096;

/// The payload of each record, by LSN.
pub(crate) type Contents = BTreeMap<u64, Vec<u8>>;

/// Reads from `from` to the end or the first error. Every group that the reader returns must be
/// valid, and must follow the one before.
pub(crate) fn read_until_error(wal: &Wal, from: Lsn) -> (Contents, Option<Error>) {
    let mut reader = wal.reader(from);
    let mut found = Contents::new();
    loop {
        let records = match reader.next_records() {
            Ok(Some(records)) => records,
            end => return (found, end.err()),
        };
        for record in records.iter() {
            let (lsn, record) = record.unwrap();
            assert_eq!(lsn.0, from.0 + found.len() as u64, "records are consecutive");
            found.insert(lsn.0, record.payload.to_vec());
        }
    }
}

/// Returns the records from `from` onwards, all of which must be readable.
pub(crate) fn contents_from(wal: &Wal, from: Lsn) -> Contents {
    let (found, error) = read_until_error(wal, from);
    assert!(error.is_none(), "{error:?}");
    found
}

pub(crate) fn contents(wal: &Wal) -> Contents {
    contents_from(wal, wal.first())
}

/// Reads from `from` to the end, checks each record against `payload`, and returns the LSNs.
pub(crate) fn read(
    wal: &Wal,
    from: Lsn,
    payload: impl Fn(u64) -> Vec<u8>,
) -> Result<Vec<u64>, Error> {
    let (found, error) = read_until_error(wal, from);
    found.iter().for_each(|(lsn, found)| assert!(*found == payload(*lsn), "LSN {lsn}"));
    error.map_or(Ok(found.into_keys().collect()), Err)
}

/// Finds the group that starts at `lsn`, and returns its file, offset and header.
pub(crate) fn group_of(disk: &SimulatedDisk, log_id: u64, lsn: u64) -> (PathBuf, u64, GroupHeader) {
    let files = disk.files().into_iter().map(|file| file.path);
    for path in files.filter(|path| path.extension().is_some_and(|name| name == "segment")) {
        let content = disk.visible_content(&path).unwrap();
        for at in (BLOCK..content.len()).step_by(BLOCK) {
            let sequence = u64::from_le_bytes(content[at + 8..at + 16].try_into().unwrap());
            let offset = u64::try_from(at).unwrap();
            let group = GroupHeader::decode(&content[at..], log_id, sequence, offset);
            if let Ok(group) = group
                && group.count > 0
                && group.first.0 == lsn
            {
                return (path, offset, group);
            }
        }
    }
    panic!("no group starts at LSN {lsn}");
}
