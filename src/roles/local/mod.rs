//! A store that is the only copy of its data, and writes to the engine's own WAL.

pub(crate) mod journal;
