//! Segment files: how they are created, tracked and removed.

pub(crate) mod create;
pub(crate) mod removal;
