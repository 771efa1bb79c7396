//! The plain data that all other folders share: errors, positions, reports and settings.

pub(crate) mod error;
pub(crate) mod health;
#[cfg(feature = "replicated")]
pub(crate) mod node_options;
pub(crate) mod options;
pub(crate) mod statistics;
