//! Recovery from lost or corrupt data, using the copies that peers hold.

pub(crate) mod rejoin;
pub(crate) mod repair;
pub(crate) mod replace;
pub(crate) mod tail;
