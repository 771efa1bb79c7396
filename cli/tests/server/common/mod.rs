//! Helpers shared by all tests.

pub(crate) mod directory;
pub(crate) mod process;
