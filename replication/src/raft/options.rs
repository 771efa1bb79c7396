//! Options of a replica.

use strandline_engine::EngineOptions;

use crate::{Error, Member, MemberRole, ReplicaId, Result};

/// Options of a [`RaftReplica`](crate::RaftReplica).
#[derive(Clone, Debug)]
pub struct Options {
    /// The replica's id. It is saved when the directory is created and must match on every open. An
    /// id must never be used with a second directory, even if the first is lost, because the
    /// replica could vote twice in a term or lack entries that it has acknowledged. See
    /// [`starts_dormant`](Self::starts_dormant).
    pub id: ReplicaId,
    /// The cluster's id. It is saved when the directory is created and must match on every open.
    /// Messages from other clusters are rejected. Default: 1.
    pub cluster: u64,
    /// The initial members, which must be the same on all of them. They apply only until the log
    /// records a membership. Leave this empty for a replica that will be added to a running group.
    pub members: Vec<Member>,
    /// A follower campaigns after hearing no leader for one to two times this many ticks. Default:
    /// 10.
    pub election_ticks: u32,
    /// The number of ticks between heartbeats. Default: 2.
    pub heartbeat_ticks: u32,
    /// Enables leader leases, which confirm reads without contacting a quorum. The driver must then
    /// call [`RaftReplica::set_time`](crate::RaftReplica::set_time). Default: off.
    pub lease: Option<LeaseOptions>,
    /// For this many ticks after it is opened, a replica neither votes nor campaigns, because it
    /// may have granted a lease before it stopped. If any replica uses leases, this must be at
    /// least `election_ticks` on all of them. Default: 0.
    pub quiet_ticks: u32,
    /// Seeds the election timeouts, and the incarnation by which a replica recognizes answers to
    /// requests from before a restart or a disk replacement. It should differ between replicas and
    /// on every open.
    pub seed: u64,
    /// Options of the store, including the id of the replica's group. The replica overrides the
    /// commit mode and the recovery options.
    pub db: EngineOptions,
    /// The number of unacknowledged appends allowed per peer. Default: 256.
    pub in_flight_messages_max: u32,
    /// The approximate limit on the bytes of entries in one message. A larger entry is sent alone.
    /// Default: 1 MiB.
    pub message_len_max: u32,
    /// A [`GroupMember`](crate::group::GroupMember) logs a command of more than twice this many bytes
    /// in fragments of this length. Default: 1 MiB.
    pub fragment_len: u32,
    /// A leader rejects proposals as overloaded while its log has this many bytes that are not yet
    /// committed and applied. Default: 256 MiB.
    pub uncommitted_len_max: u64,
    /// The bytes of log kept for members that lag. A member that lags further gets a snapshot,
    /// after which the log is kept for it until it has caught up. Default: 1 GiB.
    pub retention_bytes_max: u64,
    /// A leader rejects proposals as overloaded while a voter that was in sync lags by more than
    /// this many bytes. It does not wait for a voter that is down. Default: no limit.
    pub lag_bytes_max: Option<u64>,
    /// The bytes of snapshots sent per tick, to all peers together. Default: 4 MiB.
    pub snapshot_bytes_per_tick: u32,
    /// Whether this replica is a witness, which keeps a log and votes but has no state. This must
    /// match its role in the membership and cannot change for a directory.
    pub is_witness: bool,
    /// Whether the cluster map assigns the replica's id, through a
    /// [`GroupMember`](crate::group::GroupMember). `id` then only names the node, `members` must
    /// be empty, and a new directory is [dormant](crate::Participation::Dormant). Default: off.
    pub starts_dormant: bool,
    /// Whether a directory whose hard state or log is too corrupt to open is renamed to
    /// `ID.aside-N` and replaced by a dormant one, and whether one with an outdated hard state
    /// becomes dormant. Set this only with `starts_dormant`, and only if other nodes have the
    /// data. Default: off.
    pub replaces_unusable: bool,
    /// Whether the other replicas are no majority. They could not admit this one under a new id, so
    /// an outdated hard state is refused, and the current file can still be put back. Default: off.
    pub is_needed_for_majority: bool,
    /// Whether the group has no other replica, not even a witness. A log or a state that has
    /// provably lost data is then refused, like that of a standalone store, and an outdated hard
    /// state is repaired. Default: off.
    pub is_only_replica: bool,
    /// Whether the replica continues by itself once the disk error that has stopped it has ended.
    /// Otherwise its driver must reopen it. Default: off.
    pub resumes: bool,
}

