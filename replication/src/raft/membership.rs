//! The membership of a replication group, and the encoding of its changes.
//!
//! The membership is replicated state. It changes when an entry of kind `MEMBERSHIP` is applied.
//!
//! Every change uses joint consensus (section 4.3 of Ongaro's dissertation). Until the leader ends
//! the joint phase with a second, empty change, a quorum needs a majority of both the old and the
//! new voters. Afterwards a majority of the new voters therefore has every earlier entry. A
//! single-step change would not ensure that: when three voters become two, a committed entry might
//! remain on one disk only.
//!
//! # Why the applied membership is safe
//!
//! A replica acts on the membership that it has applied, not on the latest one in its log. Replicas
//! that can elect a leader or commit entries at the same time are at most one change apart, and the
//! quorums of adjacent memberships intersect:
//!
//! - A leader proposes change k+1 only after it has applied change k. Any log that contains k+1
//!   therefore proves that k is committed.
//! - A replica uses that proof when it is opened with the membership of its last flush
//!   (`Log::proven_committed`). While it runs, the message that carries k+1 also reports k as
//!   committed. No replica campaigns before it has applied all changes that it knows are committed.
//! - A replica saves that a change is committed before it acts on it (`HardState::committed`).
//!   Otherwise a restart could return it to a membership whose voters are gone.
//! - Suppose that a candidate acts on change j and wins although j+2 is committed. A quorum of
//!   membership j+1 has j+2, and one of its members voted for the candidate. The candidate's log
//!   then contains j+2, so it has applied j+1, which is a contradiction.
//!
//! # Removed voters
//!
//! The other voters may not know yet that the joint phase has ended. If the leader fails then, they
//! can still need the vote of the removed replica, which must therefore keep running:
//!
//! 1. The entry that ends the joint phase is committed, and the leader applies it.
//! 2. The leader proposes an empty entry at once. The append carries the new commit index.
//! 3. When that entry is committed, a quorum of the new voters knows of the change.
//!
//! The change counts as in progress until step 3.

use serde::{Deserialize, Serialize};

use crate::ids::NodeId;
use crate::{Error, ReplicaId, Result};

/// A member of a replication group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Member {
    /// The member's id.
    pub id: ReplicaId,
    /// The member's role.
    pub role: MemberRole,
}

/// The role of a member.
// The discriminants are stored in membership entries and in the replicated state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum MemberRole {
    /// Has a log and a state, votes, and can lead.
    Voter = 1,
    /// Has a log and a state, but does not vote.
    Learner = 2,
    /// Votes and has a bounded log, but no state. It leads only to pass on entries that no other
    /// voter has.
    Witness = 3,
}

/// A change of membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum MembershipChange {
    /// Adds a member, or changes its role.
    Set(Member),
    /// Removes a member.
    Remove(ReplicaId),
}

/// The members of a group at one index.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    /// The members by ascending id. During a joint change these are the new members.
    pub members: Vec<Member>,
    /// During a joint change, the old voters and witnesses by ascending id. Otherwise empty.
    pub outgoing: Vec<ReplicaId>,
}

/// The tags of the two kinds of encoded change.
const SET: u8 = 1;
const REMOVE: u8 = 2;
/// The length of one encoded change: tag, role and id.
const CHANGE_LEN: usize = 10;
/// The limit on changes in one entry.
pub(crate) const CHANGES_MAX: usize = 64;

impl MemberRole {
    fn from_tag(tag: u8, offset: usize) -> Result<Self> {
        match tag {
            1 => Ok(MemberRole::Voter),
            2 => Ok(MemberRole::Learner),
            3 => Ok(MemberRole::Witness),
            _ => Err(malformed(offset, format!("unknown member role {tag}"))),
        }
    }

    /// Whether a member with this role counts toward a quorum.
    pub fn votes(self) -> bool {
        self != MemberRole::Learner
    }
}

/// The content of a membership entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum MembershipEntry {
    /// Records the initial members. The first leader proposes it, so that a replica that joins
    /// later and replays the log knows them.
    Initial(Vec<Member>),
    /// Starts a joint change. An empty list ends it.
    Change(Vec<MembershipChange>),
    /// Replaces the members without the consent of the old ones, when a group is rebuilt.
    Forced(Vec<Member>),
}

/// The first byte of an `Initial` or a `Forced` entry. A `Change` has no tag of its own, and starts
/// with that of its first change.
const INITIAL: u8 = 0xf0;
const FORCED: u8 = 0xf1;

impl MembershipEntry {
    /// Encodes the command of the entry.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let (tag, members) = match self {
            Self::Change(changes) => return encode_changes(changes.iter().copied()),
            Self::Initial(members) => (INITIAL, members),
            Self::Forced(members) => (FORCED, members),
        };
        [vec![tag], encode_changes(members.iter().copied().map(MembershipChange::Set))].concat()
    }
}

