//! What lies inside one step.

use std::path::Path;
use std::sync::Arc;

use strandline_engine::{Changes, DbOptions, Entry, EntryHeader, EntryKind, StateMachine};
use strandline_wal::disk::SimulatedDisk;

use super::*;
use crate::{Member, MemberRole, Membership};

struct Nothing;

impl StateMachine for Nothing {
    fn apply(&mut self, _: &Entry<'_>, _: &mut Changes<'_>) -> strandline_engine::Result<()> {
        Ok(())
    }
}

/// A new replica, one of so many voters.
fn open(disk: &Arc<SimulatedDisk>, count: u64) -> Replica {
    let member = |id| Member { id: ReplicaId(id), role: MemberRole::Voter };
    let mut db = DbOptions { background: false, ..DbOptions::default() };
    db.wal.background = false;
    let members = (1..=count).map(member).collect();
    let options = Options { id: ReplicaId(1), members, db, ..Options::default() };
    Replica::open(disk.clone(), Path::new("/store"), options, Box::new(Nothing)).unwrap()
}

fn command(term: u64) -> Vec<u8> {
    EntryHeader { term, ..EntryHeader::of_kind(EntryKind::COMMAND) }.encode().to_vec()
}

/// A replica that leads alone and has applied some entries, none of which is in tables.
pub(crate) fn alone() -> Replica {
    let mut replica = open(&SimulatedDisk::new(1), 1);
    let mut output = Output::default();
    while replica.db().applied() < Index(5) {
        replica.step_and_apply(Event::Tick, &mut output).unwrap();
        let entries = vec![command(0)];
        replica
            .step_and_apply(Event::Propose { token: 1, entries, session: None }, &mut output)
            .unwrap();
    }
    assert_eq!(replica.db().flushed(), Index(0));
    replica
}

/// A leader's entries of the first index on.
fn append(from: u64, term: u64, count: usize) -> Event {
    let entries = vec![Bytes::from(command(term)); count];
    let (previous, previous_term, committed) = (Index(0), Term(0), Index(0));
    let body = Body::Append { previous, previous_term, committed, entries };
    let message = Message { term: Term(term), body };
    Event::Received(Envelope { from: ReplicaId(from), to: ReplicaId(1), group: 1, message })
}

/// Entries are being written when another leader's take their place, and become durable at the moment between: what waited for
/// the last of them waited for an index that the log did not have any more, and everything that was to be said after it, too.
#[test]
fn nothing_waits_for_entries_that_are_gone() {
    let disk = SimulatedDisk::new(1);
    let mut replica = open(&disk, 3);
    disk.set_stepped(true);
    let mut output = Output::default();
    replica.step_and_apply(append(2, 1, 3), &mut output).unwrap();
    assert_eq!((replica.consensus.log().last(), replica.consensus.log().durable()), (3, 0));
    replica.take(append(3, 2, 1), &mut output).unwrap();
    replica.settle(&mut output).unwrap();
    while disk.complete_one().is_some() {}
    replica.consensus.log().drive().unwrap();
    assert!(replica.consensus.log().is_idle());
    let ready = replica.consensus.next().unwrap();
    replica.stalled = replica.handle(ready, &mut output).unwrap();
    for _ in 0..5 {
        replica.step_and_apply(Event::LogMoved, &mut output).unwrap();
        while disk.complete_one().is_some() {}
    }
    assert_eq!((replica.consensus.log().last(), replica.consensus.log().term(1)), (1, Some(2)));
    assert!(replica.stalled.is_none() && replica.unpersisted.is_empty());
}

fn members(ids: &[u64]) -> Membership {
    let voter = |id: &u64| Member { id: ReplicaId(*id), role: MemberRole::Voter };
    Membership::new(&ids.iter().map(voter).collect::<Vec<_>>())
}

