//! The interface of `REPLICAOF` for the other features.

use std::fmt::Write;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use serde::{Deserialize, Serialize};

use super::store::StandaloneStore;
use super::store::link_state::{Cause, LinkState};
use crate::config::{ConfigError, Origin, Target};
use crate::core::Core;
use crate::core::stats::Stats;

/// A server's state of `REPLICAOF`. A cluster node leaves it empty.
#[derive(Clone, Debug, Default)]
pub(crate) struct Replicaof(Option<Arc<StandaloneStore>>);

/// The other end of a `REPLICAOF` link.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Link {
    /// Its `HOST:PORT`.
    pub address: String,
    /// `online`, `snapshot` or `offline`.
    pub state: String,
    /// The entries that the follower lacks.
    pub lag_entries: u64,
}

impl Replicaof {
    pub(crate) fn of(store: StandaloneStore) -> Self {
        Self(Some(Arc::new(store)))
    }

    /// Returns the store if this is a standalone server.
    pub(crate) fn store(&self) -> Option<&Arc<StandaloneStore>> {
        self.0.as_ref()
    }

    /// Returns whether `REPLICAOF` replicates this group, so that no cluster map lists it.
    pub(crate) fn covers(&self, group: u64) -> bool {
        self.store().is_some_and(|store| store.id().0 == group)
    }

    /// Returns the primary that this server follows.
    pub(crate) fn primary(&self) -> Option<Target> {
        self.store()?.replication().follows()
    }

    /// Recomputes which commands are refused.
    pub(crate) fn refresh_admission(&self, core: &Core) {
        if let Some(store) = self.store() {
            store.refresh_admission(core);
        }
    }

    /// Saves a new user or password for the primary. A replica uses the saved ones, so a change of
    /// `masteruser` or `masterauth` fails if this does.
    pub(crate) fn save_login(
        &self,
        user: Option<&str>,
        password: Option<&str>,
    ) -> Result<(), ConfigError> {
        let Some(store) = self.store() else { return Ok(()) };
        store.replication().set_login(user, password).map_err(|error| ConfigError::Invalid {
            name: if password.is_some() { "masterauth" } else { "masteruser" },
            value: String::new(),
            expected: format!("it cannot be saved: {error}; nothing has changed"),
            origin: Origin::Command,
        })
    }

    /// Returns the received and the total bytes of a full sync that is in progress.
    pub(crate) fn full_sync(&self) -> Option<(u64, u64)> {
        let LinkState::Syncing(done, total) = self.store()?.replication().link() else {
            return None;
        };
        Some((done, total))
    }

    /// Describes the link to the primary.
    pub(crate) fn primary_link(&self) -> Option<Link> {
        let address = self.primary()?.to_string();
        let store = self.store()?;
        let own = store.engine().durable().0;
        let (state, lag_entries) = match store.replication().link() {
            LinkState::Up { durable, .. } => ("online", durable.0.saturating_sub(own)),
            LinkState::Syncing(..) => ("snapshot", 0),
            LinkState::Down { .. } => ("offline", 0),
        };
        Some(Link { address, state: state.into(), lag_entries })
    }

    /// Returns the name of a failed check and the reason, if this server does not follow its
    /// primary although it may be able to reach it.
    pub(crate) fn link_failure(&self) -> Option<(&'static str, String)> {
        self.primary()?;
        match self.store()?.replication().link() {
            LinkState::Down { cause: Cause::Diverged, reason, .. } => Some(("diverged", reason)),
            LinkState::Down { cause: Cause::Cycle | Cause::Other, reason, .. } => {
                Some(("following", reason))
            }
            _ => None,
        }
    }

    /// Describes the links to the replicas.
    pub(crate) fn replica_links(&self) -> Vec<Link> {
        let Some(store) = self.store() else { return Vec::new() };
        let own = store.engine().durable().0;
        let links = store.replicas().expected().into_iter().map(|replica| Link {
            address: format!("{}:{}", replica.host, replica.port),
            state: if replica.is_alive() { "online" } else { "offline" }.into(),
            lag_entries: own.saturating_sub(replica.durable.0),
        });
        links.collect()
    }

    /// Writes the fields of `INFO stats`. The snapshots between cluster nodes are not counted.
    pub(crate) fn write_stats(&self, stats: &Stats, out: &mut String) -> std::fmt::Result {
        if self.0.is_none() {
            return Ok(());
        }

        let Stats { full_syncs, partial_syncs, refused_syncs, .. } = stats;
        for (name, counter) in
            [("full", full_syncs), ("partial_ok", partial_syncs), ("partial_err", refused_syncs)]
        {
            write!(out, "sync_{name}:{}\r\n", counter.load(Ordering::Relaxed))?;
        }
        Ok(())
    }
}