/// Decodes the command of a membership entry.
pub(crate) fn decode_entry(command: &[u8]) -> Result<MembershipEntry> {
    let Some((&tag @ (INITIAL | FORCED), rest)) = command.split_first() else {
        return Ok(MembershipEntry::Change(decode_changes(command)?));
    };
    let initial_member = |change| match change {
        MembershipChange::Set(member) => Ok(member),
        MembershipChange::Remove(_) => {
            Err(malformed(1, "a list of members contains a removal".into()))
        }
    };
    let members = decode_changes(rest)?.into_iter().map(initial_member).collect::<Result<_>>()?;
    Ok(if tag == INITIAL {
        MembershipEntry::Initial(members)
    } else {
        MembershipEntry::Forced(members)
    })
}

fn malformed(offset: usize, reason: String) -> Error {
    Error::Message { offset, reason }
}

fn encode_changes(changes: impl Iterator<Item = MembershipChange>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for change in changes {
        let (tag, role, id) = match change {
            MembershipChange::Set(member) => (SET, member.role as u8, member.id),
            MembershipChange::Remove(id) => (REMOVE, 0, id),
        };
        bytes.extend_from_slice(&[tag, role]);
        bytes.extend_from_slice(&id.0.to_le_bytes());
    }
    bytes
}

fn decode_changes(command: &[u8]) -> Result<Vec<MembershipChange>> {
    let (chunks, rest) = command.as_chunks::<CHANGE_LEN>();
    if !rest.is_empty() || chunks.len() > CHANGES_MAX {
        let reason = format!("list of membership changes has invalid length {}", command.len());
        return Err(malformed(0, reason));
    }
    let decode = |(at, bytes): (usize, &[u8; CHANGE_LEN])| {
        let offset = at * CHANGE_LEN;
        let [tag, role, id @ ..] = *bytes;
        let id = ReplicaId(u64::from_le_bytes(id));
        if id.0 == 0 {
            return Err(malformed(offset + 2, "replica id 0 is invalid".into()));
        }
        match (tag, role) {
            (SET, role) => {
                let role = MemberRole::from_tag(role, offset + 1)?;
                Ok(MembershipChange::Set(Member { id, role }))
            }
            (REMOVE, 0) => Ok(MembershipChange::Remove(id)),
            (tag, _) => Err(malformed(offset, format!("unknown membership change tag {tag}"))),
        }
    };
    chunks.iter().enumerate().map(decode).collect()
}

impl Membership {
    /// Creates a membership that is not joint.
    pub fn new(members: &[Member]) -> Self {
        let mut members = members.to_vec();
        members.sort_unstable();
        Self { members, outgoing: Vec::new() }
    }

    /// Returns the member with this id.
    pub fn get(&self, id: ReplicaId) -> Option<Member> {
        self.members.iter().find(|member| member.id == id).copied()
    }

    /// Returns the newest member on `node`. The one that it replaces may not have left yet.
    pub fn on_node(&self, node: NodeId) -> Option<Member> {
        self.members.iter().rfind(|member| NodeId::hosting(member.id) == node).copied()
    }

    /// Whether this replica is a member or an outgoing voter.
    pub fn contains(&self, id: ReplicaId) -> bool {
        self.get(id).is_some() || self.outgoing.contains(&id)
    }

    /// Whether a joint change is in progress.
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// The ids of the voters and witnesses in `members`, in ascending order.
    pub fn voters(&self) -> Vec<ReplicaId> {
        self.members.iter().filter(|member| member.role.votes()).map(|member| member.id).collect()
    }

    /// The voters and witnesses of both halves of a joint membership. Some may appear twice.
    pub(crate) fn all_voters(&self) -> impl Iterator<Item = ReplicaId> {
        self.voters().into_iter().chain(self.outgoing.iter().copied())
    }

    /// Whether this replica votes in either half.
    pub(crate) fn votes(&self, id: ReplicaId) -> bool {
        self.outgoing.contains(&id) || self.get(id).is_some_and(|member| member.role.votes())
    }

    /// Starts a joint change, or ends it if `changes` is empty.
    pub(crate) fn apply(&mut self, changes: &[MembershipChange]) {
        if changes.is_empty() {
            self.outgoing.clear();
            return;
        }
        let before = self.voters();
        for change in changes {
            let id = match change {
                MembershipChange::Set(member) => member.id,
                MembershipChange::Remove(id) => *id,
            };
            self.members.retain(|member| member.id != id);
            if let MembershipChange::Set(member) = change {
                self.members.push(*member);
            }
        }
        self.members.sort_unstable();
        self.outgoing = before;
    }

