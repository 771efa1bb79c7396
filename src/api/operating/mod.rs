//! The calls with which an operator backs up, watches and repairs a store.

#[cfg(feature = "backup")]
pub mod backup;
#[cfg(feature = "metrics")]
pub(crate) mod metrics;
pub(crate) mod salvage;
