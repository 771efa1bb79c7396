//! Prints a manifest as text, including the readable parts of a corrupt one.

use std::fmt::Write;
use std::path::Path;

use strandline_disk::Disk;

use super::edit::{Edit, Record, RecordBody, RecordPosition};
use super::replay::{HEADER_LEN, Header, proof_of_durability, record_at};
use super::{VALUES, read_file};
use crate::Result;

/// Describes the manifest at `path`, record by record. Corrupt records are reported and skipped.
///
/// # Errors
///
/// Only if the file cannot be read at all.
pub fn inspect_manifest(disk: &dyn Disk, path: &Path) -> Result<String> {
    let bytes = read_file(disk, path)?;
    Ok(describe(path, &bytes))
}

/// Describes the bytes of a manifest.
pub(super) fn describe(path: &Path, bytes: &[u8]) -> String {
    let mut out = String::new();
    let header = Header::decode(path, bytes);
    line(
        &mut out,
        0,
        match &header {
            Ok(header) => format!(
                "manifest {}, format version {}, {} base records from sequence {}",
                header.number, header.version, header.base_records, header.first_sequence
            ),
            Err(error) => format!("header: {error}"),
        },
    );

    // Without a valid header, the position of the first record cannot be checked.
    let mut expected = header
        .as_ref()
        .ok()
        .map(|header| RecordPosition { number: header.number, sequence: header.first_sequence });
    let mut offset = HEADER_LEN;
    while offset < bytes.len() {
        match record_at(bytes, offset) {
            Ok((Record { position, durable, body }, taken)) => {
                let is_misplaced = expected.is_some_and(|expected| expected != position);
                let note = if is_misplaced { " (does not belong here)" } else { "" };
                let what = match &body {
                    RecordBody::Marker => "marker".to_owned(),
                    RecordBody::Edit(edit) => describe_edit(edit),
                };
                let RecordPosition { number, sequence } = position;
                line(
                    &mut out,
                    offset,
                    format!("{number}/{sequence}{note}, durable {durable}: {what}"),
                );
                expected = Some(RecordPosition { number, sequence: sequence + 1 });
                offset += taken;
            }
            Err(reason) => {
                let next = (offset + 1..bytes.len()).find(|next| record_at(bytes, *next).is_ok());
                let proof =
                    expected.and_then(|position| proof_of_durability(bytes, offset + 1, position));
                let diagnosis = if proof.is_some() { "corrupt" } else { "torn tail, or corrupt" };
                let end = next.unwrap_or(bytes.len());
                line(&mut out, offset, format!("{diagnosis}, {} bytes: {reason}", end - offset));
                offset = end;
            }
        }
    }

    line(&mut out, bytes.len(), "end".into());
    out
}

fn line(out: &mut String, offset: usize, text: String) {
    writeln!(out, "{offset:08x}  {text}").expect("writing to a string cannot fail");
}

fn describe_edit(edit: &Edit) -> String {
    let mut out = format!("edit, next table {}", edit.next_table);
    let mut item = |text: String| {
        write!(out, "\n            {text}").expect("writing to a string cannot fail");
    };

    if let Some(flushed) = &edit.flushed {
        let len = flushed.machine_state.len();
        item(format!("flushed up to {}, machine state of {len} bytes", flushed.index));
    }
    for keyspace in &edit.keyspaces {
        let dropped = match keyspace.dropped {
            Some(index) => format!(", dropped at {index}"),
            None => String::new(),
        };
        let name = keyspace.name.escape_debug();
        item(format!(
            "keyspace {} \"{name}\" created at {}{dropped}",
            keyspace.id.0, keyspace.created
        ));
    }

    for (level, id) in &edit.removed {
        item(format!("remove table {} from {}", id.0, level_name(*level)));
    }
    for (level, table) in &edit.added {
        item(format!(
            "add table {}, written as {}, to {}: {} bytes, crc32 {:08x}, {} cells, \
             {} tombstones, indexes {}..={}, keys {} ..= {}",
            table.id.0,
            table.written_as.0,
            level_name(*level),
            table.size,
            table.checksum,
            table.cells,
            table.tombstones,
            table.index_min,
            table.index_max,
            key(&table.smallest),
            key(&table.largest)
        ));
        item(format!(
            "  digest {:016x}, points at {} bytes, purged up to {}",
            table.digest, table.pointed, table.purged
        ));
    }

    for (id, usage) in &edit.usage {
        item(format!(
            "value file {id} holds {} bytes, {} of them garbage",
            usage.bytes, usage.garbage
        ));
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
