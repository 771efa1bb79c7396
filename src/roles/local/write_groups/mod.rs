//! Lets one thread commit the small blocking writes of several, when many threads write.
//!
//! That thread (see [`groups`]) takes the steps of the [writer](crate::writer) once for all of
//! them, and also compares each transaction with the earlier writes of the group. Each write still
//! becomes an entry of its own.
//!
//! It appends only the writes that nothing stands against. It hands any other back to its own
//! thread, which commits it as if there were no group, and so finds its own conflict or error.

use std::sync::Arc;

use strandline_disk::canary;
use strandline_engine as engine;
use strandline_engine::Index;

use super::journal::Journal;
use super::prepare;
use crate::commit::Write;
use crate::commit::groups::{self, Groups, Limits, Role};
use crate::commit::history::WriteSet;
use crate::writer::role::Appended;
use crate::writer::{Claims, Footprint, Writer};
use crate::{Durability, Error, Position, Result};

/// A larger write commits alone. It would gain little from a group, and delay the other members.
const GROUPED_SIZE_MAX: usize = 4 << 10;

/// Every leader of synced writes goes on to compete for the WAL while it waits for the disk, so few
/// and large groups are best. One leader can append while the other inserts its rows.
const SYNCED_LIMITS: Limits = Limits { permits: 2, group_len_max: 16 };

/// A leader of unsynced writes also fills the journal and makes its writes visible, so more of them
/// can work at once. Their groups are small, because each waits for the inserts of all earlier
/// ones.
const UNSYNCED_LIMITS: Limits = Limits { permits: 4, group_len_max: 4 };

/// How far the leader of a write group has taken one of its writes.
#[derive(Clone, Copy)]
enum Outcome {
    /// It was not appended.
    HandedBack,
    /// It is in the WAL at this index, and its own thread has to wait for it.
    Appended(Index),
    /// It is visible, and as durable as requested.
    Committed(Index),
}

/// A write of a group that its leader still intends to append.
struct Member<'a> {
    /// Its position in the group.
    position: usize,
    write: &'a Write,
    batch: &'a engine::Batch,
    footprint: Footprint,
}

type Permit<'a> = groups::Permit<'a, WriteSet, Outcome>;

/// The writers at each level of durability. A group has only one level, so that it needs either the
/// journal or a sync.
pub(super) struct WriteGroups {
    synced: Groups<WriteSet, Outcome>,
    unsynced: Groups<WriteSet, Outcome>,
}

impl WriteGroups {
    pub(super) fn new() -> Self {
        Self { synced: Groups::new(SYNCED_LIMITS), unsynced: Groups::new(UNSYNCED_LIMITS) }
    }

    /// Appends a write and [finishes](Writer::finish) it, perhaps with those of other threads.
    pub(super) fn commit(
        &self,
        writer: &Writer,
        journal: &Journal,
        write: Arc<Write>,
    ) -> Result<Position> {
        // A thread that holds a key lock is exempt from some claims, which a leader would not know.
        let is_small = write.batch().is_some() && write.size() <= GROUPED_SIZE_MAX;
        if !is_small || write.is_empty() || writer.has_key_lock() {
            return writer.finish(writer.append(write)?);
        }

        // The write set is built here, where all threads work in parallel. A permit ends before
        // `finish`, so that later writers can share its fsync.
        let outcome = match self.groups(write.durability).join(WriteSet::of(&write)) {
            Role::Alone(permit, write_set) => {
                return writer.finish(writer.append_with(write, Some((permit, write_set)))?);
            }
            Role::Leader(permit, write_sets, leader) => {
                // The members need not wait while the forgotten writes are freed.
                let mut forgotten = Vec::with_capacity(write_sets.len());
                leader.answer(commit_group(writer, journal, write_sets, permit, &mut forgotten))
            }
            // A leader may have appended the write before it panicked, so it must not be repeated.
            Role::Member(outcome) => outcome.ok_or(Error::Unknown)?,
        };

        match outcome {
            Outcome::HandedBack => writer.finish(writer.append(write)?),
            Outcome::Appended(index) => writer.finish(Appended::Local(index, write)),
            Outcome::Committed(index) => Ok(writer.local_position(index)),
        }
    }

