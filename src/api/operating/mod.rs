//! The calls with which an operator backs up, watches and repairs a store.

#[cfg(feature = "backup")]
pub mod backup;
pub(crate) mod erase;
#[cfg(feature = "metrics")]
pub(crate) mod metrics;
mod reports;
pub(crate) mod salvage;
