//! One module per fuzz target. Each has a `run` function that takes the input.

pub(crate) mod entry;
pub(crate) mod log_model;
pub(crate) mod manifest;
pub(crate) mod record;
pub(crate) mod segment;
pub(crate) mod store_model;
pub(crate) mod table;
