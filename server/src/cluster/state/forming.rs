//! The state that a server keeps while it founds or joins a cluster.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use strandline_node::Joining;

use super::membership_file::{Membership, MembershipFile};
use crate::sync::lock;

/// The state with which a server founds or joins a cluster.
#[derive(Debug)]
pub(crate) struct Forming {
    pub(crate) joining: Arc<Joining>,
    /// The state that `CLUSTER` commands have set on a node without the setting `join`.
    saved: Option<(MembershipFile, Mutex<Membership>)>,
    /// Held while that is being changed.
    pub(crate) turn: tokio::sync::Mutex<()>,
}

impl Forming {
    pub(crate) fn new(
        joining: Arc<Joining>,
        saved: Option<(MembershipFile, Membership)>,
    ) -> Forming {
        let saved = saved.map(|(file, membership)| (file, Mutex::new(membership)));
        Forming { joining, saved, turn: Default::default() }
    }

    /// Returns whether the node has a cluster, even if the server has not started to use it yet.
    pub(crate) fn has_joined(&self) -> bool {
        self.joining.wait(Duration::ZERO).is_ok()
    }

    /// Releases the directory when the server has stopped.
    pub(crate) fn unlock(&self) {
        if let Some((file, _)) = &self.saved {
            file.unlock();
        }
    }

    /// Returns a copy of the saved state, unless the node has the setting `join`.
    pub(crate) fn get(&self) -> Option<Membership> {
        let (_, membership) = self.saved.as_ref()?;
        Some(lock(membership).clone())
    }

    /// Replaces the saved state durably. The caller holds [`turn`](Self::turn).
    pub(crate) fn set(&self, changed: Membership) -> Result<(), String> {
        let (file, membership) = self.saved.as_ref().expect("the caller has read the state");
        file.save(&changed).map_err(|error| format!("cannot save the change: {error}"))?;
        *lock(membership) = changed;
        Ok(())
    }
}
