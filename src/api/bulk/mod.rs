//! Operations on any amount of data: an [`ingest`]ion, and the [`migration`] of whole keyspaces. Both
//! keep their unfinished work in [`temporary`] keyspaces.

pub(crate) mod definition;
mod deleted_ranges;
pub(crate) mod ingest;
mod migration;
#[cfg(feature = "typed")]
pub(crate) mod recorded_types;
pub(crate) mod temporary;
