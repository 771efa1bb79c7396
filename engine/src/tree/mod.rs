//! The LSM tree: memtables and tables combined into one ordered, multi-version map.
//!
//! The tree has no log and no threads. `Engine` adds both.
//!
//! - [`lsm`] applies batches, `current` publishes them to readers, and `ingest` adds whole tables.
//! - [`work`] runs flushes and compactions, and `reclaim` decides when to flush early.
//! - [`view`], [`scan`] and [`visible`] serve reads, with help from `dead_ranges`.
//! - [`multi_get`] keeps the disk reads of many lookups in flight together.
//! - `puts_since` tells whether a range has been written since an index.
//! - [`scrub`] looks for latent corruption, and [`verify`] checks every file at once.
//! - `salvage` lists the keys around corrupt blocks and missing tables.

mod current;
mod dead_ranges;
mod estimate;
pub(crate) mod ingest;
pub(crate) mod lsm;
pub(crate) mod multi_get;
mod puts_since;
mod reclaim;
pub(crate) mod salvage;
pub(crate) mod scan;
pub(crate) mod scrub;
mod stats;
pub(crate) mod verify;
pub(crate) mod view;
pub(crate) mod visible;
pub(crate) mod work;

#[cfg(test)]
mod tests;
