//! Whether a replica of a cluster node can serve clients. The monitor decides that, and the
//! connections read its verdict.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::sync::lock;

/// The reason why requests through a replica fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    Stopped,
    HungDisk,
    /// It is behind, because the leader withholds the entries that it cannot store.
    FullDisk,
    Behind,
    NoLeader,
    /// The node has no lease on the users.
    Unconfirmed,
}

impl Fault {
    /// Returns the reason as clients and operators read it.
    pub(crate) fn text(self) -> &'static str {
        match self {
            Fault::Stopped => "a replica on this node has stopped or is corrupt",
            Fault::HungDisk => "the disk of this node does not complete writes",
            Fault::FullDisk => "this node has fallen behind, because its disk is full",
            Fault::Behind => "this node is far behind its leader",
            Fault::NoLeader => "this node knows no leader, or cannot reach it",
            Fault::Unconfirmed => "no majority confirms the users and settings of this node",
        }
    }
}

/// The monitor's last verdict on one replica.
#[derive(Debug, Default)]
pub(crate) struct Fitness {
    fault: Mutex<Option<Fault>>,
    is_avoided: AtomicBool,
    is_given_up: AtomicBool,
}

impl Fitness {
    pub(crate) fn fault(&self) -> Option<Fault> {
        *lock(&self.fault)
    }

    /// Whether new requests should use another replica.
    pub(super) fn is_avoided(&self) -> bool {
        self.is_avoided.load(Ordering::Relaxed)
    }

    /// Whether the fault has lasted so long that the clients which wait here must leave.
    pub(crate) fn is_given_up(&self) -> bool {
        self.is_given_up.load(Ordering::Relaxed)
    }

    pub(crate) fn set(&self, fault: Option<Fault>, is_avoided: bool, is_given_up: bool) {
        assert!(fault.is_some() || !is_given_up, "only a replica with a fault is given up");

        *lock(&self.fault) = fault;
        self.is_avoided.store(is_avoided, Ordering::Relaxed);
        self.is_given_up.store(is_given_up, Ordering::Relaxed);
    }
}
