//! Opens and removes this node's replicas as the cluster map says. The `host` thread compares them
//! with the map every 25 ms.
//!
//! | the map | the replica | action |
//! |---|---|---|
//! | places the group here | is not open | open it, or create it |
//! | places the group here | has stopped after an error | reopen it, after a growing pause |
//! | places the group here | has stopped after a panic | none; it would panic again |
//! | places the group here | is fenced | set its directory aside, and create a new one |
//! | is older than the replica | any | none |
//! | no longer lists the replica | any | close it, and delete its directory if the group has its entries |
//! | no longer lists the replica | has missed a recovery | close it, and set its directory aside |
//! | no longer has the group | has missed how its slots moved away | close it, and set its directory aside |
//!
//! The map lists a removed replica until the group's leader has confirmed that it is out of Raft's
//! membership, so no quorum can still count on a directory that is deleted. A node that is leaving
//! the cluster keeps its replicas of the groups that still exist. It compares them all the same, so
//! that the operator can be told whether they may be discarded with the node.
//!
//! `Node::host_groups` starts the thread. A replica is *fenced* if the map no longer lists its
//! replica id, even though the map may want another replica of the group on this node.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use strandline_disk::{Disk, rename_durably};
use strandline_engine::{Backoff, MemoryBudget};
use strandline_replication::cluster::{ClusterMap, MAP_FILE, RecoveryHistory};
use strandline_replication::group::{Application, GroupId};
use strandline_replication::{
    Comparison, Participation, ReplicaId, has_lost_commit_point, set_aside, stored_commit_point,
    stored_replica,
};

use super::histories::Comparisons;
use super::{Inner, Node};
use crate::platform::channel::{self, RecvTimeoutError};
use crate::platform::clock::Instant;
use crate::platform::disk;
use crate::platform::thread::{self, JoinHandle};
use crate::sync::{join, lock};
use crate::{Error, GroupHandle, GroupOptions, Result};

/// How often the replicas are compared with the map.
const REVIEW_INTERVAL: Duration = Duration::from_millis(25);

/// The pause before a failed deletion is tried again. It doubles with each failure.
const SWEEP_PAUSE_MIN: Duration = Duration::from_millis(250);
const SWEEP_PAUSE_MAX: Duration = Duration::from_secs(60);

/// The memory that the groups share if the options have no budget.
const MEMORY_BUDGET_DEFAULT: usize = 1 << 30;

/// A group's directory gets this extension before it is deleted.
const DELETED: &str = "deleted";

/// The application's part of one replica. See [`Node::host_groups`].
pub struct Hosted {
    /// The replica's state machine.
    pub machine: Box<dyn Application>,
    /// Called with the group once it is open, and with `None` before it is closed.
    pub on_change: OnChange,
}

type OnChange = Box<dyn FnMut(Option<&GroupHandle>) + Send>;

pub(super) type Factory = Box<dyn Fn(GroupId, &ClusterMap) -> Hosted + Send>;

/// The `host` thread, and a channel that stops it when dropped.
#[derive(Debug)]
pub(super) struct HostThread(JoinHandle<()>, channel::Sender<()>);

impl HostThread {
    /// Opens the groups of the current map, and starts the thread that follows later maps.
    pub(super) fn start(node: &Node, mut options: GroupOptions, factory: Factory) -> Result<Self> {
        options.replica_options()?;
        let budget = &mut options.db.engine.memory_budget;
        budget.get_or_insert_with(|| MemoryBudget::new(MEMORY_BUDGET_DEFAULT));
        // `sweep` needs the disk even if the map places no group here.
        lock(&node.inner.storage).disk(node.dir(), &options)?;
        let mut host = Host {
            options,
            factory,
            replicas: BTreeMap::new(),
            swept_version: None,
            sweep_again_at: None,
            sweep_pause: SWEEP_PAUSE_MIN,
            comparisons: Comparisons::default(),
            recoveries: BTreeMap::new(),
        };

        let mut errors = host.review(node);
        // One damaged group must not keep the others down. If all fail, the cause is common to
        // them.
        if node.groups().is_empty() && !errors.is_empty() {
            return Err(errors.swap_remove(0).1);
        }
        log_errors(errors);

        let (stop, stopped) = channel::bounded(1);
        let node = node.downgrade();
        let thread =
            thread::spawn("host", move || host.run(&node, &stopped)).map_err(Error::System)?;
        Ok(HostThread(thread, stop))
    }

