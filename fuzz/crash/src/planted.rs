//! Values that can be recognised in any file, to check `Db::erase_deleted`.
//!
//! In a program that erases, each value starts with eight random bytes that no other has. They are
//! its *mark*. Compression leaves them as they are. After an erasure, no file of the store may have
//! the mark of a value that the model lacks.

use std::collections::BTreeSet;
use std::rc::Rc;

use strandline_disk::SimulatedDisk;

use crate::machine::STORE;
use crate::model::{Model, State};
use crate::outcome::{Result, ensure};
use crate::program::Filler;

/// The seeds of planted values follow this one. The runner's own values have lower ones.
pub(crate) const SEED_BASE: u64 = 1 << 40;

type Mark = [u8; 8];

/// The marks of values that must not be on disk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Marks(Rc<BTreeSet<Mark>>);

impl Marks {
    /// Returns the marks of those of the first `count` planted values that `state` lacks.
    pub(crate) fn deleted(count: u64, state: &State) -> Marks {
        let mark = |number| Filler { len: size_of::<Mark>(), seed: SEED_BASE + number }.bytes();
        let marks = (1..=count).filter_map(|number| mark(number).first_chunk().copied());
        Marks(Rc::new(marks.collect())).except(state)
    }

    /// Adds the marks of those of the first `count` planted values that a commit up to `position`
    /// has deleted.
    pub(crate) fn and_deleted_through(&self, count: u64, model: &Model, position: u64) -> Marks {
        // The history is newest first.
        let mut marks = Marks::deleted(count, model.state());
        let mut history = model.history();
        for version in history.by_ref() {
            marks = marks.except(&version.state);
            if version.position <= position {
                break;
            }
        }

        let earlier = history.flat_map(|version| version.state.values());
        let deleted =
            earlier.filter_map(<[u8]>::first_chunk).filter(|mark| marks.0.contains(*mark));
        Marks(Rc::new(deleted.chain(self.0.iter()).copied().collect()))
    }

    /// Returns the marks of the values that `state` lacks.
    pub(crate) fn except(&self, state: &State) -> Marks {
        let mut marks = BTreeSet::clone(&self.0);
        for live in state.values().filter_map(<[u8]>::first_chunk) {
            marks.remove(live);
        }

        // A value of 7 bytes has only the start of its mark, and in 1 of 256 files the next byte
        // completes it. With fewer than 4 bytes that chance is negligible.
        for short in state.values().filter(|value| (4..size_of::<Mark>()).contains(&value.len())) {
            marks.retain(|mark| !mark.starts_with(short));
        }
        Marks(Rc::new(marks))
    }

    /// Searches every file of the store.
    pub(crate) fn check_absent(&self, disk: &SimulatedDisk) -> Result {
        if self.0.is_empty() {
            return Ok(());
        }

        // Most bytes of a log are zero, and the other places rarely start like a mark.
        let mut starts = vec![false; 1 << 16];
        let start = |bytes: &[u8]| usize::from(u16::from_le_bytes([bytes[0], bytes[1]]));
        for mark in self.0.iter() {
            starts[start(mark)] = true;
        }
        let is_mark = |bytes: &[u8]| starts[start(bytes)] && self.0.contains(bytes);

        // The store cannot erase the free blocks of the device, which a power cut can expose.
        let files = disk.files().into_iter().filter(|file| !file.may_show_free_blocks);
        for file in files.filter(|file| file.path.starts_with(STORE)) {
            let bytes = disk.visible_content(&file.path).unwrap_or_default();
            let found = bytes.windows(size_of::<Mark>()).position(is_mark);
            ensure(found.is_none(), || {
                format!("{} has an erased value at {}", file.path.display(), found.unwrap_or(0))
            })?;
        }
        Ok(())
    }
}
