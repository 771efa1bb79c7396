//! Opens a replica's directory: checks its identity, detects lost data and starts Raft.
//!
//! 1. Open the WAL, which locks the directory. A *suspect tail*, which is invalid data that may be
//!    either a torn write or corrupt acknowledged entries, stays in place for now.
//! 2. Open the hard state, and check that it belongs to this replica.
//! 3. If the WAL may have lost entries, save that in the hard state. Only then cut off the tail.
//! 4. If the WAL or the hard state is too corrupt to open, and the options allow it, rename the
//!    directory and start again with an empty one.
//! 5. If the WAL does not reach the commit point, save that it has lost entries.
//! 6. Open the engine. If its tables are corrupt, mark the state to be replaced by a snapshot.
//! 7. Load the unflushed entries, compare the log with the other files, and start Raft.
//!
//! # Outdated files
//!
//! An older copy of a file has valid checksums, so only another file can expose it. The WAL and the
//! engine check their own files. This module adds the checks between them and Raft's files:
//!
//! | outdated | evidence | with other replicas | as the only replica |
//! |---|---|---|---|
//! | hard state | its watermark, or a later term in the log | takes a new id, if they are a majority | raises its term |
//! | log | it does not reach the commit point | recovers the entries | is refused |

use std::path::{Path, PathBuf};
use std::sync::Arc;

use strandline_disk::{Disk, admin_program, canary, rename_durably};
use strandline_engine::{Commit, Engine, Entry, GroupId, Index, StateMachine, read_flushed};
use strandline_wal::{Lsn, Recovery, Tail, Wal};

use crate::disk_task::DiskTasks;
use crate::ids::{DirectoryId, NodeId};
use crate::raft::applied_state::machine::{ReplicatedMachine, Shared};
use crate::raft::core::Core;
use crate::raft::driver_interface::apply_tracker::ApplyTracker;
use crate::raft::recovery::history::{COMMIT_POINT_FILE, CommitPoint, HistoryGuard};
use crate::raft::recovery::state::check_opened;
use crate::raft::storage::hard_state::{HARD_STATE_FILE, HardState, HardStateFile};
use crate::raft::storage::log::Log;
use crate::{Error, Membership, Options, Result, Term};

/// The most obsolete directories of one group that are kept. A disk that produces more needs an
/// operator.
const ASIDE_MAX: u32 = 3;

/// The only replica of a group skips this many terms if its hard state is outdated. The evidence
/// gives only a lower bound of its last term, and users rely on terms as fencing tokens. The gap is
/// far smaller than the one that shows other replicas that a group was rebuilt.
const OUTDATED_TERM_GAP: u64 = 10_000;

/// An unusable directory that was replaced by an empty one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SetAside {
    /// Where its files are now. Nothing reads or deletes them.
    pub path: PathBuf,
    /// The corruption that made it unusable.
    pub reason: String,
}

/// The repairs that opening has made, about which an operator should be told.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Repairs {
    /// The unusable directory that was replaced, if any.
    pub set_aside: Option<SetAside>,
    /// The files and directories that were older than the others.
    pub outdated: Vec<PathBuf>,
}

