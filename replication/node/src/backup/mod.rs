//! Backups of a group, and the parts of a restore that concern the cluster.
//!
//! Any node with a copy of the data can take the backups. Prefer the same one each time, because
//! the tables differ between replicas and another node may have to upload all of its own.
//!
//! `strandline-backup` does the uploading. This module gives it a group as its `Source`, which says
//! how far the log is committed and confirms that the node's state is current. The server and the
//! library get the uploader for a group from `archiver`.

mod duty;

use std::io::Read;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use strandline_backup::{Election, RESTORED_FILE, Source};
use strandline_disk::replace_file;
use strandline_engine::{Engine, Epochs, Index, StateMachine};
use strandline_replication::group::GroupMachine;
use strandline_replication::{SEED_TERM_GAP, saved_term_at};

use crate::platform::clock::{Delay, Instant};
use crate::platform::disk;
use crate::platform::thread::{self, block_on};
use crate::secret::open_private;
use crate::sync::until;
use crate::{Application, GroupHandle, Node};

pub use strandline_backup::{
    Archive, Archiver, Backup, Catalog, Created, Error, GapMonitor, Key, Point, Progress, Pruned,
    Restored, Result, Retention, Target, Verified,
};

#[doc(hidden)]
pub use self::duty::{Reporters, candidates, listen, publish};
#[doc(hidden)]
pub use crate::node::layout::{DatabaseLayout, Layout, Login, Share};

/// How long a node waits for the leader to confirm that its state is current.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a backup waits for a flush. After that it uses older tables and more of the log.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Reads the key for backups from a file that other users cannot access.
///
/// # Errors
///
/// [`Error::InvalidInput`] if the file cannot be read, is not private or holds no valid key.
pub fn read_key(path: &Path) -> Result<Key> {
    let file = open_private(path).map_err(|error| Error::InvalidInput(error.to_string()))?;
    let invalid =
        |error: &dyn std::fmt::Display| Error::InvalidInput(format!("{}: {error}", path.display()));

    // Read beyond the maximum to allow for white space and to detect a long key.
    let mut secret = Vec::new();
    file.take(2 * Key::LEN_MAX as u64).read_to_end(&mut secret).map_err(|error| invalid(&error))?;
    Key::new(&secret).map_err(|error| invalid(&error))
}

/// Prepares the standalone store `db`, whose directory is `dir`, to found a cluster. The directory
/// then looks like a restored backup. The caller closes the store. Until the cluster is founded, it
/// can still be opened as a standalone store.
///
/// # Errors
///
/// If the disk fails.
pub fn prepare_founder(db: &Engine, dir: &Path) -> strandline_engine::Result<()> {
    // The entries of a standalone log have no Raft terms, so the new group cannot use them. Flush
    // them to tables first, and then discard the log.
    db.flush()?;
    db.reset_log(Index(db.applied().0 + 1))?;

    // Write `RESTORED_FILE`, the marker of a restored directory, last. Founding requires an empty
    // log, so a crash must not leave the marker beside a log that still has entries.
    let disk = disk::open_plain(dir)?;
    Ok(replace_file(&*disk, &dir.join(RESTORED_FILE), &Layout::standalone().encode())?)
}

/// Wraps a machine so that it can replay a group's entries outside of any group.
#[doc(hidden)]
pub fn replaying(machine: Box<dyn Application>) -> Box<dyn StateMachine> {
    Box::new(GroupMachine::new(machine, Arc::default()))
}

/// Returns an archiver for a group of `node`, or for the local group in `dir` if there is no node.
/// The backups of a local group also keep the present result of `login`.
///
/// # Errors
///
/// [`Error::Unavailable`] on a witness or a fenced node, or if the disk fails.
#[doc(hidden)]
pub fn archiver(
    node: Option<&Node>,
    group: &GroupHandle,
    dir: &Path,
    program: &'static str,
    target: &Target,
    login: Box<dyn Fn() -> Option<Login> + Send>,
) -> Result<Archiver> {
    archiver_with(node, group, dir, program, target, login, Box::new(Epochs::default))
}

