//! What a replica shows of itself.

use crate::{Index, MemberRole, Membership, RecoveryStatus, ReplicaId, Term};

/// What a replica does in its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Role {
    /// Takes entries from a leader, and votes.
    Follower,
    /// Asks whether an election could be won, without disturbing anybody.
    PreCandidate,
    /// Stands for election.
    Candidate,
    /// Takes proposals.
    Leader,
    /// Takes entries and does not vote.
    Learner,
}

/// A replica at a moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// Who it is.
    pub id: ReplicaId,
    /// What it does.
    pub role: Role,
    /// Its term.
    pub term: Term,
    /// Who leads, as far as it knows.
    pub leader: Option<ReplicaId>,
    /// Durable on a majority.
    pub committed: Index,
    /// Durable on all voters, as far as a leader knows; elsewhere 0.
    pub min_match_index: Index,
    /// Applied here.
    pub applied: Index,
    /// The last entry of its log.
    pub last: Index,
    /// Everything up to here is durable here.
    pub durable: Index,
    /// The first entry that its log still holds.
    pub first: Index,
    /// What it cannot be sure of: it does not vote until it has caught up.
    pub recovery_status: RecoveryStatus,
    /// Whether corruption in its log keeps it from taking part until peers have repaired it.
    pub is_log_corrupt: bool,
    /// Corrupt places of the log that are known and not repaired.
    pub corrupt: usize,
    /// Records of the log that were repaired since it was opened.
    pub repaired: u64,
    /// What is corrupt of the state, until it has been replaced: nothing is read in it.
    pub state_corruption: Option<String>,
    /// How often a corrupt state was replaced since the replica was opened.
    pub states_replaced: u64,
    /// Who belongs to the group, as of the last applied entry.
    pub membership: Membership,
    /// Whether its log has a change of members that is not applied yet, a joint membership was not left yet, or one
    /// whom the last change took the vote from may not be stopped for good yet.
    pub is_changing: bool,
    /// Whether it leads and may answer reads alone.
    pub has_lease: bool,
    /// Reads that it has answered so.
    pub lease_reads: u64,
    /// What a leader knows of the others; elsewhere empty.
    pub peers: Vec<PeerStatus>,
    /// The snapshot that is being received.
    pub receiving: Option<Transfer>,
    /// Whether the disk has no room for it beside this replica's own state; it is tried again and again.
    pub lacks_room: bool,
    /// Why the last snapshot was of no use, as long as the replica has not gone on: it is corrupt, cannot be read here, or has a
    /// newer format than this program knows. It is tried again and again.
    pub unusable_snapshot: Option<String>,
}

impl Status {
    /// Whom a leader hands over to: the voter that lacks least, of those that have answered lately and
    /// whose state is sound. A witness has nothing to lead with.
    pub fn successor(&self) -> Option<&PeerStatus> {
        // Who is about to leave is still a peer.
        let stays = |id| self.membership.get(id).is_some_and(|it| it.role == MemberRole::Voter);
        let may_lead = |peer: &&PeerStatus| peer.is_active && !peer.is_corrupt && stays(peer.id);
        self.peers.iter().filter(may_lead).max_by_key(|peer| peer.matched)
    }
}

/// How far a snapshot is on its way.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Transfer {
    /// Files that are there, whole,
    pub files: u64,
    /// of so many.
    pub files_total: u64,
    /// Bytes that are there,
    pub bytes: u64,
    /// of so many.
    pub bytes_total: u64,
    /// How many of them were there before the transfer began, and are not sent; known to the receiver.
    pub bytes_reused: u64,
}

/// One peer as its leader sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerStatus {
    /// Who it is.
    pub id: ReplicaId,
    /// As what it belongs to the group.
    pub role: MemberRole,
    /// How it is fed.
    pub state: PeerState,
    /// Everything up to here is known to be durable there.
    pub matched: Index,
    /// How many entries it lacks.
    pub lag_entries: u64,
    /// How many bytes of entries it lacks, counted since this leader was elected.
    pub lag_bytes: u64,
    /// How long it has been lacking entries, in ticks.
    pub lag_ticks: u64,
    /// Whether it has answered within the last election time.
    pub is_active: bool,
    /// Whether its state is corrupt and it has asked for another, which it has not got yet.
    pub is_corrupt: bool,
    /// The snapshot that it is being sent.
    pub sending: Option<Transfer>,
}

/// How a leader feeds a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum PeerState {
    /// One append at a time, to find where the logs agree.
    Probing,
    /// Many appends at a time.
    Replicating,
    /// A snapshot, because the log does not go back so far any more.
    Snapshotting,
}
