//! Turns a restored standalone store into the only replica of a new group.
//!
//! A store that is restored from a backup has tables, but no Raft metadata. This module adds a hard
//! state, and puts a membership and a term in front of the machine state in the manifest. Other
//! replicas then join as usual and get a snapshot.
//!
//! A node calls `found_group` when it founds a cluster with data in its directory, before it opens
//! the replica.

use std::path::Path;
use std::sync::Arc;

use strandline_disk::Disk;
use strandline_engine::{Engine, EngineOptions, GroupId, Index};

use crate::ids::DirectoryId;
use crate::raft::applied_state::machine::Replicated;
use crate::raft::storage::hard_state::{HardState, HardStateFile};
use crate::{Member, MemberRole, Membership, ReplicaId, Result, Term, TermStart};

/// The term that the restored entries are said to have.
const RESTORED_TERM: u64 = 1;

/// Makes the store of `group` in `dir` the directory of replica `id`, which is the group's only
/// member. The store must be flushed and have an empty log. Returns the id of the directory, or
/// `None` if the store is empty and can start like any new replica. The call can be repeated.
///
/// # Errors
///
/// If the disk fails, or the store is in use or has entries in its log.
pub fn found_group(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    group: GroupId,
    cluster: u64,
    id: ReplicaId,
) -> Result<Option<DirectoryId>> {
    let options = EngineOptions { group, background: false, ..EngineOptions::default() };
    let db = Engine::open_on_disk(disk.clone(), dir, options)?;
    if db.applied() == Index(0) {
        return Ok(db.close().map(|()| None)?);
    }
    let directory = restored_directory(group);
    let state =
        HardState { cluster, id, directory, term: Term(RESTORED_TERM), ..HardState::default() };
    HardStateFile::create(&**disk, &group.dir(dir), state)?;

    let mut replicated = Replicated {
        membership: Membership::new(&[Member { id, role: MemberRole::Voter }]),
        has_initial_members: true,
        ..Replicated::default()
    };
    replicated.terms.push(db.flushed().0, RESTORED_TERM);
    // An earlier call may already have put the terms and the membership in front of the user's
    // state. They must not be added twice.
    let saved = db.machine_state();
    let inner = &saved[replication_state_len(&saved).unwrap_or(0)..];
    db.close_with_machine_state([&replicated.encode(), inner].concat())?;
    Ok(Some(directory))
}

/// Returns the id that [`found_group`] gives to the directory of `group`. No other directory has
/// belonged to that new group, so it need not be random.
pub fn restored_directory(group: GroupId) -> DirectoryId {
    DirectoryId(group.0)
}

/// Returns the length of the terms and the membership at the start of a replica's saved machine
/// state, or `None` if the state is not a replica's.
pub fn replication_state_len(machine_state: &[u8]) -> Option<usize> {
    Replicated::decode(machine_state).ok().map(|(_, inner)| machine_state.len() - inner.len())
}

/// Returns the start of the term of the entry at `index`, if a replica's saved machine state knows
/// it. The state must include that entry.
pub fn saved_term_at(machine_state: &[u8], index: Index) -> Option<TermStart> {
    Replicated::decode(machine_state).ok()?.0.terms.at(index)
}
