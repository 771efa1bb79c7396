//! The status that a replica reports about itself and its peers.

use crate::ids::DirectoryId;
use crate::{Index, MemberRole, Membership, RecoveryStatus, ReplicaId, Term};

/// A replica's current role in Raft.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Role {
    /// Receives entries from the leader, and votes.
    Follower,
    /// Checks whether it could win an election, without raising its term.
    PreCandidate,
    /// Campaigns for leadership.
    Candidate,
    /// Accepts proposals and replicates them.
    Leader,
    /// Receives entries but does not vote.
    Learner,
}

/// The state of a replica at one instant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// The replica's id. While the replica is dormant, it only names the node.
    pub id: ReplicaId,
    /// The random id of the replica's directory.
    pub directory: DirectoryId,
    /// Whether the replica takes part in Raft.
    pub participation: Participation,
    /// The current role.
    pub role: Role,
    /// The current term.
    pub term: Term,
    /// The leader, if known.
    pub leader: Option<ReplicaId>,
    /// The last entry that is known to be committed.
    pub committed: Index,
    /// On a leader, the last entry that is durable on all voters. Otherwise 0.
    pub min_match_index: Index,
    /// The last entry that an apply task has reported as applied.
    pub applied: Index,
    /// The last entry in the log.
    pub last: Index,
    /// The term of that entry, or 0 if it is unknown. On a new leader it is lower than `term` until
    /// the log has accepted the empty entry that starts the term.
    pub last_term: Term,
    /// Whether an entry of `term` is known to be committed.
    pub has_committed_in_term: bool,
    /// The last entry that is durable on this replica.
    pub durable: Index,
    /// The first entry that the log still holds.
    pub first: Index,
    /// Whether the replica is recovering from a possible loss of data.
    pub recovery_status: RecoveryStatus,
    /// Whether corruption in the log keeps the replica out of Raft until peers have repaired it.
    pub is_log_corrupt: bool,
    /// The number of corrupt ranges in the log that are known and not yet repaired.
    pub corrupt: usize,
    /// The number of log records repaired since the replica was opened.
    pub repaired: u64,
    /// A description of the corruption in the state, if any. Reads are rejected until the state is
    /// replaced.
    pub state_corruption: Option<String>,
    /// The number of corrupt states replaced since the replica was opened.
    pub states_replaced: u64,
    /// The membership at the applied index.
    pub membership: Membership,
    /// Whether a membership change is in progress: it is unapplied, the membership is joint, or the
    /// group could still need the vote of a removed voter.
    pub is_changing: bool,
    /// Whether the replica is the leader and holds a lease.
    pub has_lease: bool,
    /// The number of reads that it has confirmed by a lease.
    pub lease_reads: u64,
    /// On a leader, the other members. Otherwise empty.
    pub peers: Vec<PeerStatus>,
    /// The snapshot that is being received.
    pub receiving: Option<Transfer>,
    /// Whether the disk lacks space for an incoming snapshot next to the current state, or for the
    /// tables of an ingestion. Both are retried.
    pub lacks_room: bool,
    /// Whether this leader refuses to add data because too many followers have a full disk.
    pub is_quorum_full: bool,
    /// Why the last snapshot could not be installed and what to do, unless the replica has applied
    /// entries since. The transfer is retried after a pause that doubles, up to 1,024 election
    /// timeouts. A lack of space is reported by `lacks_room` instead.
    pub snapshot_failure: Option<String>,
}

impl Status {
    /// The leader, once its term can serve as a fencing token.
    ///
    /// No other replica remembers the election of a sole voter. Until its log has an entry of the
    /// term, an older copy of its hard state would make it lead in the same term again.
    pub fn established_leader(&self) -> Option<ReplicaId> {
        let is_alone = |id: &ReplicaId| *id == self.id && self.membership.voters() == [self.id];
        self.leader.filter(|id| self.has_committed_in_term || !is_alone(id))
    }

    /// The best target for a leadership transfer: the most up-to-date voter that is active and
    /// whose state is intact. Witnesses are excluded, and voters with disk space are preferred.
    pub fn successor(&self) -> Option<&PeerStatus> {
        self.successor_among(|_| true)
    }

    /// Like [`successor`](Self::successor), for the peers that pass `is_fit`.
    pub(crate) fn successor_among(
        &self,
        is_fit: impl Fn(&PeerStatus) -> bool,
    ) -> Option<&PeerStatus> {
        // The peers include members that are being removed.
        let stays =
            |id| self.membership.get(id).is_some_and(|member| member.role == MemberRole::Voter);
        let may_lead = |peer: &&PeerStatus| {
            peer.is_active && !peer.is_corrupt && stays(peer.id) && is_fit(peer)
        };
        self.peers.iter().filter(may_lead).max_by_key(|peer| (!peer.is_disk_full, peer.matched))
    }
}

/// The progress of a snapshot transfer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Transfer {
    /// The number of complete files.
    pub files: u64,
    /// The number of files in the snapshot.
    pub files_total: u64,
    /// The bytes that the receiver has.
    pub bytes: u64,
    /// The size of the snapshot in bytes.
    pub bytes_total: u64,
    /// The part of `bytes` that the receiver already had. Reported only by the receiver.
    pub bytes_reused: u64,
}

/// A leader's view of one peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerStatus {
    /// The peer's id.
    pub id: ReplicaId,
    /// Its role in the membership.
    pub role: MemberRole,
    /// How the leader replicates to it.
    pub state: PeerState,
    /// The last entry that is known to be durable on the peer.
    pub matched: Index,
    /// The number of entries that it lacks.
    pub lag_entries: u64,
    /// The approximate size of those entries in bytes.
    pub lag_bytes: u64,
    /// The age of the oldest of those entries, in ticks.
    pub lag_ticks: u64,
    /// Whether it has responded within the last election timeout.
    pub is_active: bool,
    /// Whether it may have lost acknowledged entries and has not caught up since.
    pub is_recovering: bool,
    /// Whether it is waiting for a snapshot to replace a corrupt state.
    pub is_corrupt: bool,
    /// Whether it has recently reported that its disk is full.
    pub is_disk_full: bool,
    /// The snapshot that is being sent to it.
    pub sending: Option<Transfer>,
}

/// How a leader replicates to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum PeerState {
    /// Sends one append at a time, to find where the logs match.
    Probing,
    /// Pipelines appends.
    Replicating,
    /// Sends a snapshot, because the log no longer holds the entries that the peer needs.
    Snapshotting,
}

/// Whether a replica takes part in Raft. Unless it is active, it ignores all messages and refuses
/// all requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Participation {
    /// The directory is new and has no replica id yet.
    Dormant,
    /// The replica takes part.
    Active,
    /// The replica is taking a new id.
    Changing,
    /// The replica no longer belongs to its group. Its data must not be used again.
    Fenced,
}
