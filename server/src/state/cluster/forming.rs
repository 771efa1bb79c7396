//! The membership of a node that `CLUSTER MEET` puts into a cluster.

use std::sync::{Arc, Mutex, PoisonError};

use strandline_node::Node;

use super::membership_file::{Membership, MembershipFile};
use crate::config::Config;
use crate::error;
use crate::state::Server;

type Attach = fn(&Arc<Server>, Node) -> error::Result<()>;

/// The state of a node that gets its node id from `CLUSTER MEET`.
#[derive(Debug)]
pub(crate) struct Forming {
    /// Starts everything that needs the node, once this server has one.
    pub(crate) attach: Attach,
    file: MembershipFile,
    membership: Mutex<Membership>,
    /// Held while the membership is being changed.
    pub(crate) turn: tokio::sync::Mutex<()>,
}

impl Forming {
    /// Reads or creates the state in the node's directory.
    pub(crate) fn open(config: &Config, attach: Attach) -> error::Result<Forming> {
        let dir = &config.dir;
        let (file, membership) = MembershipFile::open(dir)
            .map_err(|source| error::Error::Membership { dir: dir.to_owned(), source })?;
        Ok(Forming { attach, file, membership: Mutex::new(membership), turn: Default::default() })
    }

    /// Releases the directory when the server has stopped.
    pub(crate) fn close(&self) {
        self.file.unlock();
    }

    /// Returns a copy of the state.
    pub(crate) fn get(&self) -> Membership {
        self.membership.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Changes the state durably. The caller holds [`turn`](Self::turn).
    pub(crate) fn change(&self, change: impl FnOnce(&mut Membership)) -> Result<(), String> {
        let mut membership = self.get();
        change(&mut membership);
        self.file.save(&membership).map_err(|error| format!("cannot save the change: {error}"))?;
        *self.membership.lock().unwrap_or_else(PoisonError::into_inner) = membership;
        Ok(())
    }
}
