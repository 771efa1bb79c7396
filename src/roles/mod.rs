//! The log of a store: the engine's own WAL, or a Raft group.
//!
//! Each method answers one question for every kind of log, so that the writer need not know which
//! kind it has. A write is identified by its *sequence number*. In a local store that is its log
//! index. In a replicated store it counts the writes of this process.

pub(crate) mod local;
pub(crate) mod reader;
#[cfg(feature = "replicated")]
pub(crate) mod replica;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use strandline_engine as engine;
use strandline_engine::{Engine, Index};

use self::local::journal::Journal;
#[cfg(feature = "replicated")]
use self::replica::proposer::Ticket;
#[cfg(feature = "replicated")]
use self::replica::{ReplicatedLog, window};
use crate::commit::command::MachineSlot;
use crate::commit::key_locks::{Claim, KeyLocks, LockId};
use crate::commit::{Action, Reads, Write};
use crate::keys::overlay::Layered;
use crate::state::clock;
use crate::state::listeners::Listeners;
use crate::state::waiting::Wait;
use crate::{Durability, Error, Leadership, Position, Result};

/// The term that a store without replication reports. The first leader in Raft has term 1.
pub(crate) const LOCAL_TERM: u64 = 0;

/// Where writes go.
pub(crate) enum Log {
    Local(Box<Journal>),
    ReadOnly,
    #[cfg(feature = "replicated")]
    Replicated(ReplicatedLog),
}

/// The outcome of `Writer::append`, to be passed to `Writer::finish`.
pub(crate) enum Appended {
    /// The write is in the local WAL at this index.
    Local(Index, Arc<Write>),
    /// The write is queued for the Raft group.
    #[cfg(feature = "replicated")]
    Proposed(Ticket),
    /// Nothing had to be appended.
    Unneeded {
        /// The sequence number of the last write on which the result depends. A crash can lose that
        /// write while it is pending, so `finish` waits until it is visible.
        wait_for: Option<u64>,
    },
    /// The transaction is invalid, and nothing was appended.
    Conflict {
        /// The sequence number of the conflicting write, if `finish` is to report the conflict only
        /// once that is visible.
        wait_for: Option<u64>,
    },
    /// The write is already visible and durable.
    Finished(Position),
}

impl Appended {
    /// Returns the sequence number of the write that must be visible before this one finishes.
    pub(crate) fn awaited(&self) -> Option<u64> {
        match self {
            Self::Local(index, _) => Some(index.0),
            #[cfg(feature = "replicated")]
            Self::Proposed(ticket) => Some(ticket.sequence()),
            Self::Unneeded { wait_for } | Self::Conflict { wait_for } => *wait_for,
            Self::Finished(_) => None,
        }
    }
}

impl Log {
    #[cfg(feature = "replicated")]
    pub(crate) fn replica(&self) -> Option<&ReplicatedLog> {
        match self {
            Self::Replicated(replica) => Some(replica),
            _ => None,
        }
    }

    pub(crate) fn is_local(&self) -> bool {
        matches!(self, Self::Local(_))
    }

    pub(crate) fn is_replicated(&self) -> bool {
        !matches!(self, Self::Local(_) | Self::ReadOnly)
    }

    pub(crate) fn check_writable(&self) -> Result<()> {
        if matches!(self, Self::ReadOnly) { Err(Error::ReadOnly) } else { Ok(()) }
    }

    /// Returns whether this process decides the order of writes.
    pub(crate) fn is_leader(&self) -> bool {
        !self.is_replicated() || self.leadership().is_ok_and(|now| now.is_leader)
    }

    pub(crate) fn leadership(&self) -> Result<Leadership> {
        match self {
            #[cfg(feature = "replicated")]
            Self::Replicated(replica) => replica.host().leadership(),
            _ => Ok(Leadership { is_leader: self.is_local(), leader: None, term: LOCAL_TERM }),
        }
    }

    /// Returns the key locks and the machine's slot for the writer. A replica shares them with the
    /// code that applies its log.
    pub(crate) fn key_locks_and_machine(&self) -> (Arc<KeyLocks>, Arc<MachineSlot>) {
        match self {
            #[cfg(feature = "replicated")]
            Self::Replicated(replica) => {
                (Arc::clone(&replica.handler().key_locks), Arc::clone(&replica.handler().machine))
            }
            _ => (Arc::new(KeyLocks::new()), Arc::default()),
        }
    }

    /// Returns the wall clock, or on a replica the group's time, in milliseconds since the Unix
    /// epoch.
    pub(crate) fn wall_ms(&self) -> u64 {
        match self {
            #[cfg(feature = "replicated")]
            Self::Replicated(replica) => replica.host().now_ms(),
            _ => clock::since_epoch().as_millis() as u64,
        }
    }

    /// Returns whether [`wall_ms`](Self::wall_ms) can be relied on. A replica that has just started
    /// has only its own clock, which may be wrong.
    pub(crate) fn knows_time(&self) -> bool {
        match self {
            #[cfg(feature = "replicated")]
            Self::Replicated(replica) => {
                replica.host().real().is_none_or(|host| host.group().knows_time())
            }
            _ => true,
        }
    }

