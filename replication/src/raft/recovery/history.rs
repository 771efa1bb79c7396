//! Detects that a group has *two histories*: logs that conflict in a way that Raft rules out. The
//! replica then stops, before it overwrites its own history or serves the other one.
//!
//! A directory that is rolled back, for example to an old disk image, forgets its votes and its
//! entries, and does not know that. For example:
//!
//! 1. Leader A commits entry 10 with B. C lags and has only entry 9.
//! 2. B is rolled back to entry 9, and A is cut off.
//! 3. B and C elect C, which writes another entry 10.
//!
//! Raft cannot survive that, and does not notice it either when A returns. A follower acknowledges
//! any append below its commit index, and after a restart it truncates entries that it had applied.
//!
//! Every message by which a leader can change a follower's log or answer its read therefore
//! carries a [`History`]: the newest terms of the leader's log. The follower compares it with its
//! own log before Raft sees the message, and stops with a [`Conflict`] in two cases:
//!
//! 1. **The leader lacks a committed entry.** A leader has every entry that was committed in its
//!    term or earlier (Raft paper, section 5.4). Whatever a replica knows to be committed was
//!    committed in its current term or earlier. The rule thus holds for any leader whose term is
//!    not below the replica's. Raft deposes any other.
//! 2. **A term has had two leaders.** A voter that has forgotten its vote can make that happen.
//!    Different entries then have the same index and term, so Raft would take the logs for equal.
//!    Each leader puts a random *mark* into the first entry of its term, which tells them apart.
//!
//! # What a replica knows after a restart
//!
//! Raft does not save its commit index. The replica therefore writes its newest committed entry to
//! the file `commit-point` after every tick, without a sync. [`sync_commit_point`] makes it durable
//! from another thread. The file is only evidence: it never makes the replica apply an entry, and
//! a missing, old or damaged one cannot report a conflict that does not exist. A log that does not
//! reach the recorded entry when the replica opens has lost entries (see `replica/open.rs`).

use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use strandline_disk::{Disk, File, OpenMode, canary};
use strandline_engine::{GroupId, Index};

use crate::disk_task::Pending;
use crate::ids::NodeId;
use crate::raft::applied_state::terms::{Terms, UNKNOWN_MARK};
use crate::raft::core::Core;
use crate::raft::message::{Body, Envelope, History, TermStart};
use crate::watermark::{self, open_or_create};
use crate::{Conflict, Result, Term};

/// The *seed*, which is the survivor from which a group is rebuilt, skips this many terms. Clients
/// and other nodes prefer the leader with the highest term, and the lost members may have held
/// elections that the seed never heard of.
pub const SEED_TERM_GAP: u64 = 1_000_000;

/// The name of the file in the group's directory. It holds `SLCP`, a version (4 bytes), the index,
/// term and mark of an entry (8 bytes each), and a CRC-32 of those bytes.
pub const COMMIT_POINT_FILE: &str = "commit-point";
const MAGIC: [u8; 4] = *b"SLCP";
const LEN: usize = 36;

/// An entry that is known to be committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommitPoint {
    /// Its index.
    pub index: u64,
    /// Its term.
    pub term: Term,
    /// The [mark](TermStart::mark) of that term.
    pub mark: u64,
}

/// How the committed entries of a replica relate to the [`CommitPoint`] of another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Comparison {
    /// The replica has that entry.
    Covered,
    /// The replica cannot tell yet.
    Unknown,
    /// The replica belongs to another history, in which the entry has at least this term.
    Differs(Term),
    /// The group has been recovered since that entry, or the entry is too old to compare.
    Unverifiable,
}

impl CommitPoint {
    /// The conflict between `node`, which has this entry of `group`, and a member that
    /// [differs](Comparison::Differs).
    pub fn conflict(self, group: GroupId, node: NodeId, other: (NodeId, Term)) -> Conflict {
        let index = Index(self.index);
        Conflict { group, index, own: (node, self.term), other, committed: index }
    }

    fn encode(self) -> Vec<u8> {
        watermark::encode(MAGIC, [self.index, self.term.0, self.mark])
    }

    /// Returns `None` if the file is empty, torn or corrupt.
    fn read(file: &dyn File) -> Result<Option<Self>> {
        let numbers = watermark::read(file, MAGIC)?;
        Ok(numbers.map(|[index, term, mark]| Self { index, term: Term(term), mark }))
    }
}

fn open_stored(
    disk: &dyn Disk,
    dir: &Path,
    group: GroupId,
    mode: OpenMode,
) -> strandline_disk::Result<Arc<dyn File>> {
    disk.open(&group.dir(dir).join(COMMIT_POINT_FILE), mode)
}

