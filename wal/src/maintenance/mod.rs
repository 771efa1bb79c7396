//! Work that is kept off the commit path: preallocation, footers, truncation and closing.

pub(crate) mod closing;
pub(crate) mod preallocation;
pub(crate) mod throttle;
pub(crate) mod truncation;
pub(crate) mod worker;
