//! The plain data that all other folders share: errors, positions and reports.

pub(crate) mod error;
pub(crate) mod health;
pub(crate) mod leadership;
pub(crate) mod position;
pub(crate) mod statistics;
