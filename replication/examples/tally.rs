//! Replicates a custom state machine on three replicas, and continues after the leader fails.
//!
//! All replicas run in one thread and exchange messages through a queue. A real driver would add
//! sockets, a clock and an apply thread around the same calls.

use std::collections::{BTreeMap, VecDeque};
use std::error::Error;
use std::path::PathBuf;
use std::sync::Arc;

use strandline_disk::RealDisk;
use strandline_engine::{Changes, Entry, EntryHeader, EntryKind, KeyspaceId, StateMachine};
use strandline_replication::{
    Envelope, Event, Index, Member, MemberRole, Options, Outcome, Output, RaftReplica, ReplicaId,
    Role,
};

/// Counts the votes for each name in a poll, which has nothing to do with Raft's votes. It reads
/// and writes only through `changes`, so every replica reaches the same state.
struct Tally;

impl StateMachine for Tally {
    fn apply(
        &mut self,
        entry: &Entry<'_>,
        changes: &mut Changes<'_>,
    ) -> strandline_engine::Result<()> {
        use strandline_engine::Read;
        let before = changes.get(KeyspaceId::DEFAULT, entry.command)?;
        let count = before.map_or(0, |value| count_of(&value)) + 1;
        changes.put(KeyspaceId::DEFAULT, entry.command, &count.to_le_bytes())
    }
}

fn count_of(value: &[u8]) -> u64 {
    value.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes))
}

/// Three replicas and the network between them.
struct Group {
    replicas: BTreeMap<u64, RaftReplica>,
    network: VecDeque<Envelope>,
    /// The applied index of each replica.
    applied: BTreeMap<u64, Index>,
    /// The token and the log index of the last proposal that a leader has accepted. The caller
    /// chooses the token, to match an outcome to its proposal.
    accepted: Option<(u64, Index)>,
}

impl Group {
    fn step(&mut self, id: u64, event: Event) -> Result<(), Box<dyn Error>> {
        let Some(replica) = self.replicas.get_mut(&id) else { return Ok(()) };
        let mut output = Output::default();
        replica.step_and_apply(event, &mut output)?;
        self.network.extend(output.messages);
        for outcome in output.outcomes {
            match outcome {
                Outcome::Committed(index) => drop(self.applied.insert(id, index)),
                Outcome::Accepted { token, first, .. } => self.accepted = Some((token, first)),
                _ => {}
            }
        }
        Ok(())
    }

    /// Ticks every replica and delivers all messages.
    fn round(&mut self) -> Result<(), Box<dyn Error>> {
        let ids: Vec<u64> = self.replicas.keys().copied().collect();
        for id in ids {
            self.step(id, Event::Tick)?;
        }
        while let Some(envelope) = self.network.pop_front() {
            self.step(envelope.to.0, Event::Received(envelope))?;
        }
        Ok(())
    }

    fn leader(&self) -> Option<u64> {
        let mut replicas = self.replicas.iter();
        replicas.find(|(_, replica)| replica.status().role == Role::Leader).map(|(id, _)| *id)
    }

    /// Casts a vote for `name` and waits until the leader has applied it.
    fn vote(&mut self, token: u64, name: &str) -> Result<(), Box<dyn Error>> {
        while self.leader().is_none() {
            self.round()?;
        }
        let leader = self.leader().ok_or("there is no leader")?;
        let mut payload = EntryHeader::of_kind(EntryKind::COMMAND).encode().to_vec();
        payload.extend_from_slice(name.as_bytes());
        self.step(leader, Event::Propose { token, entries: vec![payload] })?;
        let Some((_, index)) = self.accepted.filter(|(accepted, _)| *accepted == token) else {
            return Err("the leader rejected the vote".into());
        };
        // If the leader could change here, the term of the applied entry would have to be checked
        // too.
        while self.applied.get(&leader).is_none_or(|applied| *applied < index) {
            self.round()?;
        }
        Ok(())
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let dir = std::env::temp_dir().join(format!("strandline-tally-{}", std::process::id()));
    let ids = [1, 2, 3];
    let members = ids.map(|id| Member { id: ReplicaId(id), role: MemberRole::Voter });
    let mut replicas = BTreeMap::new();
    for id in ids {
        let home: PathBuf = dir.join(id.to_string());
        std::fs::create_dir_all(&home)?;
        let mut options =
            Options { id: ReplicaId(id), members: members.to_vec(), ..Options::default() };
        options.seed = id;
        // This thread drives the log, so the store needs no background threads.
        options.db.background = false;
        options.db.wal.segment_size = 1 << 20;
        let disk = Arc::new(RealDisk::open(&home, None)?);
        replicas.insert(id, RaftReplica::open(disk, &home, options, Box::new(Tally))?);
    }
    let (network, applied) = (VecDeque::new(), BTreeMap::new());
    let mut group = Group { replicas, network, applied, accepted: None };
    for (token, name) in (1..).zip(["ebb", "flow", "ebb"]) {
        group.vote(token, name)?;
    }
    let first = group.leader().ok_or("there is no leader")?;
    println!("replica {first} is the leader; stopping it");
    group.replicas.remove(&first);
    group.vote(4, "ebb")?;
    for (id, replica) in &group.replicas {
        let count = replica.engine().get(KeyspaceId::DEFAULT, b"ebb")?;
        println!("replica {id}: ebb has {} votes", count.map_or(0, |value| count_of(&value)));
    }
    drop(group);
    std::fs::remove_dir_all(&dir)?;
    Ok(())
}
