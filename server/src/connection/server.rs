//! [`Server`]: the core together with the state of every feature.

use std::ops::Deref;
use std::sync::{Arc, Mutex};

use strandline_node::platform::disk;

use crate::backup::state::Backups;
use crate::clients::overload::Overload;
use crate::clients::pubsub::feeds::MessageFeeds;
use crate::clients::state::feeds::FeedRegistry;
use crate::cluster::state::{ClusterState, Forming};
use crate::config::{self, ConfigError, Edit, SavedSettings};
use crate::core::Core;
use crate::monitor::state::Monitor;
use crate::proxy::Tunnels;
use crate::replicaof::Replicaof;
use crate::sync::lock;

/// The whole of a server, as its connections see it. It dereferences to its [`Core`].
///
/// No feature knows this type. The dispatch of commands and the runtime pass each feature the core
/// and its own state.
#[derive(Debug)]
pub struct Server {
    pub(crate) core: Arc<Core>,
    pub(crate) replicaof: Replicaof,
    pub(crate) cluster: Arc<ClusterState>,
    pub(crate) backups: Arc<Backups>,
    /// The lanes of the proxy that lead to or come from other nodes.
    pub(crate) tunnels: Arc<Tunnels>,
    /// The changes that this node follows for its tracking clients.
    pub(crate) feeds: FeedRegistry,
    /// The events and messages that this node follows for its subscribers, or queues for others.
    pub(crate) message_feeds: Arc<MessageFeeds>,
    /// Rate limits and load shedding.
    pub(crate) overload: Arc<Overload>,
    pub(crate) monitor: Arc<Monitor>,
    /// Held while the saved settings change, so that older values never replace newer ones.
    saving: Mutex<()>,
}

impl Deref for Server {
    type Target = Core;

    fn deref(&self) -> &Core {
        &self.core
    }
}

impl Server {
    /// Builds the features around `core`.
    pub(crate) fn new(core: Core, replicaof: Replicaof, forming: Option<Forming>) -> Self {
        let core = Arc::new(core);
        let cluster = Arc::new(ClusterState::new(core.clone(), forming));
        let backups = Arc::new(Backups::new(core.clone()));

        let overload = Arc::<Overload>::default();
        overload.configure(&core.config());

        let monitor = Arc::new(Monitor {
            core: core.clone(),
            replicaof: replicaof.clone(),
            cluster: cluster.clone(),
            backups: backups.clone(),
            overload: overload.clone(),
            mount: disk::mount_of(&core.config().dir),
            volume: disk::VolumeGauge::new(&core.config().dir),
            alerts: Default::default(),
            observed: Default::default(),
        });
        let feeds = FeedRegistry::default();
        let message_feeds = Arc::default();
        Self {
            core,
            replicaof,
            cluster,
            backups,
            tunnels: Arc::default(),
            feeds,
            message_feeds,
            overload,
            monitor,
            saving: Mutex::default(),
        }
    }

    /// Edits the settings that outlast a restart. It waits for the disk, but holds up no reader of
    /// the settings meanwhile.
    pub(crate) fn save_config(&self, edit: &Edit) -> Result<(), ConfigError> {
        let _turn = lock(&self.saving);
        let config = self.config().clone();
        let disk = match self.replicaof.store() {
            Some(store) => store.location().0.clone(),
            None => disk::open_plain(&config.dir).map_err(|error| ConfigError::Unsaved {
                path: config.dir.clone(),
                reason: error.to_string(),
            })?,
        };

        let mut saved = SavedSettings::read(&*disk, &config.dir)?;
        saved.edit(edit, &config);
        saved.write(&*disk, &config.dir)
    }

    /// Like [`change_config`](Self::change_config), and returns what must then be
    /// [saved](Self::save_config).
    pub(crate) fn set_config(
        &self,
        changes: &[(String, String)],
    ) -> Result<Option<Edit>, ConfigError> {
        let before = self.config().clone();
        self.change_config(changes)?;
        Ok(before.edit_for(changes, &before.with_changes(changes)?))
    }

    /// Applies all changes to the core and the features, or none. They are not saved.
    ///
    /// # Errors
    ///
    /// The error of the first invalid change.
    pub fn change_config(&self, changes: &[(String, String)]) -> Result<(), ConfigError> {
        let sets = |name| config::is_among(name, changes);
        let mut has_new_target = false;

        self.core.replace_config(changes, |current, changed| {
            let user = sets("masteruser").then(|| changed.get("masteruser"));
            let password = sets("masterauth").then_some(&*changed.masterauth);
            if user.or(password).is_some() {
                self.replicaof.save_login(user, password)?;
            }
            self.overload.configure(changed);
            has_new_target = current.backup_to != changed.backup_to;
            Ok(())
        })?;

        if has_new_target {
            self.backups.forget_status();
        }
        self.replicaof.refresh_admission(&self.core);
        Ok(())
    }

    /// Applies the settings that this node has learnt from its cluster.
    pub(crate) fn follow_cluster_settings(&self) {
        if self.node().is_some() {
            self.core.apply_cluster_settings(|config| self.overload.configure(config));
        }
    }
}

#[cfg(test)]
mod tests {
    use strandline_disk::SimulatedDisk;

    use super::*;
    use crate::config::{Config, Target};

    /// The client must not get `OK` while the replica keeps using the old password.
    #[test]
    fn masterauth_is_refused_if_it_cannot_be_saved() {
        let disk = SimulatedDisk::new(1);
        let store = crate::fixture::standalone_store(disk.clone());
        let core =
            Core::new(store.role().clone(), Some(store.store().clone()), None, Config::default());
        let server = Server::new(core, Replicaof::of(store), None);
        let replication = server.replicaof.store().unwrap().replication();
        replication.follow(Target { host: "far".into(), port: 7 }, "old", None).unwrap();
        let change = [("masterauth".to_owned(), "new".to_owned())];
        disk.set_full(true);
        assert!(server.change_config(&change).is_err());
        assert_eq!((&*server.config().masterauth, &*replication.password()), ("", "old"));
        disk.set_full(false);
        server.change_config(&change).unwrap();
        assert_eq!((&*server.config().masterauth, &*replication.password()), ("new", "new"));
        server.replicaof.store().unwrap().close().unwrap();
    }
}
