//! The Redis state machine, and the interfaces through which commands read and write.

pub mod apply;
pub mod cache;
pub mod entry;
pub mod expiry;
pub mod machine;
pub mod reader;
