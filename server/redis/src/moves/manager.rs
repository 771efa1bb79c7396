//! Makes a group's slots follow the cluster map.

use std::sync::Arc;

use strandline_engine::{Engine, GroupId, Result};
use strandline_replication::cluster::{ClusterMap, Database, MapChange, MoveIntent, SlotSet};

use super::Progress;
use super::mover::{Mover, RETRY_MS};
use crate::executor::machine::Shared;
use crate::slots::{Answer, HeldRule, Ledger, SlotChange, Stage};

/// The next thing that the driver of a [`SlotManager`] must do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Propose this entry to the group, and pass the outcome to [`SlotManager::answered`].
    Propose(GroupId, Arc<[u8]>),
    /// Propose this change of the map. It is repeated until a map contains it.
    ChangeMap(MapChange),
    /// Ask again after this many milliseconds.
    Wait(u64),
    /// Ask again when the map changes, and a few times a second.
    Idle,
}

/// The duties of the leader of one group:
///
/// - It logs the slots that the map has given to the group directly.
/// - It refuses an import whose move has left the map, so that its rows are deleted.
/// - It carries out the moves out of the group.
/// - In a home, it logs the rules of the map, relocates their keys, and tells the map how far they
///   have come.
///
/// It does no I/O other than reading the group's store, and has one proposal in flight at a time.
/// Drop it when the replica stops leading. Two managers of one group are harmless.
#[derive(Debug)]
pub struct SlotManager {
    group: GroupId,
    shared: Arc<Shared>,
    token: u64,
    mover: Option<Mover>,
    /// Whether the last action was a proposal that is not the mover's.
    has_proposed: bool,
    /// Whether such a proposal has just failed.
    has_failed: bool,
    is_relocating: bool,
    has_small_pieces: bool,
    scale: u16,
}

impl SlotManager {
    /// Creates the manager for the replica whose machine has `shared`. `token` must be a new random
    /// number.
    pub fn new(group: GroupId, shared: Arc<Shared>, token: u64) -> SlotManager {
        SlotManager {
            group,
            shared,
            token,
            mover: None,
            has_proposed: false,
            has_failed: false,
            is_relocating: false,
            has_small_pieces: false,
            scale: 1,
        }
    }

    /// Returns the id and the progress of the move that is running.
    pub fn progress(&self) -> Option<(u64, Progress)> {
        self.mover.as_ref().map(|mover| (mover.id(), mover.progress()))
    }

    /// Whether the last action has proposed a slice of a relocation.
    pub fn is_relocating(&self) -> bool {
        self.is_relocating
    }

    /// Says whether the target of a move is short of disk space. Long entries would then make its
    /// log switch to larger segments.
    pub fn set_small_pieces(&mut self, is_wanted: bool) {
        self.has_small_pieces = is_wanted;
    }

    /// Lets a move copy up to `scale` times the usual amount with each commit of a distant target.
    pub fn set_scale(&mut self, scale: u16) {
        self.scale = scale;
    }

    /// Returns the next action. The versions of `map` must not decrease between calls. `db` is the
    /// replica's store, and `now_ms` is Unix time. A move reads at most `rate` bytes per second in
    /// addition to the rows that clients change, or at full speed if that is 0.
    ///
    /// # Errors
    ///
    /// If the store cannot be read. The running move is then cancelled.
    pub fn next(
        &mut self,
        map: &ClusterMap,
        db: &Engine,
        now_ms: u64,
        rate: u64,
    ) -> Result<Action> {
        let has_proposed = std::mem::take(&mut self.has_proposed);
        self.is_relocating = false;
        if let Some(change) = self.overdue_change(map) {
            self.has_proposed = !has_proposed;
            return Ok(if has_proposed {
                Action::Wait(RETRY_MS)
            } else {
                Action::Propose(self.group, change.encode(now_ms).into())
            });
        }

        // Clients wait for a sealed move, so the other duties get only its pauses.
        let action = self.next_of_mover(map, db, now_ms, rate)?;
        let has_failed = std::mem::take(&mut self.has_failed);
        if !matches!(action, Action::Wait(_) | Action::Idle) || has_failed {
            return Ok(action);
        }

        let ledger = self.shared.published.ledger();
        let held = ledger.rules();
        if let Some((name, database)) = self.database_at_home(map)
            && database.rules_after(&held).is_some()
        {
            return Ok(Action::ChangeMap(MapChange::FollowHome { database: name.clone(), held }));
        }
        if ledger.held_rules().iter().any(HeldRule::is_relocating) {
            self.has_proposed = true;
            self.is_relocating = true;
            return Ok(Action::Propose(self.group, SlotChange::Relocate.encode(now_ms).into()));
        }
        Ok(action)
    }

    fn next_of_mover(
        &mut self,
        map: &ClusterMap,
        db: &Engine,
        now_ms: u64,
        rate: u64,
    ) -> Result<Action> {
        let Some(order) = map.next_move_from(self.group) else {
            self.mover = None;
            return Ok(Action::Idle);
        };
        self.mover.take_if(|mover| mover.id() != order.id);
        let mover = (self.mover)
            .get_or_insert_with(|| Mover::new(order.clone(), self.shared.clone(), self.token));
        if order.intent == MoveIntent::Cancelled {
            mover.cancel();
        }
        mover.has_small_pieces = self.has_small_pieces;
        mover.scale = self.scale;
        mover.next(db, now_ms, rate)
    }

    /// Takes the reply to the last proposal, or `None` if it was refused or its outcome is unknown.
    pub fn answered(&mut self, reply: Option<&[u8]>) {
        if self.has_proposed {
            self.has_failed = reply.and_then(Answer::decode).is_none();
        } else if let Some(mover) = &mut self.mover {
            mover.answered(reply);
        }
    }

    /// Returns the database of which the group is the home, with its name.
    fn database_at_home<'a>(&self, map: &'a ClusterMap) -> Option<(&'a String, &'a Database)> {
        let found = map.databases.get_key_value(&map.groups.get(&self.group)?.database);
        found.filter(|(_, database)| database.home() == Some(self.group))
    }

    /// Returns the slot change that takes the rules of a home further, if it would have an effect.
    fn rules_change(&self, map: &ClusterMap, ledger: &Ledger) -> Option<SlotChange> {
        let wanted = &self.database_at_home(map)?.1.rules;
        let has_keys = |slots: &SlotSet| self.shared.slots.total(slots).keys > 0;

        let mut next = ledger.clone();
        next.follow(wanted, has_keys, !self.shared.directory.get(0).is_ruled);
        (next != *ledger).then(|| SlotChange::Follow(wanted.clone()))
    }

    /// Returns a slot change that the map calls for and that is not in the group's state yet.
    fn overdue_change(&self, map: &ClusterMap) -> Option<SlotChange> {
        let plan = map.groups.get(&self.group)?;
        let ledger = self.shared.published.ledger();
        if !plan.initial_slots.is_subset(ledger.granted()) {
            return Some(SlotChange::Grant(plan.initial_slots.clone()));
        }
        if let Some(change) = self.rules_change(map, &ledger) {
            return Some(change);
        }

        // A move's id is the version that started it, so an older map says nothing about it.
        let has_ended = |id| id <= map.version && map.moves().all(|order| order.id != id);
        let mut imports = ledger.incoming().iter();
        let (source, import) =
            imports.find(|(_, import)| import.stage == Stage::Copying && has_ended(import.id))?;
        Some(SlotChange::Refuse { source: *source, id: import.id })
    }
}
