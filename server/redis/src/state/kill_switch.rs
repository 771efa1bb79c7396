//! Lets other threads watch the request that a thread is executing, and stop it.
//!
//! The executing thread looks at the switch whenever it charges its [budget](super::budget). A stop
//! names the request that it is meant for, so one that comes too late does not hit the next.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use strandline_replication::group::NodeId;

use crate::error::CommandError;

/// The longest time that a request may run. Limits on work units and instructions do not bound that
/// time, because one of them can wait for the disk or copy a long string.
pub const TIME_MAX: Duration = Duration::from_secs(60);

/// The longest time that a request may hold up a replicated group without [`Running::progress`].
pub const IDLE_TIME_MAX: Duration = Duration::from_secs(10);

/// The bits of [`Inner::stop`] that hold the cause.
const CAUSE_BITS: u32 = 3;

/// The reason why a request is stopped. It is displayed as the error reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Cause {
    /// `SCRIPT KILL` or `FUNCTION KILL`
    #[error("ERR Script killed by user with SCRIPT KILL...")]
    Killed = 1,
    /// It has run for [`TIME_MAX`].
    #[error(
        "ERR the request exceeded the limit of {} seconds; nothing was written",
        TIME_MAX.as_secs()
    )]
    TooSlow,
    /// It has made no progress for [`IDLE_TIME_MAX`].
    #[error(
        "ERR the request held up its group for {} seconds without progress; nothing was written",
        IDLE_TIME_MAX.as_secs()
    )]
    NoProgress,
    /// Its node is shutting down.
    #[error("ERR the request was stopped because its node is shutting down; nothing was written")]
    Shutdown,
    /// Its client is gone, or its node no longer leads the group.
    #[error("ERR the request was stopped because it cannot be answered; nothing was written")]
    Abandoned,
}

impl Cause {
    const ALL: [Self; 5] =
        [Self::Killed, Self::TooSlow, Self::NoProgress, Self::Shutdown, Self::Abandoned];
}

impl From<Cause> for CommandError {
    fn from(cause: Cause) -> Self {
        CommandError::Aborted(cause.to_string())
    }
}

/// The executor writes these fields for every request, so they get a cache line of their own.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Inner {
    is_running: AtomicBool,
    request: AtomicU64,
    client: AtomicU64,
    /// The id of the client's node, or 0 for this one.
    origin: AtomicU64,
    progress: AtomicU64,
    /// The number of the last request that was stopped, followed by the cause.
    stop: AtomicU64,
}

/// The request that is being executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Running {
    /// A number that no other request of this switch has.
    pub request: u64,
    /// The id of its client on that client's node, if it has one.
    pub client: Option<u64>,
    /// The node that has forwarded it, unless it comes from this one.
    pub origin: Option<NodeId>,
    /// A number that changes while the request reads elements or adds data. Both have size limits,
    /// so such a request is getting closer to its end.
    pub progress: u64,
}

/// The switch of one thread that executes requests. Clones refer to the same switch.
#[derive(Clone, Debug, Default)]
pub struct KillSwitch(Arc<Inner>);

impl KillSwitch {
    /// Notes that the next request starts. No client has the id 0.
    pub fn begin(&self, client: u64) {
        self.begin_from(None, client);
    }

    /// Like [`begin`](Self::begin), for a client that may be connected to another node.
    pub(crate) fn begin_from(&self, origin: Option<NodeId>, client: u64) {
        let Inner { is_running, request, .. } = &*self.0;
        self.0.client.store(client, Ordering::Relaxed);
        self.0.origin.store(origin.map_or(0, |node| node.0), Ordering::Relaxed);
        request.store(request.load(Ordering::Relaxed) + 1, Ordering::Release);
        is_running.store(true, Ordering::Release);
    }

    /// Notes that no request is being executed.
    pub fn end(&self) {
        self.0.is_running.store(false, Ordering::Release);
    }

    pub(super) fn note_progress(&self) {
        let progress = &self.0.progress;
        progress.store(progress.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
    }

    /// Returns the request that is being executed, if there is one.
    pub fn running(&self) -> Option<Running> {
        self.0.is_running.load(Ordering::Acquire).then(|| Running {
            request: self.0.request.load(Ordering::Acquire),
            client: Some(self.0.client.load(Ordering::Relaxed)).filter(|client| *client != 0),
            origin: Some(NodeId(self.0.origin.load(Ordering::Relaxed))).filter(|node| node.0 != 0),
            progress: self.0.progress.load(Ordering::Relaxed),
        })
    }

    /// Stops the request with this number, unless it has ended.
    pub fn stop(&self, request: u64, cause: Cause) {
        self.0.stop.fetch_max(request << CAUSE_BITS | cause as u64, Ordering::Relaxed);
    }

    /// Stops the current request.
    pub fn stop_current(&self, cause: Cause) {
        self.stop(self.0.request.load(Ordering::Acquire), cause);
    }

    /// Returns why the current request must stop, if it must.
    #[inline]
    pub fn cause(&self) -> Option<Cause> {
        let stop = self.0.stop.load(Ordering::Relaxed);
        if stop >> CAUSE_BITS != self.0.request.load(Ordering::Relaxed) {
            return None;
        }
        Cause::ALL.into_iter().find(|cause| *cause as u64 == stop % (1 << CAUSE_BITS))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stop_reaches_only_the_request_that_it_names() {
        let switch = KillSwitch::default();
        assert_eq!((switch.running(), switch.cause()), (None, None));

        switch.begin(7);
        let first = switch.running().unwrap();
        switch.stop(first.request, Cause::TooSlow);
        assert_eq!((first.client, switch.cause()), (Some(7), Some(Cause::TooSlow)));

        switch.begin(0);
        switch.stop(first.request, Cause::Abandoned);
        assert_eq!(switch.cause(), None);

        switch.stop_current(Cause::Killed);
        switch.stop(first.request, Cause::Abandoned);
        assert_eq!(switch.cause(), Some(Cause::Killed));
    }
}
