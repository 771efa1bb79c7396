//! Prints a manifest as text, including the readable parts of a corrupt one.
//!
//! `store-admin inspect` shows this text. An invalid record is certainly corrupt if a later record
//! states that it was durable. Otherwise it may be a write that a crash has torn.

use std::path::Path;

use strandline_disk::Disk;

use super::edit::{Edit, Record, RecordPosition};
use super::replay::{HEADER_LEN, Header, proof_of_durability, record_at};
use super::{VALUES, read_file};
use crate::table::TableMeta;
use crate::types::keyspace::Keyspace;
use crate::value::garbage::Usage;
use crate::{KeyspaceId, Result};

/// Describes the manifest at `path`, record by record. Corrupt records are reported and skipped.
///
/// # Errors
///
/// Only if the file cannot be read at all.
pub fn inspect_manifest(disk: &dyn Disk, path: &Path) -> Result<String> {
    Ok(describe(path, &read_file(disk, path)?))
}

/// Describes the bytes of a manifest.
pub(super) fn describe(path: &Path, bytes: &[u8]) -> String {
    let mut out = String::new();
    let mut line = |offset: usize, text: String| out += &format!("{offset:08x}  {text}\n");

    let header = Header::decode(path, bytes);
    let title = match &header {
        Ok(header) => format!(
            "manifest {}, format version {}, {} base records from sequence {}",
            header.number, header.version, header.base_records, header.first_sequence
        ),
        Err(error) => format!("header: {error}"),
    };
    line(0, title);

    // Without a valid header, the position of the first record cannot be checked.
    let mut expected = header.ok().map(Header::first_position);
    let mut offset = HEADER_LEN;
    while offset < bytes.len() {
        match record_at(bytes, offset) {
            Ok((Record { position, durable, edit }, taken)) => {
                let is_misplaced = expected.is_some_and(|expected| expected != position);
                let note = if is_misplaced { " (does not belong here)" } else { "" };
                let what = edit.as_ref().map_or("marker".into(), describe_edit);
                let RecordPosition { number, sequence } = position;
                line(offset, format!("{number}/{sequence}{note}, durable {durable}: {what}"));
                expected = Some(RecordPosition { number, sequence: sequence + 1 });
                offset += taken;
            }
            Err(reason) => {
                let next = (offset + 1..bytes.len()).find(|next| record_at(bytes, *next).is_ok());
                let proof =
                    expected.and_then(|position| proof_of_durability(bytes, offset + 1, position));
                let diagnosis = if proof.is_some() { "corrupt" } else { "torn tail, or corrupt" };
                let end = next.unwrap_or(bytes.len());
                line(offset, format!("{diagnosis}, {} bytes: {reason}", end - offset));
                offset = end;
            }
        }
    }

    line(bytes.len(), "end".into());
    out
}

fn describe_edit(edit: &Edit) -> String {
    let mut out = format!("edit, next table {}", edit.next_table);
    let mut item = |text: String| out += &format!("\n            {text}");

    if let Some(flushed) = &edit.flushed {
        let len = flushed.machine_state.len();
        item(format!("flushed up to {}, machine state of {len} bytes", flushed.index));
    }
    for Keyspace { id: KeyspaceId(id), name, created, dropped, former } in &edit.keyspaces {
        let name = name.escape_debug();
        let dropped = dropped.map_or(String::new(), |index| format!(", dropped at {index}"));
        item(format!("keyspace {id} \"{name}\" created at {created}{dropped}"));
        for (index, name) in former {
            let name = name.escape_debug();
            item(format!("keyspace {id} renamed from \"{name}\" at {index}"));
        }
    }

    for (level, id) in &edit.removed {
        item(format!("remove table {} from {}", id.0, level_name(*level)));
    }
    for (level, table) in &edit.added {
        let TableMeta { id, written_as, size, checksum, cells, tombstones, .. } = table;
        let TableMeta { index_min, index_max, digest, pointed, purged, .. } = table;
        let level = level_name(*level);
        let [smallest, largest] = [key(&table.smallest), key(&table.largest)];
        item(format!(
            "add table {id}, written as {written_as}, to {level}: {size} bytes, crc32 \
             {checksum:08x}, {cells} cells, {tombstones} tombstones, indexes \
             {index_min}..={index_max}, keys {smallest} ..= {largest}"
        ));
        item(format!("  digest {digest:016x}, points at {pointed} bytes, purged up to {purged}"));
        if table.trimmed > 0 {
            item(format!("  trimmed by about {} bytes before its first key", table.trimmed));
        }
    }

    for (id, Usage { bytes, garbage }) in &edit.usage {
        item(format!("value file {id} holds {bytes} bytes, {garbage} of them garbage"));
    }

    for tombstone in &edit.range_tombstones {
        let keys = format!("keys {} .. {}", key(&tombstone.range.start), key(&tombstone.range.end));
        item(if tombstone.is_none() {
            format!("forget the range tombstones of {keys}")
        } else {
            format!("range tombstone at {} for {keys}", tombstone.index)
        });
    }
    out
}

fn level_name(level: u8) -> String {
    if level == VALUES { "the value files".into() } else { format!("level {level}") }
}

/// Formats a full key as its keyspace and the start of the user's key.
fn key(full_key: &[u8]) -> String {
    const SHOWN: usize = 24;
    let (keyspace, key) = full_key.split_at(crate::types::key::KEYSPACE_LEN.min(full_key.len()));
    let number = keyspace.iter().fold(0_u32, |number, byte| (number << 8) | u32::from(*byte));
    let dots = if key.len() > SHOWN { ".." } else { "" };
    format!("{number}:\"{}{dots}\"", key.get(..SHOWN).unwrap_or(key).escape_ascii())
}
