//! Sockets, TLS and addresses, for the client ports, the HTTP port and the proxy.

pub(crate) mod addresses;
pub mod socket;
pub mod tls;

pub use addresses::{is_public, peer_address};
