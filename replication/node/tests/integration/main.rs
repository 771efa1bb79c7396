//! Integration tests that run nodes over real sockets and disks.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]
#![allow(clippy::unwrap_used)]

mod cluster;
mod control;
mod errors;
mod groups;
mod hosting;
mod links;
mod relay;
mod slow_link;
mod store;
