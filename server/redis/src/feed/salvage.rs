//! Writes the intact keys of a store whose tables are partly corrupt or missing.
//!
//! A key is intact if the [engine](strandline_engine::View::salvage) finds its newest head, and its
//! whole value can be read.

use std::collections::BTreeSet;
use std::io::Write;
use std::path::PathBuf;

use strandline_engine::{Salvaged, Value};

use super::{Feed, FeedError, FeedState, LIBRARIES_SLOT, Result, write_key};
use crate::commands::dump;
use crate::encoding::databases::DATABASE_COUNT;
use crate::encoding::head::Head;
use crate::encoding::{DATA, key};
use crate::error::Failure;
use crate::rdb::{self, Writer};

/// The most names of keys that are reported.
const NAMES_MAX: usize = 20;

/// The keys and libraries that an RDB file of a damaged store lacks.
#[derive(Debug, Default)]
pub struct LeftOut {
    /// The files that could not be read completely.
    pub files: BTreeSet<PathBuf>,
    /// The number of keys that the store counts and that could not be read. Some may have expired.
    pub keys: u64,
    /// The first few names whose newest value is unknown. Some may have been deleted.
    pub names: Vec<Vec<u8>>,
    /// Whether the function libraries, if there are any, could not be read.
    pub has_libraries: bool,
}

impl LeftOut {
    /// Returns `None` and notes the file if `result` has failed on damage. Other errors pass.
    fn tolerate<T>(&mut self, result: Result<T>) -> Result<Option<T>> {
        let Err(FeedError::Store(error) | FeedError::Value(Failure::Store(error))) = &result else {
            return result.map(Some);
        };
        let Some(path) = error.damaged_file() else { return result.map(Some) };
        self.files.insert(path.into());
        Ok(None)
    }
}

/// Like [`Feed::write_snapshot`], but leaves out the keys that are not intact. The stores must be
/// closed to writers.
///
/// # Errors
///
/// If `out` fails, or a read fails for another reason than a damaged table.
pub fn write_intact(feeds: &[Feed], now_ms: u64, out: &mut dyn Write) -> Result<LeftOut> {
    let mut writer = Writer::new(out, rdb::Format::Redis7)?;
    let mut left_out = LeftOut::default();
    for feed in feeds {
        if feed.slots.contains(LIBRARIES_SLOT) {
            let libraries = left_out.tolerate(feed.sent.libraries())?;
            left_out.has_libraries |= libraries.is_none();
            for code in libraries.iter().flatten() {
                writer.library(code)?;
            }
        }

        let found = write_keys(feed, now_ms, &mut writer, &mut left_out)?;
        let databases = feed.shared.published.counters().databases;
        let stored: u64 = (0..DATABASE_COUNT).map(|number| databases.get(number).keys).sum();
        left_out.keys += stored.saturating_sub(found);
        left_out.files.extend(feed.shared.files_skipped_in_replay());
    }
    writer.finish()?;
    Ok(left_out)
}

/// Writes the intact keys of one group. Returns their number, including those that have expired.
fn write_keys(
    Feed { sent, slots, .. }: &Feed,
    now_ms: u64,
    writer: &mut Writer<'_>,
    left_out: &mut LeftOut,
) -> Result<u64> {
    let mut found = 0;
    for salvaged in sent.view.salvage(DATA) {
        let (data_key, row) = match salvaged? {
            Salvaged::Intact(key, row) => (key, Ok(row)),
            Salvaged::Uncertain { key, file } => (key, Err(file)),
            Salvaged::Unreadable { file, .. } => {
                left_out.files.insert(file);
                continue;
            }
        };
        let epoch = key::epoch_of(&data_key);
        let Some(database) = sent.epochs.iter().position(|own| *own == epoch) else { continue };

        let name = key::user_key(&data_key);
        let head = match row {
            Ok(row) => left_out.tolerate(read_whole(sent, row, now_ms))?,
            Err(file) => {
                left_out.files.insert(file);
                None
            }
        };
        match head {
            Some(head) => {
                found += 1;
                if slots.contains(key::slot_in(&data_key)) {
                    write_key(writer, &sent.view, (database, name), &head, now_ms)?;
                }
            }
            None if left_out.names.len() < NAMES_MAX => left_out.names.push(name.to_vec()),
            None => {}
        }
    }
    Ok(found)
}

/// Returns the head of a key, after reading all of its value. A key cannot be taken back once its
/// first piece is in the file.
fn read_whole(state: &FeedState, row: Value, now_ms: u64) -> Result<Head> {
    let head = Head::decode(row)?;
    if !dump::has_expired(&state.view, &head, now_ms)? {
        let mut discard = |piece: &mut Vec<u8>| -> Result {
            piece.clear();
            Ok(())
        };
        dump::export(&state.view, &head, now_ms, &mut discard)?;
    }
    Ok(head)
}