    fn groups(&self, durability: Durability) -> &Groups<WriteSet, Outcome> {
        match durability {
            Durability::Disk => &self.synced,
            Durability::Memory => &self.unsynced,
        }
    }
}

/// Commits the batches of a group as far as it can, and returns the outcome of each.
fn commit_group(
    writer: &Writer,
    journal: &Journal,
    write_sets: Vec<WriteSet>,
    permit: Permit<'_>,
    forgotten: &mut Vec<WriteSet>,
) -> Vec<Outcome> {
    let write_of = |write_set: &WriteSet| write_set.write().expect("its thread waits");
    let writes: Vec<_> = write_sets.iter().map(write_of).collect();
    let appended = append_group(writer, journal, &writes, write_sets, forgotten);
    drop(permit);

    let mut outcomes = vec![Outcome::HandedBack; writes.len()];
    let Some(&(member, last)) = appended.last() else { return outcomes };

    // Entries become durable and visible in log order, so one wait covers all. If it fails, the
    // first ones may still have succeeded, and each thread must find out for itself. They also
    // do so if a write was handed back, because its retry can then still share their fsync.
    let is_committed = canary!("library/group-acknowledged-without-waiting")
        || appended.len() == writes.len()
            && writer.finish(Appended::Local(last, Arc::clone(&writes[member]))).is_ok();
    for (member, index) in appended {
        outcomes[member] =
            if is_committed { Outcome::Committed(index) } else { Outcome::Appended(index) };
    }
    outcomes
}

/// Appends those batches of a group that can be appended at once. Returns the position in
/// `writes` and the index of each, in log order. `candidates` has the write set of each write,
/// and `forgotten` receives those that the history gives up.
fn append_group(
    writer: &Writer,
    journal: &Journal,
    writes: &[Arc<Write>],
    candidates: Vec<WriteSet>,
    forgotten: &mut Vec<WriteSet>,
) -> Vec<(usize, Index)> {
    // Conflicts within the group are checked before the lock, which limits the rate of
    // all transactions. The earlier writes of the group are in no snapshot and not in the history.
    let mut members = Vec::with_capacity(writes.len());
    for (position, (write, write_set)) in writes.iter().zip(candidates).enumerate() {
        let batch = write.batch().expect("only batches join a group");
        let is_changed_in_group = write.reads.as_ref().is_some_and(|reads| {
            members
                .iter()
                .any(|earlier: &Member<'_>| reads.set.intersects(&earlier.footprint.write_set))
        });
        if !is_changed_in_group || canary!("library/conflict-in-group-ignored") {
            let footprint = Footprint::new(write, write_set);
            members.push(Member { position, write, batch, footprint });
        }
    }

    // As for a single write, the lock is held from the checks until the history has the writes.
    let is_plain = members.iter().all(|member| member.write.reads.is_none());
    let order = writer.lock_order(is_plain);
    members.retain(|member| {
        writer.validate(member.write, &member.footprint.write_set, Claims::Respect).is_ok()
    });
    if members.is_empty() {
        return Vec::new();
    }

    let durability = writes[0].durability;
    let (positions, batches): (Vec<_>, Vec<_>) =
        members.iter().map(|member| (member.position, member.batch)).unzip();
    let record = |first: Index| {
        let mut history = writer.history();
        for (sequence, Member { footprint, .. }) in (first.0..).zip(members) {
            forgotten.extend(writer.record(&mut history, sequence, footprint));
        }
    };

    // After an error nothing is appended. The error need not apply to all: a full disk refuses
    // a put, but takes a deletion.
    let Ok(pending) = writer.engine().append_batches(&batches, durability, record) else {
        return Vec::new();
    };
    drop(order);

    // The batches are in the WAL whatever happens now. This fails only if the store has
    // stopped, which `finish` reports for each batch that was not applied.
    let indexes = (pending.index().0..).map(Index);
    let _ = prepare(writer, journal, pending, &batches, durability);
    positions.into_iter().zip(indexes).collect()
}

#[cfg(test)]
mod tests;
