//! Reads durable records in order.

pub(crate) mod read_ahead;
pub(crate) mod reader;
pub(crate) mod sealed_segment;
