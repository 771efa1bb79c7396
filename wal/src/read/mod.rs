//! Reads durable records in order.

pub(crate) mod mapped_segment;
pub(crate) mod read_ahead;
pub(crate) mod reader;
