//! The commands that concern connections and users.

pub(crate) mod acl;
pub(crate) mod client;
pub(crate) mod connection;
