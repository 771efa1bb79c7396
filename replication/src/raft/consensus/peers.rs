//! A leader's view of its peers, and the limit on appends in flight to each.
//!
//! This module also overrides the progress that raft-rs tracks, in two cases. `recovery/rejoin.rs`
//! resets it for a peer that may have lost entries, and `replica/space.rs` pauses the appends to a
//! peer whose disk is full. A *probe* here is the state in which raft-rs sends one append at a
//! time.

use raft_rs::{ProgressState, StateRole};

use super::Consensus;
use crate::raft::message::Message;
use crate::{Index, Options, PeerState, ReplicaId, Result};

/// The limits on unacknowledged appends to a peer whose entries must be read from disk. These
/// appends have the maximum size, so a full window of them would hold much memory.
const CATCHING_UP_MAX: usize = 16;
const CATCHING_UP_LEN_MAX: usize = 4 << 20;

/// Returns the number of appends that may be in flight to a peer that is catching up:
/// `4 MiB / message_len_max`, between 1 and 16, and at most `in_flight_messages_max`. That is 4
/// with the default options.
pub(super) fn catching_up_window(options: &Options) -> usize {
    let fitting = CATCHING_UP_LEN_MAX / options.message_len_max.max(1) as usize;
    fitting.clamp(1, CATCHING_UP_MAX).min(options.in_flight_messages_max as usize)
}

/// The replication progress of one member.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Progress {
    pub(crate) id: ReplicaId,
    pub(crate) votes: bool,
    pub(crate) matched: u64,
    pub(crate) state: PeerState,
    /// Whether it has responded recently.
    pub(crate) is_active: bool,
}

impl Consensus {
    /// All members, including this replica, by ascending id. Only `id` and `votes` are meaningful
    /// on a replica that does not lead.
    pub(crate) fn progress(&self) -> Vec<Progress> {
        let tracker = self.node.raft.prs();
        let mut all: Vec<Progress> = tracker
            .iter()
            .map(|(id, progress)| Progress {
                id: ReplicaId(*id),
                votes: tracker.conf().voters().contains(*id),
                matched: progress.matched,
                state: match progress.state {
                    ProgressState::Probe => PeerState::Probing,
                    ProgressState::Replicate => PeerState::Replicating,
                    ProgressState::Snapshot => PeerState::Snapshotting,
                },
                is_active: self.is_active(ReplicaId(*id)),
            })
            .collect();
        all.sort_by_key(|progress| progress.id);
        all
    }

    /// Whether a peer has recently responded to this leader.
    pub(crate) fn is_active(&self, id: ReplicaId) -> bool {
        self.node.raft.prs().get(id.0).is_some_and(|progress| progress.recent_active)
            || self.recently_active.contains(&id.0)
    }

    /// The last entry that a peer has acknowledged to this leader.
    pub(crate) fn matched(&self, id: ReplicaId) -> Index {
        Index(self.node.raft.prs().get(id.0).map_or(0, |progress| progress.matched))
    }

    /// Sends the old entries that have been read for peers, and starts to read the next ones.
    pub(crate) fn send_fetched(&mut self) {
        if !self.log_mut().collect_fetched() {
            return;
        }

        let own = self.id;
        let in_memory = self.log().first_in_memory();
        let peers = if self.is_leader() { self.progress() } else { Vec::new() };
        for peer in peers.into_iter().filter(|peer| peer.id.0 != own) {
            let next = |consensus: &Self| Some(consensus.node.raft.prs().get(peer.id.0)?.next_idx);
            while let Some(before) = next(self).filter(|next| *next < in_memory) {
                self.node.raft.send_append(peer.id.0);
                if next(self) == Some(before) {
                    break;
                }

                // Nothing else would send the cached entries before the peer has answered.
                if next(self) == Some(in_memory) {
                    self.node.raft.send_append(peer.id.0);
                }
            }
        }
        self.log_mut().forget_fetched();
        self.reset_election_timeout();
    }

    /// Forgets the match index of a peer whose log now ends at `last` and may differ anywhere.
    /// raft-rs itself assumes that disks lose nothing.
    pub(crate) fn reset_progress(&mut self, id: ReplicaId, last: u64) {
        let next = last.min(self.log().last()) + 1;
        if let Some(progress) = self.node.raft.mut_prs().get_mut(id.0) {
            progress.matched = 0;
            progress.become_probe();
            progress.next_idx = next;
        }
    }

    /// Stops the appends to a peer, because the one with the entries after `previous` was not sent.
    /// Raft would otherwise go on to read the following ones, which the peer cannot use.
    pub(crate) fn pause_appends(&mut self, id: ReplicaId, previous: u64) {
        let Some(progress) = self.node.raft.mut_prs().get_mut(id.0) else { return };
        if progress.state == ProgressState::Replicate {
            progress.become_probe();
        }

        // Earlier appends may have been lost. The probe repeats those first.
        if progress.state == ProgressState::Probe && progress.next_idx == previous + 1 {
            progress.pause();
        }
    }

    /// Whether the appends to a peer are paused, and would resume with the entries after
    /// `previous`. They would not if those are trimmed, because the peer then gets a snapshot.
    pub(crate) fn is_paused_after(&self, id: ReplicaId, previous: u64) -> bool {
        self.node.raft.prs().get(id.0).is_some_and(|progress| {
            progress.state == ProgressState::Probe
                && progress.paused
                && progress.next_idx == previous + 1
                && progress.next_idx >= self.log().first()
        })
    }

    /// Passes the answer to a heartbeat to Raft, and keeps the appends to its sender
    /// [paused](Self::is_paused_after). The answer still counts for the quorum and for reads.
    pub(crate) fn receive_paused(&mut self, from: ReplicaId, answer: Message) -> Result<()> {
        // raft-rs resumes a probe and reads its entries in the same call, with no hook in between.
        // The only peer that it leaves alone is one that is receiving a snapshot, so the peer has
        // that state during the call.
        if let Some(progress) = self.node.raft.mut_prs().get_mut(from.0) {
            progress.state = ProgressState::Snapshot;
        }
        let result = self.receive(from, answer);

        if let Some(progress) = self.node.raft.mut_prs().get_mut(from.0) {
            progress.state = ProgressState::Probe;
            progress.pause();
        }
        result
    }

    /// Records which peers are active and adjusts their windows. Called before each tick.
    pub(super) fn update_peers(&mut self) {
        let in_memory = self.log().first_in_memory();
        let raft = &mut self.node.raft;
        let is_leader = raft.state == StateRole::Leader;
        if !is_leader {
            self.recently_active.clear();
        } else if raft.election_elapsed + 1 >= raft.election_timeout() {
            // raft-rs is about to check the quorum, which clears the flags.
            let active = raft.prs().iter().filter(|(_, progress)| progress.recent_active);
            self.recently_active = active.map(|(id, _)| *id).collect();
        }
        for (_, progress) in raft.mut_prs().iter_mut() {
            let keeps_up = is_leader && progress.matched + 1 >= in_memory;
            let most = if keeps_up { self.in_flight_max } else { self.catching_up_max };
            progress.ins.set_cap(most);
        }
    }
}
