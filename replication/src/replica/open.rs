//! Opens a replica's directory: checks its identity, detects lost data and starts Raft.

use std::path::Path;
use std::sync::Arc;

use strandline_engine::{Commit, Db, Index, StateMachine, group_dir};
use strandline_wal::disk::Disk;
use strandline_wal::{Recovery, Tail, Wal, canary};

use crate::core::Core;
use crate::recovery::state::check_opened;
use crate::state::applier::Applier;
use crate::state::machine::{ReplicatedMachine, Shared};
use crate::storage::hard_state::{HARD_STATE_FILE, HardState, HardStateFile};
use crate::storage::log::Log;
use crate::{Error, Membership, Options, RecoveryStatus, ReplicaId, Result};

/// Opens or creates the store and the hard state in `dir`, and starts Raft from them.
pub(super) fn open_core(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    mut options: Options,
    machine: Box<dyn StateMachine>,
) -> Result<Core> {
    options.validate()?;
    options.db.commit = match options.is_witness {
        true => Commit::WithoutState,
        false => Commit::External,
    };
    let group_dir = options.db.group.dir(dir);
    disk.create_dir_all(&group_dir)?;
    let shared = Shared::default();
    shared.lock().membership = Membership::new(&options.members);
    let machine = ReplicatedMachine::new(machine, shared.clone(), options.is_witness);

    options.db.allow_corrupt_tail = true;
    // Scan the whole log tail, and leave a suspect tail in place. The replica must save that it may
    // have lost entries before the evidence is removed.
    options.db.wal.tail_hint_interval = 0;
    options.db.wal.keep_suspect_tail = true;
    // Opening the log locks the directory, so it comes before the hard state.
    let log = Db::open_log(disk.clone(), dir, &options.db)?;
    let hard = open_hard_state(&**disk, &group_dir, &log, &options)?;
    let db = Db::open_on(log, disk.clone(), dir, options.db.clone(), Box::new(machine))?;
    let hard = match hard {
        Some(hard) => hard,
        None => create_hard_state(&**disk, &group_dir, &db, &options)?,
    };
    let corruption = check_opened(&db, &shared, options.id, hard.get().term)?;
    let terms = shared.lock().terms.clone();
    let log = Log::open(db, terms, &options.db)?;
    // The members in the options apply only until the log records the initial members.
    if !shared.lock().has_initial_members
        && let Some(initial) = log.initial_members()
    {
        shared.lock().membership = initial;
    }
    let mut applier = Applier::new(log.db().clone(), shared);
    if let Some((description, lacks_membership)) = corruption {
        applier.mark_corrupt(description, lacks_membership);
    }
    Core::open(options, hard, applier, log)
}

