//! The messages that replicas exchange.
//!
//! Besides Raft's own messages, there are messages for snapshot transfers, for recovery from lost
//! or corrupt entries, and for full disks. Any message may be lost, duplicated or reordered.
//! `group::message` encodes them. The order of the variants and fields is part of the peer protocol.

pub(crate) mod batching;
pub(crate) mod fields;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use self::fields::{blob, blobs};
use crate::ids::IndexField;
use crate::{Index, Membership, ReplicaId, Term};

/// The length of the context that identifies a read batch.
pub(crate) const READ_CONTEXT_LEN: usize = 24;

/// The limit on files in a snapshot offer.
const FILES_MAX: usize = 1 << 20;

/// A message with its sender, recipient and cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Envelope {
    /// The sender.
    pub from: ReplicaId,
    /// The recipient.
    pub to: ReplicaId,
    /// The cluster's id.
    pub cluster: u64,
    /// The message.
    pub message: Message,
    /// The terms of the sender's log, if the message can change the recipient's log or answers its
    /// read. Otherwise it is empty.
    pub history: History,
}

impl Envelope {
    /// Whether a decoded message has valid ids, and no more files than an offer may have.
    pub(crate) fn is_well_formed(&self) -> bool {
        let files = match &self.message.body {
            Body::Snapshot(SnapshotBody::Offer { files, .. }) => files.len(),
            _ => 0,
        };
        self.from.0 != 0 && self.to.0 != 0 && files <= FILES_MAX
    }
}

/// The newest terms of a log, by which another replica recognizes a [conflict](crate::Conflict).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// Whether the sender was elected in the last of these terms.
    pub is_leader: bool,
    /// The start of each term, oldest first.
    pub terms: Vec<TermStart>,
}

impl History {
    /// The start of the term of the entry at `index`. Beyond the end of the log this is the last
    /// term, in which its leader will append that entry.
    pub(crate) fn at(&self, index: Index) -> Option<TermStart> {
        TermStart::find(&self.terms, index)
    }
}

/// The first entry of a term in a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TermStart {
    /// Its index.
    #[serde(with = "IndexField")]
    pub first: Index,
    /// The term.
    pub term: Term,
    /// A random number that the leader of the term has drawn, or 0 if it is unknown. Two different
    /// marks for one term prove that the term has had two leaders.
    pub mark: u64,
}

impl TermStart {
    /// Returns the last of the ordered `starts` that is at or before `index`.
    pub(crate) fn find(starts: &[TermStart], index: Index) -> Option<TermStart> {
        let after = starts.partition_point(|start| start.first <= index);
        after.checked_sub(1).map(|at| starts[at])
    }
}

/// A message body and the sender's term.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    /// The sender's term. In a pre-vote it is the term in which the sender would campaign.
    pub term: Term,
    /// The content.
    pub body: Body,
}

