//! Spreads a node's groups over several connections to each peer, and over their threads.
//!
//! One thread that reads every socket would limit a node with many busy groups. Each *stripe*
//! therefore has its own connections, queues and thread. A stripe costs nothing until a group uses
//! it, so a node with one group has one `links` thread and one connection to each peer.

use std::io;
use std::sync::Mutex;
use std::thread::JoinHandle;

use strandline_replication::group::GroupId;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

use crate::sync::lock;

/// The number of stripes, which is part of the peer protocol. A `links` thread has about a sixth of
/// the work of a replicated write, so four of them keep up with more than 16 cores.
pub(super) const STRIPE_COUNT: u8 = 4;

/// Identifies one of a node's connections to each peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stripe(u8);

impl Stripe {
    /// The stripe of the first group, which also carries all frames that belong to no group.
    pub const FIRST: Stripe = Stripe(0);

    /// The stripe that carries the messages of `group`.
    pub fn of(group: GroupId) -> Stripe {
        let number = group.0.wrapping_sub(GroupId::FIRST.0) % u64::from(STRIPE_COUNT);
        Stripe(u8::try_from(number).expect("it is below the count"))
    }

    pub(super) fn all() -> impl Iterator<Item = Stripe> {
        (0..STRIPE_COUNT).map(Stripe)
    }

    pub(super) fn from_number(number: u8) -> Option<Stripe> {
        (number < STRIPE_COUNT).then_some(Stripe(number))
    }

    pub(super) fn number(self) -> u8 {
        self.0
    }
}

/// The threads of all stripes but the first, which uses the transport's own thread.
#[derive(Default)]
pub(super) struct StripeThreads(Mutex<Vec<StripeThread>>);

struct StripeThread {
    stripe: Stripe,
    runtime: Handle,
    /// Dropping it ends the thread.
    stop: oneshot::Sender<()>,
    thread: JoinHandle<()>,
}

impl StripeThreads {
    /// Returns the runtime of a stripe, and starts its thread if necessary. It must be called on
    /// the transport's own thread, which also serves a stripe whose thread cannot be started.
    pub(super) fn runtime(&self, stripe: Stripe) -> Handle {
        if stripe == Stripe::FIRST {
            return Handle::current();
        }

        let mut threads = lock(&self.0);
        if let Some(running) = threads.iter().find(|running| running.stripe == stripe) {
            return running.runtime.clone();
        }
        match StripeThread::start(stripe) {
            Ok(started) => {
                let runtime = started.runtime.clone();
                threads.push(started);
                runtime
            }
            Err(error) => {
                tracing::warn!(%error, "cannot start another thread for the peer connections");
                Handle::current()
            }
        }
    }

    /// Ends the threads, and waits until their connections are closed.
    pub(super) fn stop(&self) {
        for StripeThread { stop, thread, .. } in std::mem::take(&mut *lock(&self.0)) {
            drop(stop);
            // Only tasks can panic, and the runtime reports that to the transport's own thread.
            let _ = thread.join();
        }
    }
}

impl StripeThread {
    fn start(stripe: Stripe) -> io::Result<StripeThread> {
        let (stop, stopped) = oneshot::channel();
        let (report, started) = std::sync::mpsc::channel();

        // The new thread builds the runtime, because the caller's thread must never drop one.
        let run = move || match Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => {
                let _ = report.send(Ok(runtime.handle().clone()));
                let _ = runtime.block_on(stopped);
                // A pending DNS lookup must not delay the shutdown.
                runtime.shutdown_background();
            }
            Err(error) => _ = report.send(Err(error)),
        };

        let thread = std::thread::Builder::new().name(format!("links-{}", stripe.0)).spawn(run)?;
        let runtime = started.recv().map_err(io::Error::other)??;
        Ok(StripeThread { stripe, runtime, stop, thread })
    }
}