/// An id for this run of the replica. The open count alone is not unique, because it restarts from
/// 1 on a replaced disk.
pub(super) fn run_id(seed: u64, open_count: u64) -> u64 {
    seed.rotate_left(17) ^ open_count.wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// Assigns an empty or missing directory to replica `id` of the first group of `cluster`. It can
/// then be opened only with that identity. Like any new replica it starts as
/// [`RecoveryStatus::RecoveringAll`].
///
/// # Errors
///
/// Returns [`Error::AlreadyInitialized`] if the directory already belongs to a replica. Also fails
/// if the disk fails.
pub fn prepare(disk: &dyn Disk, dir: &Path, cluster: u64, id: ReplicaId) -> Result<()> {
    if let Some((path, state)) = HardStateFile::read(disk, &group_dir(dir))? {
        return Err(Error::AlreadyInitialized { path, cluster: state.cluster, id: state.id });
    }
    let dir = group_dir(dir);
    disk.create_dir_all(&dir)?;
    HardStateFile::create(disk, &dir, new_hard_state(cluster, id)).map(|_| ())
}

/// Returns the cluster and the replica to which a directory's first group belongs, if any.
///
/// # Errors
///
/// Returns [`Error::Corruption`] if the hard state is corrupt. Also fails if the disk fails.
pub fn identity(disk: &dyn Disk, dir: &Path) -> Result<Option<(u64, ReplicaId)>> {
    let found = HardStateFile::read(disk, &group_dir(dir))?;
    Ok(found.map(|(_, state)| (state.cluster, state.id)))
}

/// The hard state of an empty directory, which may be new or may have lost everything.
fn new_hard_state(cluster: u64, id: ReplicaId) -> HardState {
    let recovery_status = match canary::is_on(canary::EMPTY_DISK_VOTES) {
        true => RecoveryStatus::Normal,
        false => RecoveryStatus::RecoveringAll,
    };
    HardState {
        cluster,
        id,
        recovery_status,
        was_rebuilt: recovery_status != RecoveryStatus::Normal,
        ..HardState::default()
    }
}

/// Opens the hard state if there is one, and updates its recovery status from what the log shows.
fn open_hard_state(
    disk: &dyn Disk,
    dir: &Path,
    (wal, recovery): &(Wal, Recovery),
    options: &Options,
) -> Result<Option<HardStateFile>> {
    let Some(mut hard) = HardStateFile::open(disk, dir)? else { return Ok(None) };
    let state = hard.get();
    if (state.cluster, state.id) != (options.cluster, options.id) {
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
    if recovery.last.0 == 0 && !state.was_rebuilt {
        // The log is new or was lost, so any entries that it gets will come from peers.
        let recovery_status = state.recovery_status.max(RecoveryStatus::RecoveringTail);
        hard.save(HardState { recovery_status, was_rebuilt: true, ..state })?;
    }
    let state = hard.get();
    if matches!(recovery.tail, Tail::Suspect { .. }) {
        if state.recovery_status == RecoveryStatus::Normal {
            hard.save(HardState { recovery_status: RecoveryStatus::RecoveringTail, ..state })?;
        }
        // The tail is cut only after the status is saved. In the other order, a crash would leave a
        // log that looks complete and a normal status.
        wal.fence().map_err(strandline_engine::Error::from)?;
    }
    Ok(Some(hard))
}

/// Creates the hard state, provided that the store is empty and the options allow it.
fn create_hard_state(
    disk: &dyn Disk,
    dir: &Path,
    db: &Db,
    options: &Options,
) -> Result<HardStateFile> {
    let is_empty = db.applied() == Index(0) && db.log().last().0 == 0;
    if !is_empty || !options.may_create {
        let reason = match is_empty {
            false => format!(
                "it holds a log, but {} is missing; move the directory away, then add the node \
                 again with an empty directory and a new id",
                dir.join(HARD_STATE_FILE).display()
            ),
            true => format!("it is empty, but replica {} has run before", options.id),
        };
        return Err(Error::Identity { reason });
    }
    let state = HardState { open_count: 1, ..new_hard_state(options.cluster, options.id) };
    HardStateFile::create(disk, dir, state)
}

#[cfg(test)]
mod tests {
    use strandline_engine::{Changes, DbOptions, Entry, Error as EngineError};
    use strandline_wal::disk::SimulatedDisk;
    use strandline_wal::disk::simulated::{Fault, Survival};

    use super::*;
    use crate::{Member, MemberRole, Replica};

    struct Nothing;

    impl StateMachine for Nothing {
        fn apply(
            &mut self,
            _: &Entry<'_>,
            _: &mut Changes<'_>,
        ) -> std::result::Result<(), EngineError> {
            Ok(())
        }
    }

    const DIR: &str = "/node";

    fn open(disk: &Arc<SimulatedDisk>, cluster: u64, id: u64) -> Result<Replica> {
        let members =
            (1..=3).map(|id| Member { id: ReplicaId(id), role: MemberRole::Voter }).collect();
        let db = DbOptions { background: false, ..DbOptions::default() };
        let options = Options { id: ReplicaId(id), cluster, members, db, ..Options::default() };
        Replica::open(disk.clone(), Path::new(DIR), options, Box::new(Nothing))
    }

    #[test]
    fn a_prepared_directory_has_one_owner_and_starts_recovering() {
        let disk = SimulatedDisk::new(1);
        let dir = Path::new(DIR);
        assert_eq!(identity(&*disk, dir).unwrap(), None);
        prepare(&*disk, dir, 77, ReplicaId(2)).unwrap();
        disk.power_cut();
        assert_eq!(identity(&*disk, dir).unwrap(), Some((77, ReplicaId(2))));
        let again = prepare(&*disk, dir, 78, ReplicaId(2)).unwrap_err();
        assert!(
            matches!(again, Error::AlreadyInitialized { cluster: 77, id: ReplicaId(2), .. }),
            "{again}"
        );
        for (cluster, id) in [(1, 2), (77, 1)] {
            let refused = open(&disk, cluster, id).unwrap_err();
            assert!(matches!(refused, Error::Identity { .. }), "{refused}");
        }
        let replica = open(&disk, 77, 2).unwrap();
        assert_eq!(replica.hard_state().recovery_status, RecoveryStatus::RecoveringAll);
        drop(replica);
        prepare(&*disk, dir, 77, ReplicaId(2)).unwrap_err();
    }

    #[test]
    fn prepare_is_atomic_under_every_fault() {
        let operations = {
            let disk = SimulatedDisk::new(1);
            prepare(&*disk, Path::new(DIR), 77, ReplicaId(2)).unwrap();
            disk.operations()
        };
        for fault in Fault::ALL {
            for at in 1..=operations {
                for survival in [Survival::NOTHING, Survival::of(500), Survival::EVERYTHING] {
                    let disk = SimulatedDisk::new(at);
                    disk.set_survival(survival);
                    disk.fail_at(at, fault);
                    let prepared = prepare(&*disk, Path::new(DIR), 77, ReplicaId(2));
                    disk.clear_faults();
                    if disk.restart().is_none() {
                        disk.power_cut();
                    }
                    let found = identity(&*disk, Path::new(DIR)).unwrap();
                    assert!(found.is_none_or(|found| found == (77, ReplicaId(2))));
                    assert!(prepared.is_err() || found.is_some(), "{fault:?} at {at}");
                }
            }
        }
    }
}