/// Opens or creates the store and the hard state in `dir`, and starts Raft from them.
pub(super) fn open_core(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    mut options: Options,
    machine: Box<dyn StateMachine>,
) -> Result<(Core, HistoryGuard, Repairs)> {
    options.validate()?;
    options.db.commit = if options.is_witness { Commit::WithoutState } else { Commit::External };
    let group_dir = options.db.group.dir(dir);
    let shared = Shared::default();
    shared.lock().membership = Membership::new(&options.members);
    let machine = ReplicatedMachine::new(machine, shared.clone(), options.is_witness);

    options.db.allow_corrupt_tail = true;
    // Leave a suspect tail in place. The replica must save that it may have lost entries before the
    // evidence is removed.
    options.db.wal.keep_suspect_tail = true;
    // Opening the log locks the directory, so it comes before the hard state.
    let open_files = |repairs: &mut Repairs| -> Result<_> {
        disk.create_dir_all(&group_dir)?;
        let log = Engine::open_log(disk.clone(), dir, &options.db)?;
        // Opening or creating the hard state syncs the directory, and so the name of this file.
        let history = HistoryGuard::open(&**disk, &group_dir);
        if options.is_only_replica {
            refuse_lost_entries(dir, &log.1, history.recorded(), &options)?;
        }
        let hard = open_hard_state(&**disk, &group_dir, &log, &options, repairs)?;
        Ok((log, history, hard))
    };
    let mut repairs = Repairs::default();
    let (log, history, mut hard) = match open_files(&mut repairs) {
        Err(error) if options.replaces_unusable && is_unusable(&error) => {
            let path = set_aside(&**disk, dir, options.db.group)?;
            repairs.set_aside = Some(SetAside { path, reason: error.to_string() });
            open_files(&mut repairs)?
        }
        opened => opened?,
    };

    // A WAL that does not continue the tables is taken for the remains of a snapshot installation,
    // and is emptied below. That would hide an older copy, so its loss is saved first.
    let mut is_log_outdated = false;
    let flushed = || read_flushed(&**disk, &options.db.group.state_dir(dir)).ok();
    if let Some(hard) = &mut hard
        && history.recorded().is_some_and(|point| is_wal_outdated(&log.0, point, flushed))
        && !canary!("raft/outdated-log-discarded")
    {
        hard.save(hard.get().without_log())?;
        is_log_outdated = true;
    }

    let db = Engine::open_on(log, disk.clone(), dir, options.db.clone(), Box::new(machine))?;
    let mut hard = match hard {
        Some(hard) => hard,
        None => create_hard_state(&**disk, &group_dir, &db, &options)?,
    };
    let corruption = check_opened(&db, &shared, &options, hard.get())?;
    let terms = shared.lock().terms.clone();
    let log = Log::open(db, terms, &options.db, DiskTasks::default())?;
    if options.is_only_replica {
        refuse_holes(dir, &log, &options)?;
    }

    // These canaries leave the saved term behind, and the tests must find them by their effects.
    let skips_terms = canary!("raft/term-not-persisted")
        || canary!("raft/vote-answered-before-sync")
        || canary!("raft/log-term-not-compared");
    if last_term(&log) > hard.get().term && !skips_terms {
        hard = replace_outdated(&**disk, hard, last_term(&log), &options, &mut repairs)?;
    }

    // An emptied log ends at the tables, which can be before the commit point too.
    let end = ((!log.has_holes()).then(|| last_term(&log)), log.last());
    is_log_outdated |= history.recorded().is_some_and(|point| ends_before(end, point));
    if is_log_outdated {
        hard.save(hard.get().without_log())?;
        repairs.outdated.push(options.db.group.log_dir(dir));
    }
    options.id = hard.get().id;

    // The members in the options apply only until the log records the initial members.
    if !shared.lock().has_initial_members
        && let Some(initial) = log.initial_members()
    {
        shared.lock().membership = initial;
    }
    let mut apply_tracker = ApplyTracker::new(log.engine().clone(), shared);
    if let Some((description, lacks_membership)) = corruption {
        apply_tracker.mark_corrupt(description, lacks_membership);
    }
    Ok((Core::open(options, hard, apply_tracker, log)?, history, repairs))
}

/// The term of the last entry, which comes from the manifest if the WAL is empty. It can be too low
/// if the log has holes.
fn last_term(log: &Log) -> Term {
    Term(log.term(log.last()).filter(|_| log.last() > 0).unwrap_or(0))
}

/// Whether the WAL is an older copy that lacks the entry at `point`. `flushed` returns the index of
/// the tables.
fn is_wal_outdated(wal: &Wal, point: CommitPoint, flushed: impl Fn() -> Option<Index>) -> bool {
    let last = wal.last().0;

    // Terms rise along the log, so the entry at the point can stand in for an unreadable last one.
    let term = term_in_wal(wal, last).or_else(|| term_in_wal(wal, point.index));
    let is_unknown = term.is_none() && (wal.first().0..=last).contains(&point.index);

    // The repair of unreadable entries compares them with the peers' logs. But a WAL that ends
    // before the tables is emptied instead, so the worst must be assumed.
    ends_before((term, last), point) || is_unknown && flushed().is_some_and(|index| index.0 > last)
}

/// The term of an entry, if the WAL has it and it can be read.
fn term_in_wal(wal: &Wal, index: u64) -> Option<Term> {
    // The first failure may be transient.
    let payload = wal.read(Lsn(index)).or_else(|_| wal.read(Lsn(index))).ok()??;
    Some(Term(Entry::decode(Index(index), &payload).ok()?.header.term))
}

/// Whether a log that ends with this term and index is less up to date than one that ends at
/// `point` (Raft paper, section 5.4.1). An older copy can also be longer, if its last entries were
/// replaced later.
fn ends_before((term, last): (Option<Term>, u64), point: CommitPoint) -> bool {
    let is_before = (term.unwrap_or(point.term), last) < (point.term, point.index);
    is_before && !canary!("raft/commit-point-not-compared")
}