    pub(super) fn stop(self) -> Result<()> {
        drop(self.1);
        join(self.0)
    }
}

struct Host {
    options: GroupOptions,
    factory: Factory,
    /// The replicas that are open, or have failed to open.
    replicas: BTreeMap<GroupId, HostedReplica>,
    /// The version of the map for which `sweep` last deleted the directories of removed replicas.
    swept_version: Option<u64>,
    /// When `sweep` is to be repeated, if it has failed.
    sweep_again_at: Option<Instant>,
    /// The pause that follows its next failure.
    sweep_pause: Duration,
    comparisons: Comparisons,
    /// For each stored group, the recoveries in the last map that has placed it on this node.
    recoveries: BTreeMap<GroupId, RecoveryHistory>,
}

#[derive(Default)]
struct HostedReplica {
    /// Present while the replica is open.
    on_change: Option<OnChange>,
    /// Decides when the replica is reopened, if it has failed.
    backoff: Backoff,
}

impl HostedReplica {
    fn close(&mut self, node: &Node, id: GroupId) {
        let Some(mut on_change) = self.on_change.take() else { return };
        // Tell the application first, so that it sends no requests to a closed replica.
        on_change(None);
        if let Err(error) = node.close_group(id) {
            tracing::warn!(group = id.0, %error, "the replica was not closed cleanly");
        }
    }
}

impl Host {
    fn run(mut self, node: &Weak<Inner>, stopped: &channel::Receiver<()>) {
        while stopped.recv_timeout(REVIEW_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            let Some(node) = Node::upgrade(node) else { break };
            log_errors(self.review(&node));
        }
        let open = self.replicas.into_values().filter_map(|replica| replica.on_change);
        for mut on_change in open {
            on_change(None);
        }
    }

    /// Brings the replicas in line with the map. Returns the errors of those that did not open.
    fn review(&mut self, node: &Node) -> Vec<(GroupId, Error)> {
        // Collect the peers' answers about the entries of removed replicas (see `histories`). An
        // answer can fence the node, which withdraws its map. So the map is read afterwards.
        let has_answers = self.comparisons.poll(node);
        let Some(map) = node.map() else { return Vec::new() };

        let is_new_map = self.swept_version.replace(map.version) != Some(map.version);
        let is_retry_due = self.sweep_again_at.is_some_and(|at| at <= Instant::now());
        // Delete before opening, because a new replica may need the space of a removed one.
        if is_new_map || has_answers || is_retry_due {
            if self.sweep(node, &map) {
                self.sweep_again_at = None;
                self.sweep_pause = SWEEP_PAUSE_MIN;
            } else {
                // The map of a settled cluster may never change again.
                self.sweep_again_at = Some(Instant::now() + self.sweep_pause);
                self.sweep_pause = SWEEP_PAUSE_MAX.min(2 * self.sweep_pause);
            }
        }

        let hosted = map.groups.keys().filter(|id| map.hosts(**id, node.id()));
        hosted.filter_map(|id| Some((*id, self.keep_open(node, &map, *id).err()?))).collect()
    }

