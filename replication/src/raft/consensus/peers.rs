//! A leader's view of its peers, and the limit on appends in flight to each.
//!
//! This module also overrides the progress that raft-rs tracks, in two cases. `recovery/rejoin.rs`
//! resets it for a peer that may have lost entries, and `replica/space.rs` pauses the appends to a
//! peer whose disk is full. A *probe* here is the state in which raft-rs sends one append at a
//! time.
//!
//! # Lost appends
//!
//! A peer whose window is full, or whose probe is unanswered, may be slow or may have lost the
//! appends. raft-rs sends it one more append for each heartbeat that it answers. That fails in two
//! ways. Heartbeats overtake appends, so a slow link gets new data faster than it can carry it. And
//! if the window has shrunk from 256 to 4, the first append leaves only after 252 heartbeats.
//!
//! Such a peer therefore gets an append without entries, as in etcd's Raft since version 3.6. It
//! travels behind the others. If they have arrived, its acknowledgement covers them all. If not, it
//! is refused, and Raft goes back to the peer's last entry.

use raft_rs::eraftpb::{Message as Raw, MessageType};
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
        let Some(answer) = self.decode(from, answer) else { return Ok(()) };
        let result = self.step_without_append(answer);
        self.finish_step(result)
    }

    /// Passes a message to raft-rs, and handles [lost appends](self#lost-appends).
    pub(super) fn step(&mut self, raw: Raw) -> raft_rs::Result<()> {
        let is_for_leader = self.is_leader() && raw.term == self.node.raft.term;
        let peer = raw.from;

        match raw.get_msg_type() {
            MessageType::MsgHeartbeatResponse if is_for_leader => {
                self.forget_appends_before_gap(peer);
                let Some(append) = self.empty_append_to_paused(peer) else {
                    return self.node.step(raw);
                };
                self.node.raft.msgs.push(append);
                self.step_without_append(raw)
            }
            MessageType::MsgAppendResponse if is_for_leader && !raw.reject => {
                let last = raw.index;
                self.node.step(raw)?;
                self.end_probe(peer, last);
                Ok(())
            }
            _ => self.node.step(raw),
        }
    }

    /// Empties the window of a peer whose next entry has been trimmed. It needs a snapshot whether
    /// or not its appends have arrived, and raft-rs sends none while the window is full.
    fn forget_appends_before_gap(&mut self, peer: u64) {
        let first = self.log().first();
        if let Some(progress) = self.node.raft.mut_prs().get_mut(peer)
            && progress.state == ProgressState::Replicate
            && progress.next_idx < first
        {
            progress.become_probe();
        }
    }

    /// Returns an append without entries that follows all earlier ones, if Raft is waiting for the
    /// peer to answer those. Returns `None` if the peer needs a snapshot.
    fn empty_append_to_paused(&self, peer: u64) -> Option<Raw> {
        let raft = &self.node.raft;
        let progress = raft.prs().get(peer)?;
        if !progress.is_paused()
            || progress.state == ProgressState::Snapshot
            || progress.next_idx < self.log().first()
        {
            return None;
        }

        let previous = progress.next_idx - 1;
        Some(Raw {
            msg_type: MessageType::MsgAppend,
            from: self.id,
            to: peer,
            term: raft.term,
            index: previous,
            log_term: self.log().term(previous)?,
            commit: raft.raft_log.committed,
            ..Raw::default()
        })
    }

    /// Passes the answer to a heartbeat to raft-rs, and leaves its paused sender paused.
    fn step_without_append(&mut self, answer: Raw) -> raft_rs::Result<()> {
        let peer = answer.from;
        let Some(progress) = self.node.raft.mut_prs().get_mut(peer) else { return Ok(()) };

        // raft-rs resumes the peer and reads its entries in the same call, with no hook in between.
        // The only peer that it leaves alone is one that is receiving a snapshot, so the peer has
        // that state during the call.
        let state = std::mem::replace(&mut progress.state, ProgressState::Snapshot);
        let was_paused = progress.paused;
        let result = self.node.step(answer);

        if let Some(progress) = self.node.raft.mut_prs().get_mut(peer) {
            progress.state = state;
            progress.paused = was_paused;
        }
        result
    }

    /// Resumes the appends to a probed peer that has confirmed the entries up to `last`. raft-rs does
    /// so only if the match index rises, which an append without entries may not achieve.
    fn end_probe(&mut self, peer: u64, last: u64) {
        let is_leader = self.is_leader();
        let Some(progress) = self.node.raft.mut_prs().get_mut(peer) else { return };

        let is_waiting = progress.state == ProgressState::Probe && progress.paused;
        if is_leader && is_waiting && last + 1 >= progress.next_idx {
            progress.become_replicate();
            self.node.raft.send_append(peer);
        }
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
