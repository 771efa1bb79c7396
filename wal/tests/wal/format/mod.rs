//! The on-disk format and its optional structures.

mod end_of_log;
mod footers;
mod golden;
mod large_records;
mod unknown_fields;