    /// Opens, reopens or replaces one replica that `map` places on this node.
    fn keep_open(&mut self, node: &Node, map: &ClusterMap, id: GroupId) -> Result<()> {
        let group = node.hosted(id);
        if group.is_some() && self.replicas.get(&id).is_none_or(|own| own.on_change.is_none()) {
            // The application has opened this group itself.
            return Ok(());
        }

        self.recoveries.insert(id, map.history());
        let replica = self.replicas.entry(id).or_default();
        let status = group.as_ref().and_then(|group| group.status().cluster);

        // The replica may have been fenced by a later version than `map`. If that version has
        // deleted its group, no new replica must be created, so ask the newest map.
        let newest = node.map();
        let plan = newest.as_ref().and_then(|newest| newest.groups.get(&id));
        let is_wanted = plan.is_some_and(|plan| plan.placement_on(node.id()).is_some());
        match status {
            Some(status) if is_wanted && status.replica.participation == Participation::Fenced => {
                replica.close(node, id);
                let disk = disk(node)?;
                let is_closed = group.as_ref().is_some_and(GroupHandle::is_closed);
                assert!(is_closed, "the directory of an open replica must not be moved");
                // If this fails, the old directory is reopened after a pause. It is then fenced
                // again, which repeats this step.
                let path = set_aside(&*disk, node.dir(), id)?;
                tracing::warn!(
                    group = id.0,
                    kept_in = %path.display(),
                    "the fenced replica is replaced by an empty one"
                );
            }
            // The replica is running, or would only panic again.
            Some(status) if !status.has_stopped || status.has_panicked => return Ok(()),
            // The first attempt needs no pause.
            None if !replica.backoff.has_attempted() => {}
            _ if !replica.backoff.is_due(Instant::now().into_std()) => return Ok(()),
            // The replica has stopped and its files have vanished. The volume may only be
            // unmounted, and opening now would create an empty replica as if the disk were new.
            Some(_) if matches!(stored_id(node, id), Ok(None)) => {
                tracing::error!(
                    dir = %id.dir(node.dir()).display(),
                    "the data directory is missing or empty, so this replica stays stopped; it \
                     reopens when the directory is back, or else replace the node"
                );
                return Ok(());
            }
            _ => replica.close(node, id),
        }

        assert!(replica.on_change.is_none(), "the application still uses the previous replica");
        let Hosted { machine, mut on_change } = (self.factory)(id, map);
        let mut options = self.options.clone();
        options.db.group = id;
        // Record the attempt first, so that a failure is followed by a pause.
        replica.backoff.note_attempt(Instant::now().into_std());
        on_change(Some(&node.open_group(&options, machine, false)?));
        replica.on_change = Some(on_change);
        tracing::info!(group = id.0, "opened a replica");
        Ok(())
    }

    /// Closes the replicas that the map no longer lists, and deletes them or sets them aside.
    /// Returns false after an error.
    fn sweep(&mut self, node: &Node, map: &ClusterMap) -> bool {
        let listed = stored_groups(node);
        let mut has_succeeded = listed.is_ok();
        let mut stored: BTreeSet<GroupId> = self.replicas.keys().copied().collect();
        stored.extend(listed.unwrap_or_default());
        self.recoveries.retain(|id, _| stored.contains(id));

        let is_staying = map.nodes.get(&node.id()).is_some_and(|own| !own.is_draining);
        let mut unconfirmed = stored.len();
        let mut has_missed_recovery = false;
        let mut unverifiable = Vec::new();

        // The replicas of deleted groups come last, because they depend on the others' results.
        let removed = stored.into_iter().filter(|id| !map.hosts(*id, node.id()));
        let (of_existing, of_deleted): (Vec<_>, Vec<_>) =
            removed.partition(|id| map.groups.contains_key(id));
        for id in of_existing.into_iter().chain(of_deleted) {
            // A directory without a readable identity is left for the operator to examine.
            // The error may be temporary, though, so the identity is read again later.
            let identity = stored_id(node, id);
            has_succeeded &= identity.is_ok();
            let Ok(Some((cluster, replica))) = identity else { continue };
            // This map says nothing about a replica of another cluster or of a later version, so
            // its absence from the map is no reason to delete it.
            if cluster != map.cluster.0 || is_newer(id, replica, map) {
                continue;
            }
            // Close the replica first, so that its commit point cannot advance after the
            // comparison.
            if let Some(mut replica) = self.replicas.remove(&id) {
                replica.close(node, id);
            }
            if node.hosted(id).is_some() {
                continue;
            }
            // Open files would keep their space, and Windows could not delete them.
            node.forget_if_closed(id);

            let is_deleted = !map.groups.contains_key(&id);
            let comparison = if is_deleted {
                Ok(self.judge_deleted_group(node, map, id, has_missed_recovery))
            } else {
                self.compare(node, map, id)
            };

            // Only this process knows how a deleted group has ended, so even a leaving node must
            // act on that now.
            let is_released = is_staying || is_deleted;
            match comparison {
                // The replica may have found a conflict itself while it was being closed.
                Ok(_) if node.fenced().is_some() => {}
                Ok(Comparison::Covered) => {
                    has_succeeded &= !is_released || delete(node, map, id);
                    unconfirmed -= 1;
                }
                Ok(Comparison::Unverifiable) => {
                    has_missed_recovery |= !is_deleted;
                    unverifiable.extend(is_released.then_some(id));
                }
                Ok(_) => {}
                Err(error) => {
                    tracing::warn!(
                        group = id.0,
                        %error,
                        "a removed replica is kept until its commit point can be read"
                    );
                    has_succeeded = false;
                }
            }
        }

        // A replica that is set aside is not compared again. Those of deleted groups therefore go
        // first, or a crash in between would lose the reason to keep them.
        has_succeeded &= unverifiable.into_iter().rev().all(|id| keep_aside(node, id));

        let has_none_aside =
            || disk::set_aside_replicas(node.dir()).is_ok_and(|all| all.is_empty());
        if has_succeeded && !is_staying && unconfirmed == 0 && has_none_aside() {
            node.inner.redundant_in.store(map.version, Ordering::Relaxed);
        }
        if let Err(error) = finish_deletions(node.dir()) {
            tracing::warn!(%error, "cannot delete the files of a removed replica");
            return false;
        }
        has_succeeded
    }