/// Returns the commit point that the replica of `group` in `dir` has recorded, or `None` if the
/// file is missing or holds no valid one.
///
/// # Errors
///
/// Fails if the disk fails. The replica may then have committed entries, and must not be deleted.
pub fn stored_commit_point(
    disk: &dyn Disk,
    dir: &Path,
    group: GroupId,
) -> Result<Option<CommitPoint>> {
    match open_stored(disk, dir, group, OpenMode::Read) {
        Err(error) if error.is_not_found() => Ok(None),
        file => CommitPoint::read(&*file?),
    }
}

/// Returns whether that file is missing or corrupt, so that the replica may have committed entries
/// which nothing names. A replica that has never seen a commit has a blank file instead.
///
/// # Errors
///
/// Fails if the disk fails.
pub fn has_lost_commit_point(disk: &dyn Disk, dir: &Path, group: GroupId) -> Result<bool> {
    let file = match open_stored(disk, dir, group, OpenMode::Read) {
        Err(error) if error.is_not_found() => return Ok(true),
        file => file?,
    };

    let mut bytes = [0; LEN];
    file.read_at(&mut bytes, 0)?;
    Ok(bytes != [0; LEN] && CommitPoint::read(&*file)?.is_none())
}

/// Lets that commit point survive a power failure. A driver calls this at intervals, on a thread
/// for which no write waits.
///
/// # Errors
///
/// Fails if the disk fails. The replica can continue.
pub fn sync_commit_point(disk: &dyn Disk, dir: &Path, group: GroupId) -> Result<()> {
    Ok(open_stored(disk, dir, group, OpenMode::Write)?.sync()?)
}

type Written = (Option<Arc<dyn File>>, Option<CommitPoint>);

/// Remembers the newest committed entry, and compares the histories of peers with it.
pub(crate) struct HistoryGuard {
    path: PathBuf,
    /// `None` while the file cannot be created, for example on a full disk.
    file: Option<Arc<dyn File>>,
    /// The content of the file. It can be ahead of Raft after a restart.
    recorded: Option<CommitPoint>,
    /// The write in progress. It returns the file, and the new content if it has succeeded.
    write: Option<Pending<Written>>,
}

impl HistoryGuard {
    /// Opens or creates the file. The caller must sync `group_dir` afterwards.
    pub(crate) fn open(disk: &dyn Disk, group_dir: &Path) -> Self {
        let path = group_dir.join(COMMIT_POINT_FILE);
        let file = open_or_create(disk, &path);
        let recorded = file.as_deref().and_then(|file| CommitPoint::read(file).ok()?);
        Self { path, file, recorded, write: None }
    }

    /// The entry in the file. It was durable in this replica's log when it was recorded.
    pub(crate) fn recorded(&self) -> Option<CommitPoint> {
        self.recorded
    }

    /// Starts to write the newest committed entry to the file, if it has changed and no write is in
    /// progress.
    pub(crate) fn record(&mut self, core: &Core, disk: &Arc<dyn Disk>) {
        if let Some((file, point)) = Pending::take_from(&mut self.write) {
            self.file = file;
            self.recorded = point.or(self.recorded);
        }
        if self.write.is_none()
            && let Some(write) = self.next_write(core, disk)
        {
            self.write = Some(core.tasks.run(write));
        }
    }

    /// Like [`record`](Self::record), but writes on this thread. The driver must run no more tasks.
    pub(crate) fn record_before_close(&self, core: &Core, disk: &Arc<dyn Disk>) {
        if let Some(write) = self.next_write(core, disk) {
            write();
        }
    }

    fn next_write(
        &self,
        core: &Core,
        disk: &Arc<dyn Disk>,
    ) -> Option<impl FnOnce() -> Written + use<>> {
        // An entry that is not durable may be missing after a crash, and would then prove nothing.
        let point = committed_up_to(core, Index(core.log().durable()))?;
        let is_known = self.held(core).is_some_and(|held| held.index >= point.index);
        if is_known || canary!("raft/commit-point-not-recorded") {
            return None;
        }

        // A leader may replace an uncommitted entry. If the file named one, the replica would take
        // that for a second history, and stop.
        assert!(
            point.index <= core.consensus.committed().0 || canary!("raft/applied-before-committed"),
            "entry {} would be recorded, but is not committed",
            point.index
        );

        let file = self.file.clone();
        let disk = Arc::clone(disk);
        let path = self.path.clone();
        Some(move || {
            let file = file.or_else(|| open_or_create(&*disk, &path));
            // A disk that really fails also fails the log, which stops the replica.
            let is_written =
                file.as_ref().is_some_and(|file| file.write_at(&point.encode(), 0).is_ok());
            (file, is_written.then_some(point))
        })
    }

