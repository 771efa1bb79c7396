//! The trait that an application implements to have its requests executed once, on the leader.

use std::sync::Arc;

use strandline_engine::{Engine, Result, View};

use crate::group::{ExecutorHealth, NodeId, ReplyBuffer, TimeUncertainty};

/// Receives the broadcasts of a group on one of its replicas. It must not block.
pub type Listener = Box<dyn Fn(&[u8]) + Send + Sync>;

/// Executes requests against the committed state plus its own uncommitted changes.
///
/// Unlike an [`Application`](crate::group::Application), it need not be deterministic.
pub trait Executor: Send {
    /// Returns a function that tells whether a request needs the executor, or `None` if all
    /// requests do. In each term, the leader logs proposals unchanged until the first request that
    /// needs the executor, and passes all later ones to the executor. This is called once.
    fn trigger(&self) -> Option<fn(&[u8]) -> bool> {
        None
    }

    /// Returns the state through which the executor shows its progress and reports that it cannot
    /// run commands, if another node should then take over. It needs a [`trigger`](Self::trigger).
    /// This is called once.
    fn health(&self) -> Option<Arc<ExecutorHealth>> {
        None
    }

    /// Forgets all uncommitted changes. The outcome of every round that was appended is known by
    /// now, so the committed state is complete.
    ///
    /// If the restart is within one term, `first_dropped` is the serial number of the first round
    /// whose replies were refused. It is `None` in a new term.
    fn restart(&mut self, first_dropped: Option<u64>);

    /// Forgets the state, such as blocked requests, of the clients of a node that has probably
    /// failed.
    fn forget(&mut self, _node: NodeId) {}

    /// Called before each round to say whether the executor must refuse requests that add data.
    /// Otherwise the log would refuse the whole round, including deletions that free space.
    fn set_disk_full(&mut self, _is_full: bool) {}

    /// Called before each round to say how wrong the times of its requests may be.
    fn set_time_uncertainty(&mut self, _uncertainty: TimeUncertainty) {}

    /// Called before each round with its term, and with the serial number of the last round that is
    /// known to be in the committed state.
    fn set_progress(&mut self, _term: u64, _installed: u64) {}

    /// Starts the round with this serial number, and returns the committed state that it reads.
    ///
    /// # Errors
    ///
    /// A storage error. It drops the round, as does an error of [`execute`](Self::execute).
    fn begin_round(&mut self, db: &Engine, serial: u64, time_ms: u64) -> Result<View>;

    /// Executes the first requests of a proposal, and appends their replies. It must execute at
    /// least one, unless it returns a [`load`](Progress::load).
    ///
    /// # Errors
    ///
    /// A storage error.
    fn execute(
        &mut self,
        view: &Arc<View>,
        work: Work<'_>,
        reply: ReplyBuffer<'_>,
    ) -> Result<Progress>;

    /// Whether the round is so large that it must end.
    fn is_full(&self) -> bool {
        false
    }

    /// If the round is too large for one entry, appends a command to `entry` and returns true. The
    /// command holds some of the round's changes, in a form that readers cannot see yet. This is
    /// called until it returns false, before `end_round`.
    fn write_part(&mut self, _entry: &mut Vec<u8>) -> bool {
        false
    }

    /// If the effects of the round need not be logged, removes and returns them. The round then
    /// ends without changes, and each replica's [`listener`](Self::listener) gets the bytes at most
    /// once.
    fn take_broadcast(&mut self) -> Option<Vec<u8>> {
        None
    }

    /// Returns the function that receives broadcasts on this replica. It is called once.
    fn listener(&self) -> Listener {
        Box::new(|_| {})
    }

    /// Ends the round. If it has changes, appends the command that installs them to `entry` and
    /// returns true.
    fn end_round(&mut self, _entry: &mut Vec<u8>) -> bool {
        false
    }

    /// Returns the bytes of memory that the round which has just ended occupies in addition to its
    /// entry and its replies. They count toward the limit of `held_len_max`.
    fn take_unlogged_len(&mut self) -> usize {
        0
    }

    /// Whether the executor needs a round even if no proposal is queued.
    fn has_work(&self) -> bool {
        false
    }

    /// Returns the bytes of entries and replies that may wait for their commit before no further
    /// round starts. It is asked after each round, and can only lower the group's own limit. With
    /// 1, the next round starts only once all earlier ones are settled.
    fn held_len_max(&self) -> usize {
        usize::MAX
    }

    /// Whether the executor keeps so much memory from earlier rounds that
    /// [`free_memory`](Self::free_memory) must be called if no further round follows.
    fn holds_memory(&self) -> bool {
        false
    }

    /// Frees the memory of earlier rounds. If `db` is `Some`, all of them are installed in it. If
    /// it is `None`, the executor will be [restarted](Self::restart) before its next round.
    fn free_memory(&mut self, _db: Option<&Engine>) {}

    /// Whether a request takes so little time that an event loop may execute it.
    fn is_brief(&self, request: &[u8]) -> bool;

    /// Returns a function that tells whether a request is *patient*. While a round runs for too
    /// long, queued requests are refused, but patient ones keep their place, because later requests
    /// must not overtake them. An example is the request that withdraws a blocked client. This is
    /// called once.
    fn patience_check(&self) -> fn(&[u8]) -> bool {
        |_| false
    }
}

/// The proposal that an [`Executor`] is to execute.
#[derive(Clone, Copy, Debug)]
pub struct Work<'a> {
    /// The requests. Each starts with an entry header.
    pub requests: &'a [Vec<u8>],
    /// The node that forwarded them, or `None` for this one.
    pub origin: Option<NodeId>,
    /// The group's time in Unix milliseconds.
    pub time_ms: u64,
    /// Whether the first request must read from the disk now instead of returning a
    /// `Progress::load`, because the proposal has been parked too often.
    pub must_wait: bool,
}

/// How far an [`Executor`] got with a proposal.
#[derive(Default)]
pub struct Progress {
    /// The number of requests that it executed.
    pub executed: usize,
    /// Whether they changed anything.
    pub has_written: bool,
    /// Reads the data that the next request needs into memory. It may block.
    pub load: Option<LoadJob>,
    /// Empty unless the executor rewrites the proposal, and otherwise one log entry for each
    /// request. Each entry must keep the seed from the header of its request, because a follower
    /// recognizes a proposal that it has forwarded by that seed.
    pub entries: Vec<Vec<u8>>,
}

pub(super) type LoadJob = Box<dyn FnOnce(&Engine) + Send>;