/// What somebody says who knows all that it has promised, and does not lead.
fn answer(term: u64, groups: [Membership; 3]) -> ProbeAnswer {
    ProbeAnswer {
        term: Term(term),
        last: Index(9),
        groups,
        is_leader: false,
        has_led: false,
        is_unanimous: false,
        knows_votes: true,
    }
}

/// A replica whose disk was replaced took the word of a leader for which it does not vote yet, though the change that lets it
/// vote stood in that one's log: a voter that it had not heard may have its promise. Found by reading.
#[test]
fn who_is_about_to_vote_hears_all_voters() {
    let mut replica = open(&SimulatedDisk::new(1), 1);
    let groups = [members(&[2, 3, 4, 5]), members(&[1, 2, 3, 4, 5]), Membership::default()];
    let answer = |term, is_leader| ProbeAnswer {
        is_leader,
        has_led: is_leader,
        ..answer(term, groups.clone())
    };
    for id in [2, 3, 4] {
        replica.rejoin.answers.insert(ReplicaId(id), answer(2, id == 2));
        assert_eq!(replica.promised_at_most(), None, "not all are heard");
    }
    replica.rejoin.answers.insert(ReplicaId(5), answer(3, false));
    assert_eq!(replica.promised_at_most(), Some(Term(3)));
}

/// Who has just joined knows nobody, and so "all voters" were heard with its answer. Found by reading.
#[test]
fn who_has_just_joined_does_not_stand_for_all() {
    let mut replica = open(&SimulatedDisk::new(1), 3);
    let named = |ids: &[u64]| [members(ids), members(ids), Membership::default()];
    let mut hear = |id, answer| {
        replica.rejoin.answers.insert(ReplicaId(id), answer);
        replica.promised_at_most()
    };
    assert_eq!(hear(4, answer(5, named(&[]))), None);
    assert_eq!(hear(2, answer(5, named(&[1, 2, 3]))), None, "3 may know a later term");
    assert_eq!(hear(3, answer(5, named(&[1, 2, 3]))), Some(Term(5)));
    assert_eq!(hear(4, answer(6, named(&[]))), None, "somebody leads that term, or stands in it");
}

/// A replica that had just been opened named the members of long ago, before it had applied anew the changes that it knew.
/// Found by reading.
#[test]
fn who_does_not_name_the_members_yet_is_waited_for() {
    let mut replica = open(&SimulatedDisk::new(1), 3);
    let named = || answer(5, [members(&[1, 2, 3]), members(&[1, 2, 3]), Membership::default()]);
    replica.rejoin.answers.insert(ReplicaId(2), answer(5, Default::default()));
    replica.rejoin.answers.insert(ReplicaId(3), named());
    assert_eq!(replica.promised_at_most(), None);
    replica.rejoin.answers.insert(ReplicaId(2), named());
    assert_eq!(replica.promised_at_most(), Some(Term(5)));
}

/// Who is still being filled goes by the members of long ago, and had the newest answer: nobody asked those who vote today what
/// they know. Found by reading.
#[test]
fn whom_anybody_counted_names_a_voter_is_heard() {
    let mut replica = open(&SimulatedDisk::new(1), 2);
    let of_old = || [members(&[1, 2]), members(&[1, 2]), Membership::default()];
    let of_today = [members(&[1, 2, 3, 4, 5]), members(&[1, 2, 3, 4, 5]), Membership::default()];
    let on_the_way = [members(&[1, 2]), members(&[1, 2, 3]), Membership::default()];
    let filled = ProbeAnswer { knows_votes: false, ..answer(5, of_old()) };
    let answers = [(2, answer(5, on_the_way)), (3, answer(5, of_today.clone())), (6, filled)];
    replica.rejoin.answers.extend(answers.map(|(id, answer)| (ReplicaId(id), answer)));
    assert_eq!(replica.promised_at_most(), None, "4 and 5 may know a later term");
    for id in [4, 5] {
        let answer = answer(id + 1, of_today.clone());
        replica.rejoin.answers.insert(ReplicaId(id), answer);
    }
    assert_eq!(replica.promised_at_most(), Some(Term(6)));
}
