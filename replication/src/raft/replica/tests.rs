//! Tests that interleave events with the internal stages of a step, and helpers for other unit
//! tests.

use bytes::Bytes;
use strandline_disk::SimulatedDisk;
use strandline_engine::{Changes, EngineOptions, Entry, EntryHeader, EntryKind};

use super::*;
use crate::Member;

/// Ignores every command.
pub(crate) struct Nothing;

impl StateMachine for Nothing {
    fn apply(&mut self, _: &Entry<'_>, _: &mut Changes<'_>) -> strandline_engine::Result<()> {
        Ok(())
    }
}

/// Opens a new replica 1 in a group of `count` voters.
fn open(disk: &Arc<SimulatedDisk>, count: u64) -> RaftReplica {
    let member = |id| Member { id: ReplicaId(id), role: MemberRole::Voter };
    let mut db = EngineOptions { background: false, ..EngineOptions::default() };
    db.wal.background = false;
    let members = (1..=count).map(member).collect();
    let options = Options { id: ReplicaId(1), members, db, ..Options::default() };
    RaftReplica::open(disk.clone(), Path::new("/store"), options, Box::new(Nothing)).unwrap()
}

fn command(term: u64) -> Vec<u8> {
    EntryHeader { term, ..EntryHeader::of_kind(EntryKind::COMMAND) }.encode().to_vec()
}

/// A sole leader that has applied some entries and flushed none.
pub(crate) fn sole_leader() -> RaftReplica {
    let mut replica = open(&SimulatedDisk::new(1), 1);
    let mut output = Output::default();
    while replica.engine().applied() < Index(5) {
        replica.step_and_apply(Event::Tick, &mut output).unwrap();
        let entries = vec![command(0)];
        replica.step_and_apply(Event::Propose { token: 1, entries }, &mut output).unwrap();
    }
    assert_eq!(replica.engine().flushed(), Index(0));
    replica
}

/// An append of `count` entries, starting at index 1.
fn append(from: u64, term: u64, count: usize) -> Event {
    let entries = vec![Bytes::from(command(term)); count];
    let body =
        Body::Append { previous: Index(0), previous_term: Term(0), committed: Index(0), entries };
    let message = Message { term: Term(term), body };
    Event::Received(Envelope {
        from: ReplicaId(from),
        to: ReplicaId(1),
        cluster: 1,
        message,
        history: Default::default(),
    })
}

/// Entries become durable just as a new leader overwrites them. Their `Ready` must be reported
/// before the truncation, or it would wait for a truncated index and block all later messages.
#[test]
fn no_message_waits_for_truncated_entries() {
    let disk = SimulatedDisk::new(1);
    let mut replica = open(&disk, 3);

    // Writes now complete only on request, so the three entries from the leader of term 1 stay in
    // flight.
    disk.set_stepped(true);
    let mut output = Output::default();
    replica.step_and_apply(append(2, 1, 3), &mut output).unwrap();
    assert_eq!((replica.core.log().last(), replica.core.log().durable()), (3, 0));

    // The leader of term 2 overwrites entry 1. Run the stages of that step by hand, so that the old
    // entries become durable after `report_durable`, but before the new `Ready` is handled.
    replica.handle_event(append(3, 2, 1), &mut output).unwrap();
    replica.report_durable(&mut output);
    while disk.complete_one().is_some() {}
    replica.core.log().start_sync().unwrap();
    assert!(replica.core.log().is_idle());
    let ready = replica.core.consensus.next_ready().unwrap();
    replica.core.hard_state.save(HardState { term: Term(2), ..replica.hard_state() });
    finish_disk_tasks(&mut replica);
    replica.handle_ready(ready, &mut output).unwrap();

    // Let the replica finish. A `Ready` that still waited for entry 3 would stay in the pipeline.
    for _ in 0..5 {
        replica.step_and_apply(Event::LogMoved, &mut output).unwrap();
        while disk.complete_one().is_some() {}
    }
    assert_eq!((replica.core.log().last(), replica.core.log().term(1)), (1, Some(2)));
    assert!(replica.core.pipeline.is_empty());
}

/// Runs the disk tasks without the step that would follow them.
fn finish_disk_tasks(replica: &mut RaftReplica) {
    let mut tasks = Vec::new();
    replica.hand_over_tasks(&mut tasks);
    for task in tasks {
        task.run().deliver();
    }
    replica.core.hard_state.take_results().unwrap();
}

/// The private parts that the tests of the recovery modules drive directly.
pub(crate) fn parts(replica: &mut RaftReplica) -> (&mut Core, &mut LogRepair, &mut TailRepair) {
    (&mut replica.core, &mut replica.log_repair, &mut replica.tail_repair)
}