    /// Returns whether the group has the last entry that this node's closed replica knew to be
    /// committed.
    fn compare(&mut self, node: &Node, map: &ClusterMap, id: GroupId) -> Result<Comparison> {
        let disk = disk(node)?;
        if has_lost_commit_point(&*disk, node.dir(), id)? {
            tracing::warn!(
                group = id.0,
                "a removed replica is kept, because it cannot be compared with its group: its file \
                 commit-point is missing or corrupt"
            );
            return Ok(Comparison::Unknown);
        }
        let point = stored_commit_point(&*disk, node.dir(), id)?;
        Ok(self.comparisons.compare(node, map, id, point))
    }

    /// Stands in for the comparison of a replica whose group has been deleted, and cannot be asked.
    ///
    /// The planner dissolves the groups that a lost node has led, so that node may have the only
    /// copy of their last writes. The replica is therefore given up only if the node has seen the
    /// group hand over its slots, or if the database was dropped. Even then, a recovery of the map
    /// or the result for another replica can be a reason to keep it.
    fn judge_deleted_group(
        &self,
        node: &Node,
        map: &ClusterMap,
        id: GroupId,
        has_missed_recovery: bool,
    ) -> Comparison {
        let known = self.recoveries.get(&id).copied().unwrap_or_default();

        // A replica that an earlier process has left shows a crash before the node could act.
        let has_missed_end = !node.inner.network.control.has_seen_end_of(id);
        if has_missed_end || has_missed_recovery || known != map.history() {
            Comparison::Unverifiable
        } else if self.comparisons.is_pending() {
            Comparison::Unknown
        } else {
            Comparison::Covered
        }
    }
}

/// Whether the replica was created by a later version than `map`. A node that has lost its copy of
/// the map can be given an old version by a peer.
fn is_newer(group: GroupId, replica: ReplicaId, map: &ClusterMap) -> bool {
    group.0 > map.last_group || replica.generation() > map.last_generation
}

/// Checks that `map`, which was read from `dir`, has not forgotten a group that is stored there.
///
/// A map is saved before its groups are created, so such a group proves that the map is outdated,
/// even if its watermark is gone. The next new database would get that group's id and its keys. A
/// node with peers passes, because they send it the current map.
///
/// # Errors
///
/// [`Outdated`](strandline_replication::Error::Outdated), or an error of the disk.
pub fn check_forgotten_groups(
    disk: &dyn Disk,
    dir: &Path,
    map: &ClusterMap,
) -> strandline_replication::Result<()> {
    if map.nodes.len() > 1 {
        return Ok(());
    }

    let is_forgotten = |group: &GroupId| {
        group.0 > map.last_group
            && matches!(stored_replica(disk, dir, *group), Ok(Some((of, _))) if of == map.cluster.0)
    };
    let Some(group) = disk::stored_groups(disk, dir)?.into_iter().find(is_forgotten) else {
        return Ok(());
    };
    let reason = format!(
        "it is older than {}; put the current file back; if other nodes are running, you can \
         instead delete it, so that the node fetches the map from them; a server without other \
         nodes keeps its keys with `strandline repair DIR --without-peers`",
        group.dir(dir).display()
    );
    Err(strandline_replication::Error::Outdated { path: dir.join(MAP_FILE), reason })
}

