//! The Redis state machine, and the interfaces through which commands read and write.
//!
//! A read handler gets a [`Reader`](reader::Reader) and a write handler gets an
//! [`Apply`](apply::Apply). Both implement [`Store`](budget::Store), through which collections read
//! their rows.

pub mod apply;
pub mod behaviour;
pub mod budget;
pub mod cache;
pub mod consistency;
pub mod entry;
pub mod events;
pub mod expiry;
mod growth;
pub mod machine;
pub mod random;
pub mod reader;
