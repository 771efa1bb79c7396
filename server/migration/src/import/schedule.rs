//! A queue of keys in the order of their expiry times, most of which is on disk.
//!
//! New entries are collected in memory, and then appended to a file as a sorted run. Only the first
//! entry of each run stays in memory. The file has no name, so no other process ever reads it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use strandline_cli_common::error::{Error, Result};

use super::places::Place;

/// The entries in memory become a run when they have this many bytes.
const RUN_LEN: usize = 4 << 20;
/// An entry starts with its time, its database and the length of its key, in 8 bytes each.
const HEADER_LEN: usize = 24;

type Entry = (i64, Place);

pub(super) struct Schedule {
    dir: PathBuf,
    file: File,
    file_len: u64,
    recent: BTreeSet<Entry>,
    recent_len: usize,
    /// The first entry of each run and its offset, and where the rest of the run is.
    runs: BTreeMap<(Entry, u64), Range<u64>>,
}

impl Schedule {
    pub(super) fn create(dir: PathBuf) -> Result<Schedule> {
        let file = tempfile::tempfile_in(&dir).map_err(Error::path("create a file in", &dir))?;
        let recent = BTreeSet::new();
        Ok(Schedule { dir, file, file_len: 0, recent, recent_len: 0, runs: BTreeMap::new() })
    }

    pub(super) fn push(&mut self, time_ms: i64, place: Place) -> Result<()> {
        let len = HEADER_LEN + place.1.len();
        if self.recent.insert((time_ms, place)) {
            self.recent_len += len;
        }
        if self.recent_len < RUN_LEN {
            return Ok(());
        }

        let mut bytes = Vec::with_capacity(std::mem::take(&mut self.recent_len));
        for (time_ms, (database, key)) in std::mem::take(&mut self.recent) {
            let header = [time_ms.cast_unsigned(), database, key.len() as u64];
            bytes.extend(header.map(u64::to_le_bytes).as_flattened());
            bytes.extend(key);
        }

        let start = self.file_len;
        self.file_len += bytes.len() as u64;
        let written = self.file.write_all_at(&bytes, start);
        written
            .and_then(|()| self.open_run(start..self.file_len))
            .map_err(Error::path("write a file in", &self.dir))
    }

    /// Returns the earliest time.
    pub(super) fn first(&self) -> Option<i64> {
        let stored = self.runs.keys().next().map(|(entry, _)| entry);
        stored.into_iter().chain(self.recent.first()).map(|entry| entry.0).min()
    }

    /// Removes and returns the earliest key, if its time is before `end_ms`.
    pub(super) fn pop_before(&mut self, end_ms: i64) -> Result<Option<Place>> {
        let Some(first) = self.first().filter(|first| *first < end_ms) else { return Ok(None) };
        if self.recent.first().is_some_and(|entry| entry.0 == first) {
            let (_, place) = self.recent.pop_first().expect("it has an entry");
            self.recent_len -= HEADER_LEN + place.1.len();
            return Ok(Some(place));
        }

        let (((_, place), _), rest) = self.runs.pop_first().expect("a run has the first entry");
        self.open_run(rest).map_err(Error::path("read a file in", &self.dir))?;
        Ok(Some(place))
    }

    /// Reads the first entry of a run, unless that is empty.
    fn open_run(&mut self, run: Range<u64>) -> io::Result<()> {
        if run.is_empty() {
            return Ok(());
        }

        let mut header = [[0; 8]; 3];
        self.file.read_exact_at(header.as_flattened_mut(), run.start)?;
        let [time_ms, database, len] = header.map(u64::from_le_bytes);
        let mut key = vec![0; len as usize];
        let key_start = run.start + HEADER_LEN as u64;
        self.file.read_exact_at(&mut key, key_start)?;

        let entry = (time_ms.cast_signed(), (database, key));
        self.runs.insert((entry, run.start), key_start + len..run.end);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_come_from_the_file_and_from_memory_in_the_order_of_their_times() {
        let mut schedule = Schedule::create(std::env::temp_dir()).unwrap();
        let place = |time: i64| (time.cast_unsigned() % 16, vec![time as u8; RUN_LEN / 40]);
        for time in (0..100).map(|number| number * 37 % 100) {
            schedule.push(time, place(time)).unwrap();
        }
        assert_eq!(schedule.runs.len(), 2);

        for time in 0..100 {
            assert!(schedule.pop_before(time).unwrap().is_none());
            assert!(schedule.pop_before(time + 1).unwrap() == Some(place(time)), "{time}");
        }
        assert_eq!(schedule.first(), None);
    }
}