/// Refuses a log that has lost entries which no other replica can supply. This must precede any
/// change to the log, so that the operator can still put the right files back.
fn refuse_lost_entries(
    dir: &Path,
    recovery: &Recovery,
    committed: Option<CommitPoint>,
    options: &Options,
) -> Result<()> {
    if let Some(error) = recovery.proven_loss() {
        return Err(strandline_engine::Error::from(error).into());
    }

    let last = recovery.last.0;
    let Some(point) = committed.filter(|point| point.index > last) else { return Ok(()) };
    let reason = format!(
        "it ends at entry {last}, but entry {} was committed; put the current files back, or \
         restore a backup; to give up the missing writes, delete {}",
        point.index,
        options.db.group.dir(dir).join(COMMIT_POINT_FILE).display()
    );
    Err(Error::Outdated { path: options.db.group.log_dir(dir), reason })
}

/// Refuses a log with unflushed entries that are unreadable, and that no other replica can supply.
fn refuse_holes(dir: &Path, log: &Log, options: &Options) -> Result<()> {
    let unflushed = log.engine().flushed().0 + 1;
    let mut corruptions = log.engine().log().corruptions().into_iter();
    let Some(hole) = corruptions.find(|hole| hole.end.0 > unflushed.max(hole.first.0)) else {
        return Ok(());
    };

    let error = strandline_wal::Error::Corruption {
        path: options.db.group.log_dir(dir),
        offset: 0,
        expected: format!("the entries {} to {}", hole.first.0, hole.end.0 - 1),
        found: "a corrupt or outdated segment".into(),
    };
    Err(strandline_engine::Error::from(error).into())
}

/// Replaces a hard state that lacks a save of the term `reached`.
///
/// Nothing shows how often the replica has voted since, so it must never vote under its id again.
/// The directory gets a new id, which makes it dormant, as if its disk were new. It keeps its log
/// and its tables, so it copies no data, and its history is still compared with the leader's. The
/// only replica of a group has voted for nobody else, and merely must not repeat a term.
fn replace_outdated(
    disk: &dyn Disk,
    outdated: HardStateFile,
    reached: Term,
    options: &Options,
    repairs: &mut Repairs,
) -> Result<HardStateFile> {
    let path = outdated.path().to_owned();
    let old = outdated.get();
    let term = reached.max(old.term);
    let state = if options.is_only_replica {
        let gap = if canary!("raft/forgotten-term-repeated") { 0 } else { OUTDATED_TERM_GAP };
        HardState { term: Term(term.0 + gap), vote: old.id, open_count: old.open_count + 1, ..old }
    } else if options.replaces_unusable && !options.is_needed_for_majority {
        HardState { term, ..first_state(options, old.directory.0) }
    } else {
        let reason = format!(
            "it lacks a later save of term {reached}, so the replica may have forgotten a vote; \
             put the current file back"
        );
        return Err(Error::Outdated { path, reason });
    };

    // Windows may refuse to replace a file that is open.
    drop(outdated);
    let dir = path.parent().expect("the file is in a directory");
    let replaced = HardStateFile::create(disk, dir, state)?;
    repairs.outdated.push(path);
    Ok(replaced)
}

/// Whether opening failed because of corruption, which another attempt would find too.
fn is_unusable(error: &Error) -> bool {
    use strandline_wal::Error::Corruption;
    matches!(
        error,
        Error::Corruption { .. }
            | Error::Wal(Corruption { .. })
            | Error::Engine(strandline_engine::Error::Wal(Corruption { .. }))
    )
}

/// Renames the directory of a closed replica to `ID.aside-N`, and returns that path. The group can
/// then be opened with a new directory.
///
/// # Errors
///
/// [`Error::Identity`] if three directories of the group are set aside already. Also fails if the
/// disk fails.
pub fn set_aside(disk: &dyn Disk, dir: &Path, group: GroupId) -> Result<PathBuf> {
    let own = group.dir(dir);
    for number in 1..=ASIDE_MAX {
        let path = own.with_extension(format!("aside-{number}"));
        if !disk.exists(&path)? {
            rename_durably(disk, &own, &path)?;
            return Ok(path);
        }
    }
    let reason = format!(
        "{0} is unusable or obsolete, and cannot be set aside; check the disk and move \
         {0}.aside-* elsewhere",
        own.display()
    );
    Err(Error::Identity { reason })
}

