//! Stops a replica as a server does for planned maintenance, and checks that no client is affected.
//!
//! 1. In half of the cases, the replica is first told to resign, which transfers its leadership.
//! 2. Up to 100 ms later, it is told to stop.
//! 3. It keeps running until `may_close` is true, and is then closed and restarted.
//!
//! Unless the shutdown has taken `PATIENCE` or longer, the replica must close without leading other
//! members, and without leaving the outcome of a write unknown.
//!
//! A scenario starts this with `restart_with_handover`. Each tick then calls `close_if_stopped`.

use strandline_disk::sync::lock;
use strandline_replication::group::{Effects, Failure, Input};

use super::node::host_of_node;
use super::{ProcessEvent, Scenario, World};
use crate::world::time::MILLISECOND;
use crate::world::violation::{CheckResult, ensure};

/// A stopping replica waits for at least this long before it gives up, by its own clock.
const PATIENCE: u64 = 500 * MILLISECOND;

impl<S: Scenario> World<S> {
    /// Begins the planned restart of a running replica.
    pub fn restart_with_handover(&mut self, id: S::Address) {
        // A program can also close a single group, without resigning first.
        if self.random.chance(500) {
            self.schedule_in(id, 0, ProcessEvent::Resign);
        }
        let delay = self.random.below(100 * MILLISECOND);
        self.schedule_in(id, delay, ProcessEvent::Stop);
    }

    pub(super) fn begin_stop(&mut self, id: S::Address) -> CheckResult {
        let now_us = self.nodes[&id].now(self.queue.now()).steady_us;
        self.process_mut(id).expect("the replica runs").stopping_since_us.get_or_insert(now_us);
        self.step(id, Input::Stop)?;
        self.close_if_stopped(id)
    }

    /// Closes a replica whose shutdown is over, and schedules its next start.
    pub(super) fn close_if_stopped(&mut self, id: S::Address) -> CheckResult {
        let Some(process) = self.process(id) else { return Ok(()) };
        let Some(since_us) = process.stopping_since_us else { return Ok(()) };
        if !process.group.may_close() {
            return Ok(());
        }

        let waited_us = self.nodes[&id].now(self.queue.now()).steady_us.saturating_sub(since_us);
        let peers = process.group.replica().status().peers;
        let is_excused = waited_us >= PATIENCE;
        let has_followers = process.group.is_leader() && !peers.is_empty();
        ensure!(is_excused || !has_followers, Handover, "{id} closes while it leads");

        // Only the completions that the shutdown itself causes count.
        self.take_completions(id)?;
        let Some(process) = self.process_mut(id) else { return Ok(()) };
        let mut effects = Effects::default();
        process.group.abandon_requests(&mut effects);
        let has_unknown =
            lock(&process.completions).iter().any(|done| done.failure == Some(Failure::Unknown));
        ensure!(is_excused || !has_unknown, Handover, "{id} closes before a write is decided");

        self.take_completions(id)?;
        for (to, message) in effects.messages {
            self.send_message(id, host_of_node(to), &message)?;
        }
        self.close_and_restart(id);
        Ok(())
    }

    /// Closes a replica at once, and schedules its next start.
    pub fn close_and_restart(&mut self, id: S::Address) {
        self.stats.restarts += 1;
        let closed = self.node(id).close();
        self.trace(|| format!("{id} closes: {closed:?}"));
        let duration = 5 * MILLISECOND + self.random.below(300 * MILLISECOND);
        self.start_after(id, duration);
    }
}
