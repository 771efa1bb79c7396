//! Starts and stops the server, connects its parts, and runs its housekeeping.

mod caches;
mod full_disk;
pub(crate) mod host;
pub mod housekeeping;
mod import_watch;
mod mark_watch;
pub(crate) mod member;
mod password;
mod slot_watch;
pub mod start;
