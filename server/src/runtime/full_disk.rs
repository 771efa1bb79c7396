//! Decides how the leader of a replicated group answers a write that a full disk has refused.
//!
//! The write either gets an error that explains the state of the group, or waits for a limited time
//! because a node with free space is about to take over as the leader.

use std::sync::Mutex;
use std::time::Duration;

use strandline_disk::canary;
use strandline_node::MemberRole;
use strandline_node::platform::clock::Instant;
use strandline_redis::error::DISK_FULL;
use strandline_replication::{PeerStatus, Status};

use crate::sync::lock;

/// Deletions need a majority that can store them, so this does not advise them.
const FULL_AND_DOWN: &str = "MISCONF the disk is full on one node while another is down; nothing \
                             was written; start that node or enlarge the disk, and writes resume";

/// The state of a group, as its leader sees it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Outlook {
    term: u64,
    /// Whether a node with space is about to lead, or already does.
    steps_aside: bool,
    has_missing_voter: bool,
}

impl Outlook {
    pub(super) fn of(status: &Status) -> Self {
        let has_successor = status.successor().is_some_and(|peer| !peer.is_disk_full);
        let is_replaced = status.leader != Some(status.id);
        let is_missing = |peer: &PeerStatus| !peer.is_active && peer.role != MemberRole::Learner;

        Self {
            term: status.term.0,
            steps_aside: is_replaced || has_successor && !status.is_quorum_full,
            has_missing_voter: status.peers.iter().any(is_missing),
        }
    }
}

/// Limits how long one replica postpones writes for the next leader.
#[derive(Debug, Default)]
pub(super) struct FullDisk {
    /// The last term in which it has postponed a write, and when it first did so.
    postponed: Mutex<Option<(u64, Instant)>>,
}

impl FullDisk {
    /// Returns the error reply, or `None` if the write should wait for the next leader. A transfer
    /// of leadership can fail, so writes wait for at most `patience` in each term.
    pub(super) fn reply(
        &self,
        outlook: Outlook,
        now: Instant,
        patience: Duration,
    ) -> Option<&'static str> {
        let steps_aside = outlook.steps_aside && !canary!("server/full-leader-refuses-at-once");
        if steps_aside && now < self.postponed_since(outlook.term, now) + patience {
            return None;
        }

        let lacks_majority =
            outlook.has_missing_voter && !canary!("server/full-disk-advice-ignores-majority");
        Some(if lacks_majority { FULL_AND_DOWN } else { DISK_FULL })
    }

    fn postponed_since(&self, term: u64, now: Instant) -> Instant {
        let mut postponed = lock(&self.postponed);
        postponed.take_if(|(earlier, _)| *earlier != term);
        postponed.get_or_insert((term, now)).1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_waits_for_the_next_leader_or_gets_advice_that_works() {
        let full_disk = FullDisk::default();
        let start = Instant::now();

        for (term, steps_aside, has_missing_voter, second, expected) in [
            (1, false, false, 0, Some(DISK_FULL)),
            (1, false, true, 0, Some(FULL_AND_DOWN)),
            (1, true, false, 5, None),
            (1, true, false, 6, None),
            (1, true, false, 7, Some(DISK_FULL)),
            (3, true, true, 8, None),
        ] {
            let outlook = Outlook { term, steps_aside, has_missing_voter };
            let now = start + Duration::from_secs(second);
            let reply = full_disk.reply(outlook, now, Duration::from_secs(2));
            assert_eq!(reply, expected, "{outlook:?} in second {second}");
        }
    }
}
