//! Spreads a node's groups over several connections to each peer, and over their threads.
//!
//! One thread that reads every socket would limit a node with many busy groups. Each *stripe*
//! therefore has its own connections, queues and thread. A stripe costs nothing until a group uses
//! it, so a node with one group has one `links` thread and one connection to each peer.
//!
//! Groups are assigned to the stripes in turn: `stripe = (group id - 1) % count`. With four
//! stripes, groups 1 and 5 use stripe 0, which is called the *first* stripe.

use std::collections::BTreeMap;
use std::sync::{LazyLock, Mutex};

use strandline_replication::group::GroupId;

use crate::platform::task::Handle;
use crate::platform::thread;
use crate::sync::{RuntimeThread, lock};

/// The most stripes. A `links` thread does about a quarter of the work of a replicated write, so
/// four of them keep up with 16 cores. On a larger machine, they leave more of the work to the
/// groups' own threads.
const COUNT_MAX: u8 = 4;

/// This node's number of stripes. More of them than cores would only make the batches smaller.
static COUNT: LazyLock<u8> = LazyLock::new(|| {
    let cores = thread::cores();
    u8::try_from(cores).unwrap_or(u8::MAX).min(COUNT_MAX)
});

/// Identifies one of the connections from a node to a peer. The sender decides how many there are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stripe {
    number: u8,
    count: u8,
}

impl Stripe {
    /// The stripe of a connection that carries no group's messages, such as a call.
    pub(super) const ONLY: Stripe = Stripe { number: 0, count: 1 };

    /// Returns `None` unless `number` is below `count`, and that is at most 4.
    pub fn new(number: u8, count: u8) -> Option<Stripe> {
        (number < count && count <= COUNT_MAX).then_some(Stripe { number, count })
    }

    /// The stripe on which this node sends the messages of `group`.
    pub(crate) fn of(group: GroupId) -> Stripe {
        Stripe { number: number_of(group, *COUNT), count: *COUNT }
    }

    /// Whether this is the stripe that also carries all frames that belong to no group.
    pub(crate) fn is_first(self) -> bool {
        self.number == 0
    }

    pub(crate) fn carries(self, group: GroupId) -> bool {
        number_of(group, self.count) == self.number
    }

    pub(super) fn encode(self) -> [u8; 2] {
        [self.number, self.count]
    }
}

impl std::fmt::Display for Stripe {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.number.fmt(out)
    }
}

fn number_of(group: GroupId, count: u8) -> u8 {
    let number = group.0.wrapping_sub(GroupId::FIRST.0) % u64::from(count);
    u8::try_from(number).expect("it is below the count")
}

/// The threads of all stripes but the first, which uses the transport's own thread.
#[derive(Default)]
pub(super) struct StripeThreads(Mutex<BTreeMap<u8, RuntimeThread>>);

impl StripeThreads {
    /// Returns the runtime of a stripe, and starts its thread if necessary. It must be called on
    /// the transport's own thread, which also serves a stripe whose thread cannot be started.
    pub(super) fn runtime(&self, stripe: Stripe) -> Handle {
        if stripe.is_first() {
            return Handle::current();
        }

        let mut threads = lock(&self.0);
        if let Some(running) = threads.get(&stripe.number) {
            return running.runtime.clone();
        }
        match RuntimeThread::start(&format!("links-{stripe}"), std::future::pending()) {
            Ok(started) => threads.entry(stripe.number).or_insert(started).runtime.clone(),
            Err(error) => {
                tracing::warn!(%error, "cannot start another thread for the peer connections");
                Handle::current()
            }
        }
    }

    /// Ends the threads, and waits until their connections are closed.
    pub(super) fn stop(&self) {
        for thread in std::mem::take(&mut *lock(&self.0)).into_values() {
            // Only tasks can panic, and the runtime reports that to the transport's own thread.
            let _ = thread.stop();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_group_has_one_stripe_however_many_the_sender_has() {
        for group in (1..10).map(GroupId) {
            assert!(Stripe::of(group).carries(group));
            for count in 1..=COUNT_MAX {
                let stripes = (0..=count).filter_map(|number| Stripe::new(number, count));
                assert_eq!(stripes.filter(|stripe| stripe.carries(group)).count(), 1);
            }
        }
        assert!(Stripe::of(GroupId::FIRST).is_first());
        assert_eq!(Stripe::new(0, COUNT_MAX + 1), None);
    }
}