/// The timing assumptions on which leases depend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseOptions {
    /// The length of a tick in microseconds. No driver in the group may deliver ticks more often,
    /// measured by its own clock.
    pub tick_us: u64,
    /// The largest difference between the rates of two replicas' clocks, in parts per thousand.
    pub drift_per_mille: u32,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            id: ReplicaId(0),
            cluster: 1,
            members: Vec::new(),
            election_ticks: 10,
            heartbeat_ticks: 2,
            lease: None,
            quiet_ticks: 0,
            seed: 0,
            db: EngineOptions::default(),
            in_flight_messages_max: 256,
            message_len_max: 1 << 20,
            fragment_len: 1 << 20,
            uncommitted_len_max: 256 << 20,
            retention_bytes_max: 1 << 30,
            lag_bytes_max: None,
            snapshot_bytes_per_tick: 4 << 20,
            is_witness: false,
            starts_dormant: false,
            replaces_unusable: false,
            is_needed_for_majority: false,
            is_only_replica: false,
            resumes: false,
        }
    }
}

/// The limit on initial members. The cost of a quorum grows with its size.
const MEMBERS_MAX: usize = 32;

impl Options {
    /// The duration of a lease in microseconds, or 0 if leases are disabled.
    ///
    /// ```text
    /// lease = tick_us * (election_ticks - 1) * (1000 - drift_per_mille) / 1000
    /// ```
    ///
    /// For example, 10 ticks of 10 ms and a drift of 100 per mille give 81 ms. One tick is
    /// subtracted because a follower's first tick can come directly after the heartbeat.
    pub(crate) fn lease_len_us(&self) -> u64 {
        let Some(LeaseOptions { tick_us, drift_per_mille }) = self.lease else { return 0 };
        let quiet_us = tick_us.saturating_mul(u64::from(self.election_ticks.saturating_sub(1)));
        quiet_us / 1000 * (1000 - u64::from(drift_per_mille.min(1000)))
    }

    /// Checks that the options are consistent.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidOption`] for the first rule that is broken.
    pub fn validate(&self) -> Result<()> {
        let mut ids: Vec<u64> = self.members.iter().map(|member| member.id.0).collect();
        ids.sort_unstable();
        let distinct = ids.windows(2).all(|pair| pair[0] != pair[1]);
        let own = self.members.iter().find(|member| member.id == self.id);
        let is_witness = own.is_none_or(|own| (own.role == MemberRole::Witness) == self.is_witness);

        let checks = [
            (is_witness, "is_witness must match this replica's role in members"),
            (!self.starts_dormant || ids.is_empty(), "with starts_dormant, members must be empty"),
            (
                self.starts_dormant || !self.replaces_unusable,
                "replaces_unusable needs starts_dormant",
            ),
            (self.id.0 > 0, "id must not be 0"),
            (ids.iter().all(|id| *id > 0), "a member's id must not be 0"),
            (distinct, "each member must be listed only once"),
            (ids.len() <= MEMBERS_MAX, "there can be at most 32 members"),
            (self.heartbeat_ticks >= 1, "heartbeat_ticks must be at least 1"),
            (
                self.election_ticks > self.heartbeat_ticks,
                "election_ticks must exceed heartbeat_ticks",
            ),
            (self.election_ticks <= 1 << 20, "election_ticks must be at most 2^20"),
            (self.in_flight_messages_max >= 1, "in_flight_messages_max must be at least 1"),
            (self.message_len_max >= 1, "message_len_max must be at least 1"),
            ((16..=16 << 20).contains(&self.fragment_len), "fragment_len must be 16 B to 16 MiB"),
            (
                self.uncommitted_len_max >= u64::from(self.message_len_max),
                "uncommitted_len_max must be at least message_len_max",
            ),
            (
                self.lease.is_none() || self.quiet_ticks >= self.election_ticks,
                "with leases, quiet_ticks must be at least election_ticks",
            ),
            (
                self.lease.is_none_or(|lease| lease.drift_per_mille < 1000),
                "drift_per_mille must be less than 1000",
            ),
            (self.snapshot_bytes_per_tick >= 1, "snapshot_bytes_per_tick must be at least 1"),
        ];

        match checks.iter().find(|(is_valid, _)| !is_valid) {
            Some((_, reason)) => Err(Error::InvalidOption { reason: (*reason).to_owned() }),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_option_is_named_in_the_error() {
        let member = |id| Member { id: ReplicaId(id), role: MemberRole::Voter };
        let fine = Options {
            id: ReplicaId(1),
            members: vec![member(1), member(2), member(3)],
            ..Options::default()
        };
        fine.validate().unwrap();
        let twice = Options { members: vec![member(1), member(1)], ..fine.clone() };
        assert!(twice.validate().unwrap_err().to_string().contains("once"));
        assert!(Options { id: ReplicaId(0), ..fine.clone() }.validate().is_err());
        assert!(Options { heartbeat_ticks: 10, ..fine.clone() }.validate().is_err());
        let lease = Some(LeaseOptions { tick_us: 10_000, drift_per_mille: 100 });
        let with = Options { lease, ..fine };
        assert!(with.validate().unwrap_err().to_string().contains("quiet_ticks"));
        Options { quiet_ticks: 10, ..with.clone() }.validate().unwrap();
        assert_eq!(with.lease_len_us(), 81_000, "nine ticks minus 10% for drift");
    }
}
