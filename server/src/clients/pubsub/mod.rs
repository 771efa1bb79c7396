//! Publish and subscribe, and `MONITOR`, which is delivered in the same way.
//!
//! | part | job |
//! |---|---|
//! | `commands` | the subscription commands, `PUBSUB` and `MONITOR` |
//! | `delivery` | writes a subscriber's messages to its socket |
//! | `feeds` | brings the messages of other nodes' groups here, and slows publishers down |
//!
//! Two parts belong to other layers. `core/routing/subscriptions.rs` tells the nodes about each
//! other's subscriptions, which routing needs. `connection/commands/messages.rs` makes a connection
//! wait for other nodes when it subscribes or publishes.

mod commands;
mod delivery;
pub(crate) mod feeds;

pub(crate) use commands::{
    add_subscriptions, monitor, pubsub, remove_subscriptions, subscribe, topic_of, unsubscribe,
};
pub(crate) use delivery::evict_subscriber;
