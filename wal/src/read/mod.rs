//! Reads durable records in order.

pub(crate) mod follower;
pub(crate) mod iter;
pub(crate) mod read_ahead;
pub(crate) mod reader;
