//! The public API: appending, waiting, reading and limits.

mod basics;
mod closing;
mod early_completion;
mod following;
mod full_disk;
mod large_appends;
mod many_logs;
mod nonblocking;
mod reserve_segment;
mod segment_sizing;