    /// Returns the reason why these changes are invalid, if they are.
    pub(crate) fn check_changes(&self, changes: &[MembershipChange]) -> Option<String> {
        if changes.is_empty() || changes.len() > CHANGES_MAX {
            return Some(format!("a request must have 1 to {CHANGES_MAX} changes"));
        }
        if self.is_joint() {
            return Some("another membership change is in progress".into());
        }
        for change in changes {
            if let MembershipChange::Set(member) = change
                && let Some(before) = self.get(member.id)
                && (before.role == MemberRole::Witness) != (member.role == MemberRole::Witness)
            {
                return Some("a member cannot become or stop being a witness".into());
            }
        }
        let mut after = self.clone();
        after.apply(changes);
        let voters = after.members.iter().filter(|member| member.role == MemberRole::Voter).count();
        (voters == 0).then(|| "a group needs at least one voter that is not a witness".into())
    }

    /// Encodes the two counts, the members, and the outgoing voters.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let count = |len: usize| u16::try_from(len).expect("members are few").to_le_bytes();
        out.extend_from_slice(&count(self.members.len()));
        out.extend_from_slice(&count(self.outgoing.len()));
        for member in &self.members {
            out.push(member.role as u8);
            out.extend_from_slice(&member.id.0.to_le_bytes());
        }
        for id in &self.outgoing {
            out.extend_from_slice(&id.0.to_le_bytes());
        }
    }

    /// Decodes a membership from the start of `bytes`. Returns it and the remaining bytes.
    pub(crate) fn decode(bytes: &[u8]) -> Result<(Self, &[u8])> {
        let short = || malformed(0, "list of members is truncated".into());
        let (counts, mut rest) = bytes.split_first_chunk::<4>().ok_or_else(short)?;
        let count = |low: u8, high: u8| usize::from(u16::from_le_bytes([low, high]));
        let mut membership = Membership::default();
        for _ in 0..count(counts[0], counts[1]) {
            let (&[role, id @ ..], after) = rest.split_first_chunk::<9>().ok_or_else(short)?;
            let role = MemberRole::from_tag(role, 0)?;
            membership.members.push(Member { id: ReplicaId(u64::from_le_bytes(id)), role });
            rest = after;
        }
        for _ in 0..count(counts[2], counts[3]) {
            let (id, after) = rest.split_first_chunk::<8>().ok_or_else(short)?;
            membership.outgoing.push(ReplicaId(u64::from_le_bytes(*id)));
            rest = after;
        }
        Ok((membership, rest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn voter(id: u64) -> Member {
        Member { id: ReplicaId(id), role: MemberRole::Voter }
    }

    #[test]
    fn encodings_round_trip_and_truncations_are_rejected() {
        let changes = vec![
            MembershipChange::Set(Member { id: ReplicaId(4), role: MemberRole::Witness }),
            MembershipChange::Remove(ReplicaId(1)),
        ];
        let bytes = encode_changes(changes.iter().copied());
        assert_eq!(decode_changes(&bytes).unwrap(), changes);
        assert_eq!(decode_changes(&[]).unwrap(), []);
        assert!(decode_changes(&bytes[..bytes.len() - 1]).is_err());
        let initial = MembershipEntry::Initial(vec![voter(1), voter(2)]);
        assert_eq!(decode_entry(&initial.encode()).unwrap(), initial);
        assert_eq!(decode_entry(&[]).unwrap(), MembershipEntry::Change(vec![]));
        let mut membership = Membership::new(&[voter(2), voter(1)]);
        membership.apply(&changes);
        let mut bytes = Vec::new();
        membership.encode(&mut bytes);
        for len in 0..bytes.len() {
            assert!(Membership::decode(&bytes[..len]).is_err(), "cut at {len}");
        }
        bytes.push(9);
        assert_eq!(Membership::decode(&bytes).unwrap(), (membership, &[9][..]));
    }

    #[test]
    fn a_change_is_joint_until_an_empty_change_ends_it() {
        let mut membership = Membership::new(&[voter(1), voter(2), voter(3)]);
        membership
            .apply(&[MembershipChange::Set(voter(4)), MembershipChange::Remove(ReplicaId(3))]);
        assert!(membership.is_joint() && membership.contains(ReplicaId(3)));
        assert!(membership.check_changes(&[MembershipChange::Set(voter(5))]).is_some());
        membership.apply(&[]);
        assert_eq!(membership, Membership::new(&[voter(1), voter(2), voter(4)]));
        let all = [1, 2, 4].map(|id| MembershipChange::Remove(ReplicaId(id)));
        assert!(membership.check_changes(&all).is_some());
    }
}
