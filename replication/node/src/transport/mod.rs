//! Authenticated connections between the nodes of a cluster.

pub(crate) mod calls;
mod datagrams;
pub mod link;
pub mod peers;
pub mod secret;
mod stage;
mod stripe;
#[cfg(feature = "tls")]
pub mod tls;

pub use calls::{Greeter, Greeting};
pub use datagrams::DatagramStats;
pub use link::{Frame, FrameKind};
pub use peers::{Inbox, Peers, Security};
pub use secret::Secret;
pub use stage::{TlsStage, UnknownTlsStage};
pub use stripe::Stripe;