/// Like [`archiver`], for a group whose users know its entries by the positions in `epochs`.
///
/// # Errors
///
/// The same as [`archiver`].
#[doc(hidden)]
pub fn archiver_with(
    node: Option<&Node>,
    group: &GroupHandle,
    dir: &Path,
    program: &'static str,
    target: &Target,
    login: Box<dyn Fn() -> Option<Login> + Send>,
    epochs: Box<dyn Fn() -> Epochs + Send>,
) -> Result<Archiver> {
    if group.is_witness() {
        return Err(Error::Unavailable("this node is a witness and holds no data".into()));
    }
    let cluster = match node.map(Node::map) {
        Some(Some(map)) => Some(format!("cluster-{}", map.cluster)),
        Some(None) => return Err(Error::Unavailable("this node is fenced".into())),
        None => None,
    };
    let archive = target.archive_of(disk::open_plain(dir)?, dir, cluster, group.id())?;
    let source = GroupSource { node: node.cloned(), group: group.clone(), program, login, epochs };
    Ok(Archiver::new(source, archive))
}

struct GroupSource {
    /// `None` for a local group.
    node: Option<Node>,
    group: GroupHandle,
    program: &'static str,
    login: Box<dyn Fn() -> Option<Login> + Send>,
    epochs: Box<dyn Fn() -> Epochs + Send>,
}

impl Source for GroupSource {
    fn engine(&self) -> &Engine {
        self.group.engine()
    }

    fn program(&self) -> &str {
        self.program
    }

    fn epochs(&self) -> Epochs {
        (self.epochs)()
    }

    fn details(&self) -> serde_json::Value {
        let map = self.node.as_ref().and_then(Node::map);
        let standalone = || Layout { login: (self.login)(), ..Layout::standalone() };
        serde_json::json!(map.map_or_else(standalone, |map| Layout::of_map(&map)))
    }

    /// Proves with a linearizable read that this replica has every acknowledged write. Transient
    /// refusals are retried for `CONFIRM_TIMEOUT`.
    fn confirm(&self) -> std::result::Result<(), String> {
        if let Some(failure) = self.group.failure() {
            return Err(failure);
        }
        // Without a majority no confirmation can come, and waiting would only delay the shutdown.
        let has_given_up = || self.node.iter().any(|node| node.has_given_up_on(self.group.id()));
        if has_given_up() {
            return Err("this node is stopping, and has no majority".into());
        }

        let mut deadline = Delay::new(CONFIRM_TIMEOUT);
        let mut reason = "no leader answers".into();
        while let Some(answer) = block_on(until(&mut deadline, self.group.confirm_read())) {
            match answer {
                Ok(()) => return Ok(()),
                Err(refusal) if refusal.is_transient() && !has_given_up() => {
                    reason = refusal.to_string()
                }
                Err(refusal) => return Err(refusal.to_string()),
            }
            if block_on(until(&mut deadline, Delay::new(10 * POLL_INTERVAL))).is_none() {
                break;
            }
        }
        Err(reason)
    }

    fn committed(&self) -> Index {
        // At `Durability::Memory`, a local group applies writes before they are durable. Only
        // durable entries may be archived, so ask the group to sync them.
        if self.engine().durable() < self.engine().applied() {
            self.group.drive();
        }
        self.group.committed_in_log().min(self.engine().durable())
    }

    /// Requests a flush and polls for its end. The group's own threads do the work, because they
    /// also drive its log.
    fn flush(&self) -> Result<()> {
        let applied = self.engine().applied();
        let started = Instant::now();
        self.engine().request_flush();
        while self.engine().flushed() < applied && started.elapsed() < FLUSH_TIMEOUT {
            if self.group.is_closed() {
                return Err(strandline_engine::Error::Closed.into());
            }
            // Called for its side effect, the sync: a memtable is flushed only once its entries are
            // durable.
            self.committed();
            thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    fn now_ms(&self) -> u64 {
        self.group.now_ms()
    }

    fn replication_state_len(&self, machine_state: &[u8]) -> usize {
        let len = strandline_replication::replication_state_len(machine_state);
        len.filter(|_| self.node.is_some()).unwrap_or(0)
    }

    fn election_at(&self, index: Index) -> Option<Election> {
        // The state is read second, so it includes at least the entries that were flushed by then.
        if self.node.is_none() || index > self.engine().flushed() {
            return None;
        }
        let start = saved_term_at(&self.engine().machine_state(), index)?;
        Some(Election { term: start.term.0, mark: start.mark })
    }

    fn is_rebuilt_since(&self, term: u64) -> bool {
        let own = self.group.status().cluster.map_or(0, |cluster| cluster.replica.term.0);
        own.saturating_sub(term) > SEED_TERM_GAP / 2
    }

    fn recovery_ms(&self) -> Option<u64> {
        Some(self.node.as_ref()?.map()?.recoveries_ms.last().copied().unwrap_or(0))
    }
}