    /// The commit point in the file, if the log still has that entry with the same term.
    fn held(&self, core: &Core) -> Option<CommitPoint> {
        self.recorded.filter(|point| core.log().term(point.index) == Some(point.term.0))
    }

    /// Compares the history in a message with this replica's own.
    pub(crate) fn find_conflict(&self, core: &Core, envelope: &Envelope) -> Option<Conflict> {
        let Envelope { from, history, message, .. } = envelope;
        if history.terms.is_empty() {
            return None;
        }

        let own = core.log().terms();

        // After a restart, the file can know of a later committed entry than Raft does.
        let points = [committed_up_to(core, Index(u64::MAX)), self.held(core)];
        let committed = points.into_iter().flatten().max_by_key(|point| point.index);
        let is_missing = |point: CommitPoint| {
            history.at(Index(point.index)).is_some_and(|start| start.term != point.term)
        };

        // These are cases 1 and 2 of the module's documentation.
        let lacks_committed = history.is_leader
            && message.term >= core.consensus.term()
            && committed.is_some_and(is_missing)
            && !canary!("raft/other-history-followed");
        let has_two_leaders = history.terms.iter().any(|start| has_other_mark(own, *start));
        if !lacks_committed && !has_two_leaders {
            return None;
        }

        let (index, own_term, other_term) = first_difference(own, history)?;
        Some(Conflict {
            group: core.options.db.group,
            index,
            own: (NodeId::hosting(core.id()), own_term),
            other: (NodeId::hosting(*from), other_term),
            committed: Index(committed.map_or(0, |point| point.index)),
        })
    }
}

/// The last entry up to `limit` that Raft knows to be committed, if its term is certain.
fn committed_up_to(core: &Core, limit: Index) -> Option<CommitPoint> {
    let committed = if core.log().has_holes() {
        // The terms of unreadable entries are guesses.
        core.apply_tracker.flushed()
    } else if core.pipeline.is_stalled() {
        // Raft's commit index may cover stalled entries, while the log still has the conflicting
        // entries that those will replace.
        core.apply_tracker.committed()
    } else {
        core.consensus.committed()
    };

    // If the manifest is lost, the term of the flushed entry is only a guess.
    let index = committed.min(limit);
    let is_guess = core.apply_tracker.lacks_membership() && index <= core.engine().flushed();
    if is_guess || index.0 > core.log().last() {
        return None;
    }

    let TermStart { term, mark, .. } = core.log().terms().at(index)?;
    Some(CommitPoint { index: index.0, term, mark })
}

/// Whether two logs have the same term from different elections. An unknown mark proves nothing.
fn is_other_election(one: TermStart, other: TermStart) -> bool {
    let are_marked = one.mark != UNKNOWN_MARK
        && other.mark != UNKNOWN_MARK
        && !canary!("raft/second-leader-unnoticed");
    one.term == other.term && are_marked && one.mark != other.mark
}

fn has_other_mark(own: &Terms, other: TermStart) -> bool {
    own.start_of(other.term).is_some_and(|start| is_other_election(start, other))
}

/// The first index at which two logs are known to differ, and its term in each of them.
fn first_difference(own: &Terms, other: &History) -> Option<(Index, Term, Term)> {
    let difference = |start: &TermStart| {
        let (ours, theirs) = own.at(start.first).zip(other.at(start.first))?;
        let differs = ours.term != theirs.term || is_other_election(ours, theirs);
        differs.then_some((start.first, ours.term, theirs.term))
    };
    own.starts().iter().chain(&other.terms).filter_map(difference).min()
}

/// Whether a heartbeat declares an entry committed that this log has with another term. The leader
/// then relies on an acknowledgement that the replica has forgotten.
pub(crate) fn commits_other_entry(core: &Core, envelope: &Envelope) -> bool {
    let Body::Heartbeat { committed, .. } = envelope.message.body else { return false };
    let is_other = |start: TermStart| core.log().term(committed.0) != Some(start.term.0);

    envelope.message.term >= core.consensus.term()
        && committed > core.consensus.committed()
        && !core.log().has_holes()
        && envelope.history.at(committed).is_some_and(is_other)
}

