//! [`Server`]: the core together with the state of every feature.

use std::ops::Deref;
use std::sync::Arc;

use crate::backup::state::Backups;
use crate::clients::overload::Overload;
use crate::clients::session::feeds::FeedRegistry;
use crate::cluster::state::{ClusterState, Forming};
use crate::config::{self, Config, ConfigError, Target};
use crate::core::Core;
use crate::monitor::state::Monitor;
use crate::proxy::Breakers;
use crate::replicaof::store::StandaloneStore;

/// The whole of a server, as its connections see it. It dereferences to its [`Core`].
///
/// No feature knows this type. The dispatch of commands and the runtime pass each feature the core
/// and its own state.
#[derive(Debug)]
pub struct Server {
    pub(crate) core: Arc<Core>,
    /// The state of `REPLICAOF`, which only a standalone server has.
    standalone: Option<Arc<StandaloneStore>>,
    pub(crate) cluster: Arc<ClusterState>,
    pub(crate) backups: Arc<Backups>,
    /// The circuit breakers of the proxy.
    pub(crate) breakers: Arc<Breakers>,
    /// The changes that this node follows for its tracking clients.
    pub(crate) feeds: FeedRegistry,
    /// Rate limits and load shedding.
    pub(crate) overload: Arc<Overload>,
    pub(crate) monitor: Arc<Monitor>,
}

impl Deref for Server {
    type Target = Core;

    fn deref(&self) -> &Core {
        &self.core
    }
}

impl Server {
    /// Builds a standalone server around an open store.
    pub(crate) fn with_store(store: StandaloneStore, config: Config) -> Self {
        let core = Core::standalone(store.store().clone(), config);
        Self::new(core, Some(Arc::new(store)), None)
    }

    /// Builds a server that belongs to a cluster, or waits for one.
    pub(crate) fn for_cluster(forming: Forming, config: Config) -> Self {
        let core = Core::clustered(forming.joining.clone(), config);
        Self::new(core, None, Some(forming))
    }

    fn new(core: Core, standalone: Option<Arc<StandaloneStore>>, forming: Option<Forming>) -> Self {
        let core = Arc::new(core);
        let cluster = Arc::new(ClusterState::new(core.clone(), forming));
        let backups = Arc::new(Backups::new(core.clone()));
        let breakers = Arc::<Breakers>::default();

        let overload = Arc::<Overload>::default();
        overload.configure(&core.config());

        let monitor = Arc::new(Monitor {
            core: core.clone(),
            standalone: standalone.clone(),
            cluster: cluster.clone(),
            backups: backups.clone(),
            breakers: breakers.clone(),
            overload: overload.clone(),
            alerts: Default::default(),
            observed: Default::default(),
        });
        let feeds = FeedRegistry::default();
        Self { core, standalone, cluster, backups, breakers, feeds, overload, monitor }
    }

    /// Returns the store if this is a standalone server.
    pub fn standalone(&self) -> Option<&Arc<StandaloneStore>> {
        self.standalone.as_ref()
    }

    /// Returns the primary that this server follows after `REPLICAOF`.
    pub(crate) fn primary(&self) -> Option<Target> {
        self.standalone.as_ref()?.replication().follows()
    }

    /// Recomputes which commands are refused because of the state of `REPLICAOF`.
    pub(crate) fn refresh_admission(&self) {
        if let Some(store) = &self.standalone {
            store.refresh_admission(&self.core);
        }
    }

    /// Applies all changes of a `CONFIG SET` to the core and the features, or none.
    ///
    /// # Errors
    ///
    /// The error of the first invalid change.
    pub fn change_config(&self, changes: &[(String, String)]) -> Result<(), ConfigError> {
        let sets_masterauth = changes
            .iter()
            .any(|(name, _)| config::find(name).is_some_and(|found| found.name == "masterauth"));
        let mut has_new_target = false;

        self.core.replace_config(changes, |current, changed| {
            if let Some(store) = self.standalone.as_ref().filter(|_| sets_masterauth) {
                store.save_masterauth(&changed.masterauth)?;
            }
            self.overload.configure(changed);
            has_new_target = current.backup_to != changed.backup_to;
            Ok(())
        })?;

        if has_new_target {
            self.backups.forget_status();
        }
        self.refresh_admission();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use strandline_engine::DbOptions;
    use strandline_wal::disk::SimulatedDisk;

    use super::*;

    /// The client must not get `OK` while the replica keeps using the old password.
    #[test]
    fn masterauth_is_refused_if_it_cannot_be_saved() {
        let disk = SimulatedDisk::new(1);
        let store =
            StandaloneStore::open_on(disk.clone(), Path::new("/node"), DbOptions::default())
                .unwrap();
        let server = Server::with_store(store, Config::default());
        let replication = server.standalone().unwrap().replication();
        replication.follow(Target { host: "far".into(), port: 7 }, "old", None).unwrap();
        let change = [("masterauth".to_owned(), "new".to_owned())];
        disk.set_full(true);
        assert!(server.change_config(&change).is_err());
        assert_eq!((&*server.config().masterauth, &*replication.password()), ("", "old"));
        disk.set_full(false);
        server.change_config(&change).unwrap();
        assert_eq!((&*server.config().masterauth, &*replication.password()), ("new", "new"));
        server.standalone().unwrap().close().unwrap();
    }
}