/// The content of a message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Body {
    /// Replicates entries from the leader (Raft's AppendEntries).
    Append {
        /// The index before the first entry.
        #[serde(with = "IndexField")]
        previous: Index,
        /// The term of the entry at `previous`.
        previous_term: Term,
        /// The leader's commit index.
        #[serde(with = "IndexField")]
        committed: Index,
        /// The payloads of the log records. Each has its term in its header.
        #[serde(with = "blobs")]
        entries: Vec<Bytes>,
    },
    /// Acknowledges that the follower's log durably matches the leader's.
    Appended {
        /// The last matching index.
        #[serde(with = "IndexField")]
        last: Index,
        /// The follower's commit index.
        #[serde(with = "IndexField")]
        committed: Index,
    },
    /// Rejects an append because the entry at `previous` is missing or has another term.
    AppendRefused {
        /// The `previous` of the rejected append.
        #[serde(with = "IndexField")]
        previous: Index,
        /// The index that the leader should try next.
        #[serde(with = "IndexField")]
        hint: Index,
        /// The term of the follower's entry at `hint`.
        hint_term: Term,
        /// The follower's commit index.
        #[serde(with = "IndexField")]
        committed: Index,
    },
    /// Asserts leadership.
    Heartbeat {
        /// The commit index, capped at the follower's match index.
        #[serde(with = "IndexField")]
        committed: Index,
        /// Identifies a read batch that waits for a quorum, or is empty.
        #[serde(with = "blob")]
        context: Bytes,
        /// The follower must neither vote nor campaign for this many ticks.
        lease_ticks: u32,
    },
    /// Answers a heartbeat.
    HeartbeatAnswer {
        /// The follower's commit index.
        #[serde(with = "IndexField")]
        committed: Index,
        /// The context of the heartbeat.
        #[serde(with = "blob")]
        context: Bytes,
    },
    /// Requests a vote.
    VoteRequest {
        /// Whether this is a pre-vote.
        kind: VoteKind,
        /// The candidate's last index.
        #[serde(with = "IndexField")]
        last: Index,
        /// The term of the entry at `last`.
        last_term: Term,
        /// The candidate's commit index.
        #[serde(with = "IndexField")]
        committed: Index,
        /// The term of the entry at `committed`.
        committed_term: Term,
        /// Whether the election results from a leadership transfer.
        is_transfer: bool,
        /// Identifies the candidate's current incarnation, which lasts until its Raft restarts. The
        /// answer repeats it.
        incarnation: u64,
    },
    /// Answers a vote request.
    VoteAnswer {
        /// Whether this is a pre-vote.
        kind: VoteKind,
        /// Whether the vote is granted.
        granted: bool,
        /// In a rejection, the voter's commit index.
        #[serde(with = "IndexField")]
        committed: Index,
        /// The term of the entry at `committed`.
        committed_term: Term,
        /// The latest term in which the voter may have acknowledged entries that it has lost, or 0.
        /// The vote then counts only for a candidate that must have those entries. Rule 1 in
        /// `raft/recovery/rejoin.rs` gives the two cases.
        lost_in: Term,
        /// The incarnation in the request. A vote for an earlier incarnation was granted for
        /// another log.
        incarnation: u64,
    },
    /// Tells the target of a leadership transfer to campaign immediately.
    TimeoutNow,
    /// Asks the leader for a read index. The term of the message confirms the leader for this
    /// batch, as the answer to a heartbeat would.
    ReadRequest {
        /// Identifies the read batch. The answer repeats it.
        #[serde(with = "blob")]
        context: Bytes,
    },
    /// Answers a read request.
    ReadAnswer {
        /// The follower may read once it has applied this index.
        #[serde(with = "IndexField")]
        index: Index,
        /// The context of the request.
        #[serde(with = "blob")]
        context: Bytes,
    },
    /// Sent by a replica that may have lost data, to learn where the log of a peer ends. With a
    /// reserved nonce, a witness asks which committed entries the peer has.
    Probe {
        /// The sender's incarnation, which changes whenever its Raft restarts. The answer repeats
        /// it.
        nonce: u64,
        /// The sender's last index.
        #[serde(with = "IndexField")]
        last: Index,
    },
    /// Answers a probe. The term of the message is part of the answer.
    ProbeAnswer {
        /// The nonce of the probe.
        nonce: u64,
        /// The sender's last index.
        #[serde(with = "IndexField")]
        last: Index,
        /// Whether the sender is the leader, or led this term until it was removed.
        has_led: bool,
    },
    /// Tells the leader that the sender's disk is full. It is repeated for as long as that lasts.
    DiskFull {
        /// The bytes that the sender can still spend on entries.
        room: u64,
        /// The bytes that it can spend on a snapshot.
        spare: u64,
    },
    /// Part of a snapshot transfer.
    Snapshot(SnapshotBody),
    /// Requests entries that are corrupt or missing in the sender's log. From the terms at both
    /// ends, the recipient checks that its own entries are the same ones.
    RepairRequest {
        /// The first requested index.
        #[serde(with = "IndexField")]
        first: Index,
        /// The index after the last requested one.
        #[serde(with = "IndexField")]
        end: Index,
        /// The term of the entry before `first`, or 0 if it is unknown.
        before_term: Term,
        /// The term of the entry at `end`, or 0 if there is none.
        end_term: Term,
        /// Whether the sender's log ends at `first` and it wants the tail, which need not be
        /// committed.
        is_tail: bool,
    },
    /// Answers a repair request.
    Repair {
        /// The `end_term` of the request. The requester's log may have changed since.
        end_term: Term,
        /// The index of the first entry.
        #[serde(with = "IndexField")]
        first: Index,
        /// Payloads as in an append. Empty if the sender cannot help.
        #[serde(with = "blobs")]
        entries: Vec<Bytes>,
        /// Whether the sender is the leader.
        is_leader: bool,
        /// Whether the sender has trimmed the requested entries.
        is_trimmed: bool,
        /// The `is_tail` of the request. Tail entries may be uncommitted and must not repair
        /// corruption.
        is_tail: bool,
    },
}

impl From<SnapshotBody> for Body {
    fn from(body: SnapshotBody) -> Self {
        Body::Snapshot(body)
    }
}

/// The phase of an election.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum VoteKind {
    /// Tests whether the election could be won. No replica changes its term.
    Pre,
    /// The election itself.
    Real,
}

/// The messages of a snapshot transfer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotBody {
    /// The leader offers a snapshot.
    Offer {
        /// Identifies the snapshot in later messages.
        id: u64,
        /// The last entry that the snapshot covers.
        #[serde(with = "IndexField")]
        index: Index,
        /// The term of that entry.
        term: Term,
        /// The membership at that index.
        membership: Membership,
        /// The manifest, followed by the tables.
        files: Vec<FileOffer>,
    },
    /// The follower requests a chunk of a file.
    Fetch {
        /// The id of the snapshot.
        id: u64,
        /// The position of the file in the offer.
        file: u32,
        /// The byte offset in the file.
        offset: u64,
        /// The length in bytes. 0 reports that the follower is verifying the files.
        len: u32,
    },
    /// The leader sends a chunk of a file.
    Chunk {
        /// The id of the snapshot.
        id: u64,
        /// The position of the file in the offer.
        file: u32,
        /// The byte offset in the file.
        offset: u64,
        /// The data.
        #[serde(with = "blob")]
        bytes: Bytes,
    },
    /// The follower ends the transfer.
    Done {
        /// The id of the snapshot.
        id: u64,
        /// True if the snapshot was installed or is not needed, and false if it is unusable.
        installed: bool,
    },
    /// The follower requests a snapshot because its state is corrupt.
    Wanted {
        /// The snapshot must cover at least this index.
        #[serde(with = "IndexField")]
        index: Index,
    },
    /// The leader no longer has the snapshot.
    Gone {
        /// The id of the snapshot.
        id: u64,
    },
}

/// A file in a snapshot offer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileOffer {
    /// The file's name in the checkpoint.
    pub name: String,
    /// Its length in bytes.
    pub len: u64,
    /// The CRC-32 of the whole file.
    pub checksum: u32,
}