/// A number that differs each time that the replica is opened, so that it can ignore answers to
/// requests from before a restart. The open count alone is not unique, because it restarts from 1
/// on a replaced disk.
pub(super) fn incarnation(seed: u64, open_count: u64) -> u64 {
    seed.rotate_left(17) ^ open_count.wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// Returns the cluster and the node to which a directory's first group belongs, if any.
///
/// # Errors
///
/// Returns [`Error::Corruption`] if the hard state is corrupt. Also fails if the disk fails.
pub fn identity(disk: &dyn Disk, dir: &Path) -> Result<Option<(u64, NodeId)>> {
    let found = crate::stored_replica(disk, dir, GroupId::FIRST)?;
    Ok(found.map(|(cluster, id)| (cluster, NodeId::hosting(id))))
}

/// The hard state of a new directory, whose id depends on the seed and on `salt`.
fn first_state(options: &Options, salt: u64) -> HardState {
    HardState {
        cluster: options.cluster,
        id: options.id,
        directory: DirectoryId(incarnation(options.seed, salt).max(1)),
        is_dormant: options.starts_dormant,
        open_count: 1,
        ..HardState::default()
    }
}

/// Opens the hard state if there is one, and updates its recovery status from what the log shows.
fn open_hard_state(
    disk: &dyn Disk,
    dir: &Path,
    (wal, recovery): &(Wal, Recovery),
    options: &Options,
    repairs: &mut Repairs,
) -> Result<Option<HardStateFile>> {
    let Some(mut hard) = HardStateFile::open(disk, dir)? else { return Ok(None) };
    let state = hard.get();

    // With `starts_dormant`, the cluster map assigns the replica id, and `options.id` names only
    // the node.
    let is_own = if options.starts_dormant {
        NodeId::hosting(state.id) == NodeId::hosting(options.id)
    } else {
        state.id == options.id
    };
    if state.cluster != options.cluster || !is_own {
        let reason = format!(
            "{} belongs to replica {} of cluster {}, but the options name replica {} of cluster {}",
            hard.path().display(),
            state.id,
            state.cluster,
            options.id,
            options.cluster
        );
        return Err(Error::Identity { reason });
    }

    if let Some(term) = hard.later_term() {
        hard = replace_outdated(disk, hard, term, options, repairs)?;
    }
    let state = hard.get();
    let has_lost_entries = recovery.proven_loss().is_some();
    let is_suspect = matches!(recovery.tail, Tail::Suspect { .. });

    // If the last index is 0 although the hard state has a term, the log is taken to have been
    // deleted. In term 0 nothing can have been acknowledged, so the status stays normal.
    let mut found = match recovery.last.0 {
        0 => state.without_log(),
        _ if has_lost_entries => state.without_log(),
        _ if is_suspect => state.without_tail(),
        _ => state,
    };
    found.is_dormant &= options.starts_dormant;
    if found != state {
        hard.save(found)?;
    }

    if is_suspect {
        let saved = hard.get();
        assert_eq!(saved, saved.without_tail(), "the hard state records that a tail may be lost");

        // The tail is cut only after the status is saved. In the other order, a crash would leave a
        // log that looks complete and a normal status.
        wal.fence().map_err(strandline_engine::Error::from)?;
    }
    Ok(Some(hard))
}

/// Creates the hard state, provided that the store is empty.
fn create_hard_state(
    disk: &dyn Disk,
    dir: &Path,
    db: &Engine,
    options: &Options,
) -> Result<HardStateFile> {
    // A store with entries has lost its hard state. With a new one, the replica would forget its
    // vote and could vote twice in a term.
    if db.applied() > Index(0) || db.log().last().0 > 0 {
        let reason = format!(
            "it holds a log, but {} is missing; put the current file back, or move the directory \
             away but keep it, and start the node again with an empty one; if no other node is \
             left, see `{} repair DIR --without-peers`",
            dir.join(HARD_STATE_FILE).display(),
            admin_program()
        );
        return Err(Error::Identity { reason });
    }
    HardStateFile::create(disk, dir, first_state(options, options.db.group.0))
}

#[cfg(test)]
mod tests {
    use strandline_disk::SimulatedDisk;
    use strandline_engine::EngineOptions;

    use super::*;
    use crate::raft::replica::tests::Nothing;
    use crate::{Participation, RaftReplica, ReplicaId};

    const DIR: &str = "/node";

    fn open(disk: &Arc<SimulatedDisk>, cluster: u64, id: u64) -> Result<RaftReplica> {
        let db = EngineOptions { background: false, ..EngineOptions::default() };
        let options =
            Options { id: ReplicaId(id), cluster, starts_dormant: true, db, ..Options::default() };
        RaftReplica::open(disk.clone(), Path::new(DIR), options, Box::new(Nothing))
    }

    #[test]
    fn a_directory_has_one_owner_and_starts_dormant() {
        let disk = SimulatedDisk::new(1);
        let dir = Path::new(DIR);
        assert_eq!(identity(&*disk, dir).unwrap(), None);

        drop(open(&disk, 77, 2).unwrap());
        disk.power_cut();
        assert_eq!(identity(&*disk, dir).unwrap(), Some((77, NodeId(2))));

        // First the cluster is wrong, and then the node.
        for (cluster, id) in [(1, 2), (77, 1)] {
            let refused = open(&disk, cluster, id).unwrap_err();
            assert!(matches!(refused, Error::Identity { .. }), "{refused}");
        }
        assert_eq!(open(&disk, 77, 2).unwrap().status().participation, Participation::Dormant);
    }
}
