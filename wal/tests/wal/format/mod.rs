//! The on-disk format and its optional structures.

mod footers;
mod golden;
mod large_records;
mod tail_hints;
mod unknown_fields;
