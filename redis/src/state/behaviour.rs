//! The behaviour version, which makes rolling upgrades safe.
//!
//! The log holds commands, so all replicas must execute each one in exactly the same way, even while
//! they run different releases. The machine state therefore names the version of the commands'
//! behaviour that is in force. A release implements a range of versions. A change to the rows that
//! an existing command writes, even a bug fix or another budget, needs a new version and must branch
//! on [`State::behaviour`](super::apply::State::behaviour). A new write command must be refused
//! until its version is in force.
//!
//! The leader raises the version with an *upgrade entry*, once every member has reported that it
//! implements the new one. Until then any member can return to its old release.

use std::sync::atomic::{AtomicU32, Ordering};

use strandline_engine::{EntryHeader, EntryKind, Result};

use super::apply::Apply;
use super::entry;
use crate::error::malformed;
use crate::resp::Args;

/// The opcode of an upgrade entry. Its argument is the new version.
pub const OPCODE_UPGRADE: u16 = 1029;

/// The version of a new log.
pub const FIRST_VERSION: u32 = 1;

/// The newest version that this release implements.
pub const NEWEST_VERSION: u32 = 1;

/// The version in force in the visible state, and the newest one that the machine accepts.
#[derive(Debug)]
pub struct Behaviour {
    current: AtomicU32,
    newest: u32,
}

impl Default for Behaviour {
    fn default() -> Self {
        Self::up_to(NEWEST_VERSION)
    }
}

impl Behaviour {
    pub(crate) fn up_to(newest: u32) -> Self {
        Self { current: AtomicU32::new(FIRST_VERSION), newest }
    }

    /// Returns the version in force.
    pub fn current(&self) -> u32 {
        self.current.load(Ordering::Acquire)
    }

    /// Returns whether this release implements a version that is not in force yet.
    pub fn can_upgrade(&self) -> bool {
        self.current() < self.newest
    }

    /// Returns an upgrade entry if all members implement a version above the current one. `peers`
    /// has the newest version of each other member, or `None` for one that did not answer.
    pub fn upgrade_entry(&self, peers: impl IntoIterator<Item = Option<u32>>) -> Option<Vec<u8>> {
        let common = peers.into_iter().try_fold(self.newest, |least, peer| Some(least.min(peer?)));
        let version = common.filter(|version| *version > self.current())?;
        let (header, mut payload) = (EntryHeader::of_kind(EntryKind::COMMAND), Vec::new());
        entry::encode(
            &mut payload,
            &header,
            OPCODE_UPGRADE,
            [&version.to_le_bytes()[..]].into_iter(),
        );
        Some(payload)
    }

    pub(super) fn publish(&self, version: u32) {
        self.current.store(version, Ordering::Release);
    }

    /// Applies an upgrade entry. One that is not above the current version has no effect.
    pub(super) fn apply(&self, apply: &mut Apply<'_, '_>, args: Args<'_>) -> Result<()> {
        let (version, _) = self.decode(args.get(1).unwrap_or_default())?;
        if version > apply.state.behaviour {
            apply.state.behaviour = version;
            // A script that ran under the old version might have other effects now.
            apply.state.history.invalidate_guards(apply.index);
        }
        Ok(())
    }

    /// Decodes a version that this release implements, and returns it with the remaining bytes.
    pub(super) fn decode<'a>(&self, bytes: &'a [u8]) -> Result<(u32, &'a [u8])> {
        let Some((version, rest)) = bytes.split_first_chunk() else {
            return Err(malformed("behaviour version", "it is truncated"));
        };
        let (version, newest) = (u32::from_le_bytes(*version), self.newest);
        if !(FIRST_VERSION..=newest).contains(&version) {
            let reason = format!(
                "its commands have behaviour version {version}, but this program implements only \
                 versions {FIRST_VERSION} to {newest}; use a newer program"
            );
            return Err(malformed("machine state", reason));
        }
        Ok((version, rest))
    }
}
