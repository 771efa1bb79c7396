//! A scenario in which the writes of a killed process reach the disk late.
use std::path::Path;

use strandline_disk::SimulatedDisk;
use strandline_wal::{Error, Lsn, Wal};

use super::{DIR, options};

/// Kills a process with writes in flight, then appends from a new process. Fails if the new
/// process's records do not survive.
pub(crate) fn run(seed: u64) -> Result<(), String> {
    let disk = SimulatedDisk::new(seed);
    let open = || Wal::open(disk.mount(), Path::new(DIR), options()).map(|(wal, _)| wal);
    let to_text = |error: Error| error.to_string();
    let wal = open().unwrap();
    disk.set_stepped(true);
    for len in [100, 6000, 9000] {
        wal.append(&vec![1; len]).unwrap();
        wal.pump().unwrap();
    }
    disk.kill();
    drop(wal);
    disk.set_stepped(false);
    let mut wal = open().map_err(to_text)?;
    let first = wal.last().0 + 1;
    let records = (first..first + 12).map(|lsn| (lsn, vec![2; 700]));
    for (lsn, payload) in records.clone() {
        assert_eq!(wal.append(&payload).map_err(to_text)?, Lsn(lsn));
        wal.wait(Lsn(lsn)).map_err(to_text)?;
    }
    for _ in 0..2 {
        disk.kill();
        drop(wal);
        wal = open().map_err(to_text)?;
    }
    let mut found = Vec::new();
    let mut reader = wal.reader(Lsn(first));
    while let Some(more) = reader.next_records().map_err(to_text)? {
        let more = more.iter().map(|record| record.unwrap());
        found.extend(more.map(|(lsn, record)| (lsn.0, record.payload.to_vec())));
    }
    match found.into_iter().eq(records) {
        true => Ok(()),
        false => Err("the recovered records differ from the acknowledged ones".into()),
    }
}
