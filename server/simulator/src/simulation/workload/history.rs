//! The history of client calls and their results, in real-time order.
//!
//! A call begins when the client first sends it and ends when the client learns the outcome. It
//! takes effect once, at some point in between. A write whose outcome is never learned may take
//! effect at any later time, or never.

use crate::simulation::workload::operation::Action;

/// The position of a call in the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallId(pub usize);

/// The request that a call makes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallKind {
    /// A linearizable read of a register.
    Read {
        /// The register.
        key: u16,
    },
    /// A read that may be stale by up to the run's staleness bound.
    Stale {
        /// The register.
        key: u16,
    },
    /// A write.
    Write(Action),
}

impl CallKind {
    /// Returns the register that the call accesses.
    pub fn key(self) -> u16 {
        match self {
            CallKind::Read { key } | CallKind::Stale { key } => key,
            CallKind::Write(action) => action.key(),
        }
    }
}

/// The result of a call as the client saw it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallResult {
    /// No answer arrived. The call may have taken effect, or may do so later.
    Unknown,
    /// The call was rejected and will never take effect.
    Rejected,
    /// The read returned this value, or 0 if the register does not exist.
    Found(u64),
    /// The write was executed.
    Done,
    /// The compare-and-swap found this value instead of the expected one.
    Mismatch(u64),
}

/// One client call and its result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Call {
    /// The client ID.
    pub client: u64,
    /// The client's sequence number for this write, or 0 for a read.
    pub number: u64,
    /// The request.
    pub kind: CallKind,
    /// The logical time at which the call began.
    pub began: u64,
    /// The logical time at which the client learned the outcome.
    pub ended: Option<u64>,
    /// The outcome.
    pub result: CallResult,
}

/// All calls of a run.
#[derive(Clone, Debug, Default)]
pub struct History {
    calls: Vec<Call>,
    /// The logical clock. It advances whenever a call begins or ends.
    moment: u64,
}

impl History {
    /// Records the start of a call.
    pub fn begin(&mut self, client: u64, number: u64, kind: CallKind) -> CallId {
        self.moment += 1;
        let (began, ended, result) = (self.moment, None, CallResult::Unknown);
        self.calls.push(Call { client, number, kind, began, ended, result });
        CallId(self.calls.len() - 1)
    }

    /// Records the outcome of a call.
    pub fn end(&mut self, call: CallId, result: CallResult) {
        self.moment += 1;
        let moment = self.moment;
        let call = &mut self.calls[call.0];
        assert!(call.ended.is_none(), "a call ends once");
        call.ended = Some(moment);
        call.result = result;
    }

    /// Returns one call.
    pub fn call(&self, call: CallId) -> &Call {
        &self.calls[call.0]
    }

    /// Returns all calls in the order in which they began.
    pub fn calls(&self) -> &[Call] {
        &self.calls
    }
}