    /// Returns by how much the time may be ahead of the one that a majority of the clocks has
    /// reached. Call it before reading the time, which may be corrected in between.
    pub(crate) fn unconfirmed_ms(&self) -> u64 {
        match self {
            #[cfg(feature = "replicated")]
            Self::Replicated(replica) => replica.host().time_uncertainty().ahead_ms,
            _ => 0,
        }
    }

    /// Returns the span that must be added to the time, so that a key lives for at least `ttl`.
    /// Call it before reading the time.
    pub(crate) fn time_to_live(&self, ttl: Duration) -> Result<Duration> {
        match self {
            #[cfg(feature = "replicated")]
            Self::Replicated(replica) => replica.time_to_live(ttl),
            _ => Ok(ttl),
        }
    }

    /// Returns whether no other process writes to the store.
    pub(crate) fn is_only_writer(&self) -> bool {
        match self {
            #[cfg(feature = "replicated")]
            Self::Replicated(replica) => {
                let map = replica.host().real().and_then(|host| host.node().map());
                map.is_some_and(|map| map.nodes.len() == 1)
            }
            _ => self.is_local(),
        }
    }

    /// Returns the group of a replica that runs on a real node.
    pub(crate) fn group(&self) -> Option<engine::GroupId> {
        match self {
            #[cfg(feature = "replicated")]
            Self::Replicated(replica) => replica.host().real().map(|host| host.group().id()),
            _ => None,
        }
    }

    /// Makes all replicas forget the time of the latest command. Returns `None` if there are none.
    pub(crate) fn reset_time_on_replicas(&self) -> Option<Result<()>> {
        match self {
            #[cfg(feature = "replicated")]
            Self::Replicated(replica) => Some(replica.reset_time()),
            _ => None,
        }
    }

    /// Returns whether this replica has applied a write that conflicts with `reads`. The writer's
    /// history lacks those of other nodes, and proposing the transaction would waste a round trip.
    #[cfg_attr(not(feature = "replicated"), expect(unused_variables))]
    pub(crate) fn is_outdated(&self, reads: &Reads) -> Result<bool> {
        match self {
            #[cfg(feature = "replicated")]
            Self::Replicated(replica) => replica.is_outdated(&reads.proof),
            _ => Ok(false),
        }
    }

    /// Returns whether an appended write would be rejected in `state`. A local log rejects none.
    #[cfg_attr(not(feature = "replicated"), expect(unused_variables))]
    pub(crate) fn would_reject(&self, write: &Write, state: &Layered) -> bool {
        match self {
            #[cfg(feature = "replicated")]
            Self::Replicated(replica) => !replica.is_valid(write, state),
            _ => false,
        }
    }

    /// Appends a write other than a local batch, and calls `record` with its sequence number.
    pub(crate) fn append(
        &self,
        engine: &Engine,
        write: &Arc<Write>,
        record: impl FnOnce(u64),
    ) -> Result<Appended> {
        match self {
            Self::Local(_) => append_catalogue_change(engine, write, record),
            Self::ReadOnly => unreachable!("a read-only store appends no write"),
            #[cfg(feature = "replicated")]
            Self::Replicated(replica) => {
                replica.propose(Arc::clone(write), record).map(Appended::Proposed)
            }
        }
    }

    /// Adds a claim to the wait queue of every node, or removes it if `time_limit` is zero.
    #[cfg_attr(not(feature = "replicated"), expect(unused_variables))]
    pub(crate) fn announce(
        &self,
        id: LockId,
        claim: &Claim,
        time_limit: Duration,
    ) -> Result<Appended> {
        match self {
            #[cfg(feature = "replicated")]
            Self::Replicated(replica) => {
                replica.announce(id, claim, time_limit).map(Appended::Proposed)
            }
            _ => Ok(Appended::Unneeded { wait_for: None }),
        }
    }

    /// Sends the appended writes to the Raft group. They otherwise leave once someone waits for one.
    pub(crate) fn send_proposals(&self) {
        #[cfg(feature = "replicated")]
        if let Self::Replicated(replica) = self {
            replica.proposer().send();
        }
    }

    /// Has the writes up to `sequence` replicated and made visible, although no thread waits for
    /// them. A local log cannot do that, because its writers sync it themselves.
    #[cfg_attr(not(feature = "replicated"), expect(unused_variables))]
    pub(crate) fn finish_in_background(&self, sequence: u64) {
        self.send_proposals();
        #[cfg(feature = "replicated")]
        if let Self::Replicated(replica) = self {
            replica.proposer().settle_in_background(sequence);
        }
    }

    /// Sets the function that is called when such writes have become visible.
    #[cfg_attr(not(feature = "replicated"), expect(unused_variables))]
    pub(crate) fn on_finished(&self, wake: impl Fn() + Send + Sync + 'static) {
        #[cfg(feature = "replicated")]
        if let Self::Replicated(replica) = self {
            replica.proposer().on_settled(Box::new(wake));
        }
    }

