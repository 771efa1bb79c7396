//! The interfaces through which commands read and write, and the format of their changes.
//!
//! A read handler gets a [`Reader`](reader::Reader) and a write handler gets an
//! [`Apply`](apply::Apply). Both implement [`Store`](budget::Store), through which collections read
//! their rows.

pub mod apply;
pub mod budget;
pub mod cache;
pub(crate) mod changed;
pub mod collection;
pub mod kill_switch;
pub mod overlay;
pub mod reader;
pub mod round;
mod rows;
pub mod seen_keys;
pub mod time;

pub use crate::clients::events;
