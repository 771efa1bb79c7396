//! Pointers: the cells that a table holds in place of large values.
//!
//! A pointer stores only the length of its value, in four bytes. The key and index of the cell
//! identify the value, on every replica and after every rewrite.
//!
//! A flush writes the value itself to a value file, under the same key and log index. Each value
//! file covers a range of indexes, so the index also selects the file (see `value/mod.rs`). The
//! length lets compaction count a dropped value as garbage without reading it.

use crate::types::key::{Cell, CellKind};

/// Returns the bytes that a value and its key count for in usage totals.
pub(crate) fn weight(full_key: &[u8], value_len: usize) -> u64 {
    u64::try_from(full_key.len().saturating_add(value_len)).unwrap_or(u64::MAX)
}

/// Encodes the pointer for `value`.
pub(crate) fn encode(value: &[u8]) -> [u8; 4] {
    u32::try_from(value.len()).expect("bounded by VALUE_LEN_MAX").to_le_bytes()
}

/// Decodes the value length from a pointer, or returns `None` if it is malformed.
pub(crate) fn value_len(pointer: &[u8]) -> Option<usize> {
    usize::try_from(u32::from_le_bytes(pointer.try_into().ok()?)).ok()
}

/// Returns the [`weight`] of the value that a cell points to, or 0 if the cell is not a pointer.
pub(crate) fn pointed(cell: &Cell<'_>) -> u64 {
    let len = value_len(cell.value).filter(|_| cell.kind == CellKind::Pointer);
    len.map_or(0, |len| weight(cell.key, len))
}