/// The groups of which the node has files.
pub(super) fn stored_groups(node: &Node) -> Result<Vec<GroupId>> {
    let listed =
        disk::open_plain(node.dir()).and_then(|disk| disk::stored_groups(&*disk, node.dir()));
    listed.map_err(|error| Error::Storage(error.into()))
}

/// The cluster and the replica to which a group's directory belongs.
fn stored_id(node: &Node, group: GroupId) -> Result<Option<(u64, ReplicaId)>> {
    Ok(stored_replica(&*disk(node)?, node.dir(), group)?)
}

fn disk(node: &Node) -> Result<Arc<dyn Disk>> {
    lock(&node.inner.storage).disk.clone().ok_or(Error::Refused(crate::Refusal::Closed))
}

/// Sets aside a removed replica that may have the only copy of acknowledged writes. Returns whether
/// it has succeeded.
fn keep_aside(node: &Node, group: GroupId) -> bool {
    let kept = disk(node).and_then(|disk| Ok(set_aside(&*disk, node.dir(), group)?));
    match &kept {
        Ok(path) => tracing::warn!(
            group = group.0,
            kept_in = %path.display(),
            "a removed replica is kept, because it may have writes that the cluster lacks"
        ),
        Err(error) => tracing::warn!(group = group.0, %error, "cannot set a removed replica aside"),
    }
    kept.is_ok()
}

/// Deletes a group's directory. It is first renamed durably to `ID.deleted`. A crash during the
/// deletion could otherwise leave a partial replica that would be opened at the next start.
///
/// Returns whether it has succeeded.
fn delete(node: &Node, map: &ClusterMap, group: GroupId) -> bool {
    assert!(!map.hosts(group, node.id()), "a quorum of group {group} may count on this replica");
    assert!(group.0 <= map.last_group, "the map is older than group {group}");

    let dir = node.dir();
    let path = group.dir(dir);
    let rename = || {
        let disk = disk::open_plain(dir)?;
        rename_durably(&*disk, &path, &path.with_extension(DELETED))
    };

    // The remains of an earlier replica of this group would make the rename fail.
    let deleted = finish_deletions(dir)
        .and_then(|()| rename().map_err(disk::to_io))
        .and_then(|()| finish_deletions(dir));
    match &deleted {
        Ok(()) => tracing::info!(group = group.0, "deleted a replica that has left its group"),
        Err(error) => tracing::warn!(group = group.0, %error, "cannot delete a removed replica"),
    }
    deleted.is_ok()
}

/// Removes all directories named `ID.deleted`, including those that a crash has left behind.
fn finish_deletions(dir: &Path) -> io::Result<()> {
    let groups = GroupId::parent_dir(dir);
    let names = match disk::open_plain(dir).and_then(|disk| disk.list(&groups)) {
        // A node that has never had a replica lacks the directory.
        Err(error) if error.is_not_found() => return Ok(()),
        names => names.map_err(disk::to_io)?,
    };
    let paths = names.iter().map(|name| groups.join(name));
    let deleted = paths.filter(|path| path.extension().is_some_and(|end| end == DELETED));
    for path in deleted {
        disk::remove_dir_all(&path)?;
    }
    Ok(())
}

fn log_errors(errors: Vec<(GroupId, Error)>) {
    for (group, error) in errors {
        tracing::error!(group = group.0, %error, "cannot open the replica; this will be retried");
    }
}

#[cfg(test)]
mod tests {
    use strandline_replication::cluster::MapChange;
    use strandline_replication::group::{NodeId, NodeInfo, NodeList};

    use super::*;

    #[test]
    fn an_old_map_cannot_condemn_a_later_replica() {
        let old = ClusterMap::founding(&NodeList::parse_peers(1, "1=a:1").unwrap());
        let add = MapChange::AddMember(NodeInfo::parse_peer("2=b:1").unwrap());
        let new = old.apply(&add).unwrap().unwrap();
        let replica = new.groups[&GroupId::FIRST].placement_on(NodeId(2)).unwrap().replica;
        assert!(
            is_newer(GroupId::FIRST, replica, &old) && !is_newer(GroupId::FIRST, replica, &new)
        );
        assert!(is_newer(GroupId(2), ReplicaId::new(NodeId(2), 0), &new));
    }
}
