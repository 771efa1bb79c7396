//! The public API: appending, waiting, reading and limits.

mod basics;
mod early_completion;
mod full_disk;
mod idle;
mod large_appends;
mod many_logs;
mod nonblocking;
mod pinned_records;
mod reserve_segment;
mod segment_sizing;
