//! The state and the commands of each client: its login, transaction, subscriptions and
//! tracking, and overload control.
//!
//! It also defines what the commands of all features work with. A handler receives a `Context` and
//! returns a `Next`. Nothing here reads a request or waits for a write; the
//! [`connection`](crate::connection) does that.

pub(crate) mod commands;
mod context;
mod next;
pub mod overload;
pub(crate) mod pubsub;
pub mod state;
pub(crate) mod takeover;

pub(crate) use context::{Audience, ClientState, Context, LaneState, ReplyMode};
pub(crate) use next::{Next, Result, Wait, coded_error, error};
