//! Large entries are logged in fragments. Node 1 leads at first.
//!
//! Each replica stores the fragments in a keyspace until a last entry joins and executes them.
//! `outcome(n)` runs `n` ticks of 10 ms, and returns `None` if the write is still undecided.

use strandline_engine::{Batch, KeyspaceId, Range, Read};
use strandline_replication::Body;
use strandline_replication::cluster::Mode;
use strandline_replication::group::{Delay, Failure, Input, NodeId, PeerMessage};

use crate::common::groups::Groups;

const FRAGMENT_LEN: usize = 100;
const LARGE: &[u8] = &[7; 40 * FRAGMENT_LEN];

fn start(witnesses: &[u64]) -> Groups {
    let mut groups = Groups::start_with(3, witnesses, Mode::default(), |options| {
        options.fragment_len = FRAGMENT_LEN as u32;
    });
    groups.transfer(1);
    groups.rounds(10);
    groups
}

fn stored_fragments(groups: &Groups, id: u64) -> usize {
    groups.running[&id].replica().engine().view().range(KeyspaceId::FRAGMENTS, Range::all()).count()
}

/// Proposes the large entry on node 1, and stops once every node has stored some of it.
fn start_in_the_middle() -> Groups {
    let mut groups = start(&[]);
    groups.propose(1, &[LARGE]);
    while (1..=3).any(|id| stored_fragments(&groups, id) < 8) {
        groups.advance();
    }
    assert!((1..=3).all(|id| !groups.has(id, LARGE)));
    groups
}

#[test]
fn no_append_has_a_large_entry_and_its_proposal_gets_every_reply() {
    let other = [8; 3 * FRAGMENT_LEN];
    let write = [b"before", LARGE, &other, b"after"];
    for (id, witnesses) in [(1, &[][..]), (2, &[]), (2, &[3])] {
        let mut groups = start(witnesses);
        // Drop every append with a large entry, so that the write can succeed only in fragments.
        groups.drops = Box::new(|_, _, message| match message {
            PeerMessage::Raft(envelope) => match &envelope.message.body {
                Body::Append { entries, .. } => {
                    entries.iter().any(|entry| entry.len() > 2 * FRAGMENT_LEN)
                }
                _ => false,
            },
            _ => false,
        });

        groups.propose(id, &write);
        assert_eq!(groups.outcome(100), Some(Ok(write.concat())));
        assert!(write.iter().all(|key| groups.has(1, key) && groups.has(2, key)));
        assert!((1..=3).all(|id| stored_fragments(&groups, id) == 0));
    }
}

#[test]
fn a_small_write_of_another_client_passes_a_large_one_and_one_of_the_same_client_does_not() {
    let mut groups = start_in_the_middle();
    groups.propose(1, &[b"same client"]);
    groups.propose(2, &[b"other client"]);
    groups.rounds(100);

    let completions = groups.completions.lock().unwrap();
    let replies: Vec<&[u8]> = completions.iter().map(|done| &done.replies[..]).collect();
    assert_eq!(replies, [b"other client", LARGE, b"same client"]);
}

#[test]
fn a_replica_that_restarts_after_a_flush_joins_the_fragments_from_its_tables() {
    let mut groups = start_in_the_middle();
    groups.running[&2].replica().engine().flush().unwrap();
    groups.stop(2);
    groups.open(2);

    assert_eq!(groups.outcome(200), Some(Ok(LARGE.to_vec())));
    assert!(groups.has(2, LARGE) && stored_fragments(&groups, 2) == 0);
}

#[test]
fn a_deposed_leader_refuses_its_large_entry_and_the_next_term_discards_the_fragments() {
    let mut groups = start_in_the_middle();
    groups.apart.insert(1);
    assert!(matches!(groups.outcome(200), Some(Err(Failure::Refused(_)))));

    groups.apart.clear();
    groups.settle();
    assert!((1..=3).all(|id| !groups.has(id, LARGE) && stored_fragments(&groups, id) == 0));
}

/// An entry of 4 MiB or more lengthens the election timeout for a while, because applying it delays
/// heartbeats. A closed connection must still cause an election promptly.
#[test]
fn a_leader_may_pause_after_a_heavy_entry_but_is_replaced_if_it_hangs_or_ends() {
    let mut batch = Batch::new();
    batch.put(KeyspaceId::DEFAULT, b"key", &vec![7; 5 << 20]).unwrap();
    let leader_after = |groups: &mut Groups, rounds: usize| {
        groups.rounds(rounds);
        groups.leader().unwrap()
    };

    for has_ended in [false, true] {
        let mut groups = Groups::start_with(3, &[], Mode::default(), |options| {
            options.db.wal.segment_size = 8 << 20;
            options.db.engine.memtable_size = 32 << 20;
        });
        groups.transfer(1);
        groups.rounds(10);
        groups.propose_entries(1, vec![batch.as_entry().into()]);
        groups.until("it is applied", |groups| (1..=3).all(|id| groups.has(id, b"key")));

        groups.frozen.insert(1);
        assert_eq!(leader_after(&mut groups, 100), 1);
        if has_ended {
            for id in [2, 3] {
                groups.step(id, Input::Disconnected(NodeId(1)));
            }
        }
        assert_ne!(leader_after(&mut groups, if has_ended { 50 } else { 600 }), 1);
    }
}

#[test]
fn a_follower_gives_a_large_proposal_a_limited_time_to_travel() {
    let key = vec![7; 50_000];
    let mut groups = Groups::start_with(3, &[], Mode::default(), |_| {});
    groups.transfer(1);
    groups.rounds(10);

    groups.drops = Box::new(|_, _, message| {
        matches!(message, PeerMessage::Forward { .. } | PeerMessage::ForwardQuery { .. })
    });
    groups.propose(2, &[&key[..]; 16]);

    // A proposer does not time out while the time of the last delay advances. It must advance just after the
    // proposal, and no longer a second later.
    let waits = [2, 100].map(|rounds| {
        groups.rounds(rounds);
        let before = groups.delayed_us(2, &[Delay::Busy]);
        groups.rounds(2);
        groups.delayed_us(2, &[Delay::Busy]) > before
    });
    assert_eq!(waits, [true, false]);
}
