//! The subscribers, tracking clients and blocked clients of one node, apart from their sockets and timers.
//!
//! No connection state is replicated. A published message reaches each node in a log entry or a
//! broadcast, and the node hands it to its own subscribers through its [`Broker`]. The reply to a
//! blocked client is in a log entry, and reaches it through its node's [`Waiters`].

mod broker;
pub mod events;
mod message_feed;
mod owned;
mod patterns;
mod relay;
#[cfg(test)]
mod tests;
mod tracking;
mod waiters;
mod window;

pub use broker::{
    Broker, CHANNEL_LEN_MAX, Counts, Frame, Message, Outlet, ReplicaFeed, Subscriber, Supply,
    Topic, check_channel, listed_len, may_get_events, subscribed_len,
};
pub use events::NotifyFlags;
pub use message_feed::{FeedQueue, Notice};
pub(crate) use message_feed::{FeedQueues, SlotNotice};
pub use owned::OwnedArgs;
pub use relay::{Relay, Relays};
pub(crate) use tracking::key_changes;
pub use tracking::{Inbox, Invalidation, Tracking, TrackingCounts};
pub use waiters::{Delivery, Interrupt, Ticket, Waiter, Waiters};
pub use window::Window;

pub(crate) use strandline_disk::sync::lock;

/// Wakes the task that has left its waker in `slot`, if there is one.
fn wake(slot: &mut Option<std::task::Waker>) {
    if let Some(waker) = slot.take() {
        waker.wake();
    }
}
