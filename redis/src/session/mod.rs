//! Transactions, pub/sub and blocking commands, apart from their sockets and timers.
//!
//! No connection state is replicated. A [`Transaction`] is one log entry that carries its own
//! [`Guard`]s. A published message is a log entry that changes nothing, and each node hands it to
//! its own subscribers through its [`Broker`]. A blocked client waits in its own node's [`Waiters`]
//! and proposes an ordinary pop when a key has elements.

mod broker;
pub(crate) mod commands;
mod guard;
mod notifications;
#[cfg(test)]
mod tests;
pub(crate) mod transaction;
mod trial;
mod waiters;

pub use broker::{Broker, CHANNEL_LEN_MAX, Message, Outlet, Subscriber, Topic};
pub use commands::{BlockingRequest, check_channel};
pub use guard::{ChangeHistory, Guard};
pub use notifications::NotifyFlags;
pub use transaction::{OwnedArgs, TRANSACTION_LEN_MAX, Transaction};
pub use trial::{PublishedState, Trial};
pub use waiters::{Interrupt, Ticket, Waiter, Waiters};

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Ignores poisoning, because no panic can leave the guarded data inconsistent.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