    /// Returns the most bytes of writes that may be in flight, as [`cost`](Self::cost) counts them.
    pub(crate) fn window_size(&self) -> usize {
        match self {
            #[cfg(feature = "replicated")]
            Self::Replicated(replica) => replica.host().window_size(),
            _ => usize::MAX,
        }
    }

    /// Returns the memory that a write takes while it is in flight, in bytes.
    pub(crate) fn cost(&self, write: &Write) -> usize {
        match self {
            #[cfg(feature = "replicated")]
            Self::Replicated(_) => window::cost(write),
            _ => write.size(),
        }
    }

    /// Returns a time and an error, if the writes that have waited for room since before that time
    /// should fail.
    pub(crate) fn overdue(&self) -> Option<(Instant, Error)> {
        match self {
            #[cfg(feature = "replicated")]
            Self::Replicated(replica) => replica.proposer().overdue(),
            _ => None,
        }
    }

    /// Returns the sequence number up to which no write is pending.
    pub(crate) fn visible(&self, engine: &Engine) -> u64 {
        match self {
            #[cfg(feature = "replicated")]
            Self::Replicated(replica) => replica.proposer().settled(),
            _ => engine.applied().0,
        }
    }

    pub(crate) fn wait_until_visible(&self, engine: &Engine, sequence: u64) -> Result<()> {
        match self {
            _ if self.visible(engine) >= sequence => {}
            #[cfg(feature = "replicated")]
            Self::Replicated(replica) => replica.proposer().wait_until_settled(sequence),
            _ => engine.wait_until_applied(Index(sequence))?,
        }
        Ok(())
    }

    /// Waits until the engine has every write that was acknowledged, on any node, before the call.
    pub(crate) fn catch_up(&self) -> Result<()> {
        match self {
            #[cfg(feature = "replicated")]
            Self::Replicated(replica) => replica.catch_up(Duration::ZERO),
            _ => Ok(()),
        }
    }

    /// Implements `Writer::committed`.
    pub(crate) fn committed(&self, engine: &Engine) -> Result<Index> {
        match self {
            #[cfg(feature = "replicated")]
            Self::Replicated(replica) => replica.host().committed(),
            _ => Ok(engine.check_running().map(|()| engine.applied())?),
        }
    }

    /// Implements `Writer::listen`.
    pub(crate) fn listen(&self, listeners: &Listeners) -> Wait<'_> {
        match self {
            #[cfg(feature = "replicated")]
            Self::Replicated(replica) => replica.host().progress(),
            _ => Box::pin(listeners.listen_to_commits()),
        }
    }

    /// Implements `Writer::listen_to_leadership`.
    pub(crate) fn listen_to_leadership(&self, listeners: &Listeners) -> Wait<'_> {
        // The leadership of a local or read-only store never changes, so only closing matters. But
        // a read-only store replaces its writer when it catches up, and reports that as a commit.
        match self {
            Self::Local(_) => Box::pin(listeners.listen_to_closing()),
            Self::ReadOnly => Box::pin(listeners.listen_to_commits()),
            #[cfg(feature = "replicated")]
            Self::Replicated(replica) => replica.host().role_change(),
        }
    }

    pub(crate) fn close(&self, engine: &Engine) -> Result<()> {
        // Closing the engine unlocks the directory, after which another process may be recovering
        // from the journal. Its files are therefore removed first.
        self.close_journal(engine);
        match self {
            #[cfg(feature = "replicated")]
            Self::Replicated(replica) => replica.close(),
            _ => Ok(engine.close()?),
        }
    }

    pub(crate) fn close_journal(&self, engine: &Engine) {
        if let Self::Local(journal) = self {
            journal.close(engine);
        }
    }
}

/// Appends a change of keyspaces or an ingestion to the WAL of a local store.
fn append_catalogue_change(
    engine: &Engine,
    write: &Arc<Write>,
    record: impl FnOnce(u64),
) -> Result<Appended> {
    // The journal holds only batches, so any other entry needs a sync to survive a killed
    // process.
    assert!(write.durability == Durability::Disk, "a change of keyspaces is synced");
    assert!(!write.is_appended.load(Ordering::Acquire), "a write is appended once");

    let entry = match &write.action {
        Action::CreateKeyspace(name) => engine::keyspace_create_entry(name)?,
        Action::DropKeyspace(keyspace) => engine::keyspace_drop_entry(*keyspace),
        Action::Entry(entry) => entry.clone(),
        _ => unreachable!("a local store has only batches and changes of the catalogue"),
    };
    let index = engine.append_then(&[&entry], Durability::Disk, |index| {
        // Recovery may find the entry even if this call fails, so from now on an ingestion must
        // keep its tables.
        write.is_appended.store(true, Ordering::Release);
        record(index.0);
    })?;
    Ok(Appended::Local(index, Arc::clone(write)))
}