/// Compares this replica's committed entries with the commit point of a replica that has left. The
/// result tells whether that replica's directory may hold committed entries which the group lacks.
pub(crate) fn compare(core: &Core, other: CommitPoint) -> Comparison {
    // A gap this large means that the group was rebuilt from a seed, which gives up entries on
    // purpose. Having the commit point then proves nothing, because the other replica can have
    // later entries that were acknowledged. If it has the higher term, this one is out of date.
    let term = core.consensus.term();
    let start = TermStart { first: Index(other.index), term: other.term, mark: other.mark };
    if term.0.abs_diff(other.term.0) > SEED_TERM_GAP / 2 {
        return if term < other.term { Comparison::Unknown } else { Comparison::Unverifiable };
    }

    if has_other_mark(core.log().terms(), start) {
        return Comparison::Differs(other.term);
    }

    // Only the newest `RUNS_MAX` terms are saved. An older entry can never be compared.
    let is_forgotten = core.log().terms().first().is_some_and(|first| first > other.index);
    match committed_up_to(core, start.first) {
        // Terms never decrease along a log, so the entry at `other.index` cannot have the lower
        // term here, even if it is not committed yet.
        Some(own) if own.term > other.term => Comparison::Differs(own.term),
        Some(own) if own.index < other.index => Comparison::Unknown,
        Some(own) if own.term < other.term => Comparison::Differs(own.term),
        Some(_) => Comparison::Covered,
        None if is_forgotten && !core.apply_tracker.lacks_membership() => Comparison::Unverifiable,
        None => Comparison::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use strandline_disk::SimulatedDisk;

    use super::*;
    use crate::raft::replica::tests::{parts, sole_leader};

    #[test]
    fn a_missing_or_corrupt_commit_point_is_lost_but_a_blank_one_is_not() {
        let disk = SimulatedDisk::new(1);
        let dir = Path::new("/node");
        let is_lost = || has_lost_commit_point(&*disk, dir, GroupId::FIRST).unwrap();
        disk.create_dir_all(&GroupId::FIRST.dir(dir)).unwrap();
        assert!(is_lost());

        let guard = HistoryGuard::open(&*disk, &GroupId::FIRST.dir(dir));
        assert!(!is_lost());
        let point = CommitPoint { index: 300, term: Term(4), mark: 7 };
        guard.file.unwrap().write_at(&point.encode(), 0).unwrap();
        assert!(!is_lost());
        disk.flip_bit(&guard.path, 70);
        assert!(is_lost());
    }

    #[test]
    fn a_synced_commit_point_survives_a_power_cut_and_a_damaged_one_is_ignored() {
        let point = CommitPoint { index: 300, term: Term(4), mark: 0x0123_4567_89ab_cdef };
        crate::golden::assert_matches(1, "commit-point.txt", &[point.encode()]);

        let disk = SimulatedDisk::new(1);
        disk.set_survival(strandline_disk::simulated::Survival::NOTHING);
        let dir = Path::new("/node");
        let group_dir = GroupId::FIRST.dir(dir);
        disk.create_dir_all(&group_dir).unwrap();
        let guard = HistoryGuard::open(&*disk, &group_dir);
        disk.sync_dir(&group_dir).unwrap();
        assert_eq!(stored_commit_point(&*disk, dir, GroupId::FIRST).unwrap(), None);

        guard.file.unwrap().write_at(&point.encode(), 0).unwrap();
        sync_commit_point(&*disk, dir, GroupId::FIRST).unwrap();
        disk.power_cut();
        assert_eq!(stored_commit_point(&*disk, dir, GroupId::FIRST).unwrap(), Some(point));

        // A read error proves nothing about the file, so it must not look like an empty one.
        disk.fail_reads(&guard.path, 0, 1);
        assert!(stored_commit_point(&*disk, dir, GroupId::FIRST).is_err());

        disk.flip_bit(&guard.path, 70);
        assert_eq!(stored_commit_point(&*disk, dir, GroupId::FIRST).unwrap(), None);
    }

    #[test]
    fn the_commit_point_of_a_departed_replica_is_compared_with_committed_entries() {
        let mut replica = sole_leader();
        let (core, ..) = parts(&mut replica);
        let own = committed_up_to(core, Index(u64::MAX)).unwrap();
        let later = Term(own.term.0 + 1);

        for (other, expected) in [
            (own, Comparison::Covered),
            (CommitPoint { index: own.index + 1, ..own }, Comparison::Unknown),
            (CommitPoint { mark: own.mark + 1, ..own }, Comparison::Differs(own.term)),
            (CommitPoint { term: later, ..own }, Comparison::Differs(own.term)),
            (CommitPoint { term: Term(0), index: 99, mark: 0 }, Comparison::Differs(own.term)),
            (CommitPoint { term: Term(SEED_TERM_GAP), ..own }, Comparison::Unknown),
        ] {
            assert_eq!(compare(core, other), expected, "{other:?}");
        }

        // Regression: after a recovery, even the entries that it had given up counted as covered.
        core.consensus.raise_term(Term(SEED_TERM_GAP));
        let given_up = CommitPoint { index: own.index + 1, ..own };
        assert_eq!(compare(core, own), Comparison::Unverifiable);
        assert_eq!(compare(core, given_up), Comparison::Unverifiable);
    }
}
