//! The Redis state machine, and the interfaces through which commands read and write.
//!
//! A read handler gets a [`Reader`](reader::Reader) and a write handler gets an
//! [`Apply`](apply::Apply). Both implement [`Store`](budget::Store), through which collections read
//! their rows.

pub mod apply;
pub mod budget;
pub mod cache;
pub mod events;
pub mod expiry;
pub mod machine;
pub mod overlay;
pub mod random;
pub mod reader;
pub mod request;
pub mod round;
