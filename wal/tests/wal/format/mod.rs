//! The on-disk format and its optional structures.

mod footers;
mod golden;
mod large_records;
mod unknown_fields;
