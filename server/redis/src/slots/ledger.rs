//! The rules by which [`SlotChange`]s act on the slots of one group. They involve no rows, so the
//! model checker runs this code unchanged.
//!
//! The state stays bounded although slot changes can arrive arbitrarily late: a source begins a
//! move only after its previous one has ended, so each side remembers only the newest move of each
//! source.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use strandline_disk::canary;
use strandline_engine::GroupId;
use strandline_replication::cluster::{Rule, RuleStage, Rules, SlotSet};

use super::prefixes::{Facts, Prefixes};
use super::{Answer, HeldRule, Ownership, PieceId, SlotChange};

/// How far a move has come in one group's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Stage {
    /// Rows are being copied, and the source serves the slots.
    Copying,
    /// The source waits for the target's decision. The target never has this stage.
    Sealed,
    /// The slots belong to the target.
    Moved,
    /// The slots stay with the source.
    Cancelled,
}

/// The newest move out of a group.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Outgoing {
    /// The move.
    pub id: u64,
    /// Its slots, until it has ended.
    pub slots: SlotSet,
    /// The mover that began it.
    pub mover: u64,
    /// How far it has come.
    pub stage: Stage,
}

/// The newest move into a group from one source.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Incoming {
    /// The move.
    pub id: u64,
    /// Its slots, until it has ended.
    pub slots: SlotSet,
    /// The number of pieces that were applied.
    pub pieces: u64,
    /// How far it has come.
    pub stage: Stage,
}

/// The slots, moves and rules of one group. The default is a new group of a sharded database.
///
/// ```
/// use strandline_redis::slots::{Answer, Ledger, SlotChange};
/// use strandline_replication::cluster::SlotSet;
///
/// let mut ledger = Ledger::default();
/// ledger.apply(&SlotChange::Grant(SlotSet::range(0..=9)), 0);
/// ledger.apply(&SlotChange::Begin { id: 5, slots: SlotSet::range(0..=3), mover: 1 }, 0);
/// ledger.apply(&SlotChange::Seal { id: 5 }, 0);
/// assert_eq!(ledger.apply(&SlotChange::Abort { id: 5 }, 0), Answer::Sealed);
/// assert_eq!(ledger.open().to_string(), "4-9");
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Ledger {
    open: SlotSet,
    /// All slots that were ever granted. A late grant must not reopen a slot that has left.
    granted: SlotSet,
    outgoing: Option<Outgoing>,
    /// By the id of the source's group.
    incoming: BTreeMap<u64, Incoming>,
    /// The slots whose leftover rows must be deleted, by the database epoch that prefixes the keys
    /// of their heads. A flush starts a new epoch.
    stale: BTreeMap<u32, SlotSet>,
    /// `None` in a sharded database.
    prefixes: Option<Prefixes>,
}

impl Ledger {
    /// Returns the ledger of a new home, which has all slots.
    pub fn of_home() -> Ledger {
        Ledger { open: SlotSet::all(), granted: SlotSet::all(), ..Ledger::for_prefixes() }
    }

    /// Returns the ledger of a new group that will take slots from a home.
    pub fn for_prefixes() -> Ledger {
        Ledger { prefixes: Some(Prefixes::default()), ..Ledger::default() }
    }

    /// Whether the group is the home of a database that is not sharded.
    pub fn is_home(&self) -> bool {
        self.prefixes.is_some() && self.open.contains(0)
    }

    /// Returns the rules for prefixes, with the progress of their relocations.
    pub fn held_rules(&self) -> &[HeldRule] {
        self.prefixes.as_ref().map_or(&[], |prefixes| &prefixes.list)
    }

    /// Returns the rules, with the version of the last ones of the map that the home has followed.
    pub fn rules(&self) -> Rules {
        let list = self.held_rules().iter().map(|held| held.rule.clone()).collect();
        Rules { list, version: self.prefixes.as_ref().map_or(0, |prefixes| prefixes.version) }
    }

    /// Returns the rules whose blocks have some of `slots`.
    pub fn rules_of(&self, slots: &SlotSet) -> Vec<Rule> {
        let mut rules = self.rules().list;
        rules.retain(|rule| !rule.slots().is_disjoint(slots));
        rules
    }

    /// Returns the rule whose relocation continues next.
    pub(crate) fn relocating_mut(&mut self) -> Option<&mut HeldRule> {
        self.prefixes.as_mut()?.list.iter_mut().find(|held| held.is_relocating())
    }

    /// Applies [`SlotChange::Follow`]. `has_keys` says whether any of some slots has keys, and
    /// `is_swapped` whether the ruled database is not number 0.
    pub fn follow(
        &mut self,
        wanted: &Rules,
        has_keys: impl Fn(&SlotSet) -> bool,
        is_swapped: bool,
    ) {
        let leaving = self.outgoing.as_ref().map(|outgoing| outgoing.slots.clone());
        let settled = self.open.difference(&leaving.unwrap_or_default());
        let blocks = self.held_rules().iter().map(|held| held.rule.slots()).filter(has_keys);
        let occupied = blocks.fold(SlotSet::default(), |all, block| all.union(&block));

        if let Some(prefixes) = &mut self.prefixes
            && self.open.contains(0)
        {
            prefixes.follow(wanted, &Facts { settled, occupied, is_swapped });
        }
    }

    /// Returns the slots for which the group executes commands.
    pub fn open(&self) -> &SlotSet {
        &self.open
    }

    /// Returns the slots that were ever granted.
    pub fn granted(&self) -> &SlotSet {
        &self.granted
    }

    /// Returns the newest move out of the group.
    pub fn outgoing(&self) -> Option<&Outgoing> {
        self.outgoing.as_ref()
    }

    /// Returns the newest move from each source, by the id of its group.
    pub fn incoming(&self) -> &BTreeMap<u64, Incoming> {
        &self.incoming
    }

    /// Returns an epoch and slots whose rows must be deleted, if there are any.
    pub fn first_stale(&self) -> Option<(u32, &SlotSet)> {
        self.stale.first_key_value().map(|(epoch, slots)| (*epoch, slots))
    }

    /// Returns the number of slots whose rows must be deleted.
    pub fn stale_count(&self) -> u64 {
        self.stale.values().map(|slots| slots.iter().count() as u64).sum()
    }

    /// Whether the heads of `slot` in `epoch` are leftovers of a move.
    pub(crate) fn is_stale(&self, epoch: u32, slot: u16) -> bool {
        self.stale.get(&epoch).is_some_and(|slots| slots.contains(slot))
    }

    /// Records that all rows of stale slots have been deleted.
    pub fn cleared(&mut self, epoch: u32, slots: &SlotSet) {
        self.stale.entry(epoch).and_modify(|stale| *stale = stale.difference(slots));
        self.stale.retain(|_, stale| !stale.is_empty());
    }

    pub(crate) fn ownership(&self, group: GroupId) -> Ownership {
        let sealed = self.outgoing.as_ref().filter(|outgoing| outgoing.stage == Stage::Sealed);
        let sealed = sealed.map(|outgoing| outgoing.slots.clone()).unwrap_or_default();
        let rules = self.prefixes.as_ref().map(|prefixes| {
            // A lookup does not depend on these, so changing them must not disturb readers.
            let plain = |rule: &Rule| Rule { version: 0, copies_large: false, ..rule.clone() };
            prefixes.list.iter().map(|held| (plain(&held.rule), held.placement)).collect()
        });
        Ownership { group, open: self.open.clone(), sealed, rules }
    }

    /// Whether `piece` belongs to the newest move of its source and was applied.
    pub fn has_applied(&self, piece: PieceId) -> bool {
        let incoming = self.incoming.get(&piece.source);
        incoming.is_some_and(|incoming| incoming.id == piece.id && incoming.pieces > piece.number)
    }

    /// Applies a slot change while the database has the epoch `epoch`. The caller writes the rows
    /// of a piece if this makes [`has_applied`](Self::has_applied) true, and carries out the slot
    /// changes that depend on rows.
    pub fn apply(&mut self, change: &SlotChange, epoch: u32) -> Answer {
        let answer = self.change_slots(change, epoch);

        let is_home = self.is_home();
        if let Some(prefixes) = &mut self.prefixes
            && !is_home
        {
            let leaving = self.outgoing.as_ref().map(|outgoing| outgoing.slots.clone());
            if let (SlotChange::Open { rules, .. }, Answer::Opened) = (change, answer) {
                prefixes.receive(rules);
            }
            prefixes.forget_unused(&self.open.union(&leaving.unwrap_or_default()));
        }
        answer
    }

    fn change_slots(&mut self, change: &SlotChange, epoch: u32) -> Answer {
        match change {
            SlotChange::Grant(slots) => {
                self.open = self.open.union(&slots.difference(&self.granted));
                self.granted = self.granted.union(slots);
                Answer::Done
            }
            SlotChange::Clear
            | SlotChange::Follow(_)
            | SlotChange::Relocate
            | SlotChange::Libraries => Answer::Done,
            SlotChange::Begin { id, slots, mover } => self.begin(*id, slots, *mover),
            SlotChange::Seal { id } => self.advance(*id, Stage::Copying, Stage::Sealed, epoch),
            SlotChange::Abort { id } => {
                // The record makes a late `Begin` harmless.
                self.begin(*id, &SlotSet::default(), 0);
                self.advance(*id, Stage::Copying, Stage::Cancelled, epoch)
            }
            SlotChange::Finish { id, has_moved } => {
                let end = if *has_moved { Stage::Moved } else { Stage::Cancelled };
                self.advance(*id, Stage::Sealed, end, epoch)
            }
            SlotChange::Import { piece, slots } => self.import(*piece, slots, epoch),
            SlotChange::Open { piece, .. } => self.open_imported(*piece),
            SlotChange::Refuse { source, id } => self.refuse(*source, *id, epoch),
            SlotChange::Restart(slots) => self.restart(slots, epoch),
        }
    }

    fn restart(&mut self, slots: &SlotSet, epoch: u32) -> Answer {
        self.flushed(epoch);
        let sealed = self.outgoing.take().map(|outgoing| outgoing.slots).unwrap_or_default();
        let held = self.open.union(&sealed);
        self.add_stale(epoch, &held.difference(slots));
        self.open = held.intersection(slots);
        self.granted = self.open.clone();
        self.incoming.clear();
        if let Some(prefixes) = &mut self.prefixes {
            prefixes.restart();
        }
        Answer::Done
    }

    /// Cancels all moves, because the database was flushed and has left the epoch `epoch`.
    pub(crate) fn flushed(&mut self, epoch: u32) {
        if let Some(id) = self.outgoing.as_ref().map(|outgoing| outgoing.id) {
            self.advance(id, Stage::Copying, Stage::Cancelled, epoch);
        }
        for source in self.incoming.keys().copied().collect::<Vec<_>>() {
            self.stop_import(source, epoch);
        }
    }

    fn begin(&mut self, id: u64, slots: &SlotSet, mover: u64) -> Answer {
        match &self.outgoing {
            Some(outgoing) if outgoing.id == id && outgoing.mover != mover => Answer::Taken,
            Some(outgoing) if outgoing.id >= id => self.source_answer(id),
            Some(outgoing) if outgoing.stage == Stage::Sealed => Answer::Busy,
            _ if !slots.is_subset(&self.open) || !self.may_leave(slots) => Answer::Busy,
            _ => {
                let slots = slots.clone();
                self.outgoing = Some(Outgoing { id, slots, mover, stage: Stage::Copying });
                Answer::Done
            }
        }
    }

    /// Whether the rules allow `slots` to leave. A home keeps all but the blocks that are apart.
    fn may_leave(&self, slots: &SlotSet) -> bool {
        !self.is_home()
            || slots.is_subset(&self.rules().slots_in(RuleStage::Apart))
            || canary!("redis/home-trusts-planner") && !slots.contains(0)
    }

    /// Takes the outgoing move `id` to the stage `to` if it is in the stage `from`.
    fn advance(&mut self, id: u64, from: Stage, to: Stage, epoch: u32) -> Answer {
        let current = self.outgoing.as_mut();
        if let Some(outgoing) = current.filter(|move_| move_.id == id && move_.stage == from) {
            outgoing.stage = to;
            if to == Stage::Sealed {
                self.open = self.open.difference(&outgoing.slots);
            } else {
                let slots = std::mem::take(&mut outgoing.slots);
                match to {
                    Stage::Moved => self.add_stale(epoch, &slots),
                    _ => self.open = self.open.union(&slots),
                }
            }
        }
        self.source_answer(id)
    }

    fn source_answer(&self, id: u64) -> Answer {
        match &self.outgoing {
            Some(outgoing) if outgoing.id > id => Answer::Obsolete,
            Some(outgoing) if outgoing.id == id => match outgoing.stage {
                Stage::Copying => Answer::Done,
                Stage::Sealed => Answer::Sealed,
                Stage::Moved => Answer::Moved,
                Stage::Cancelled => Answer::Cancelled,
            },
            _ => Answer::Busy,
        }
    }

    fn import(&mut self, piece: PieceId, slots: &SlotSet, epoch: u32) -> Answer {
        let PieceId { source, id, number } = piece;
        if number == 0 && self.incoming.get(&source).is_none_or(|incoming| incoming.id < id) {
            self.stop_import(source, epoch);
            // Another import of these slots belongs to an abandoned move and will be refused.
            let incoming = self.incoming.values().map(|incoming| &incoming.slots);
            let outgoing = self.outgoing.iter().map(|outgoing| &outgoing.slots);
            let mut present = self.stale.values().chain(incoming).chain(outgoing);
            if !slots.is_disjoint(&self.open) || present.any(|other| !other.is_disjoint(slots)) {
                return Answer::Busy;
            }
            let slots = slots.clone();
            self.incoming.insert(source, Incoming { id, slots, pieces: 0, stage: Stage::Copying });
        }
        self.count_piece(piece);
        self.target_answer(piece)
    }

    fn open_imported(&mut self, piece: PieceId) -> Answer {
        if let Some(incoming) = self.count_piece(piece) {
            incoming.stage = Stage::Moved;
            let slots = std::mem::take(&mut incoming.slots);
            self.open = self.open.union(&slots);
        }
        self.target_answer(piece)
    }

    /// Counts a piece and returns its move, if it is the next one.
    fn count_piece(&mut self, piece: PieceId) -> Option<&mut Incoming> {
        let incoming = self.incoming.get_mut(&piece.source).filter(|incoming| {
            (incoming.id, incoming.pieces, incoming.stage)
                == (piece.id, piece.number, Stage::Copying)
        })?;
        incoming.pieces += 1;
        Some(incoming)
    }

    fn refuse(&mut self, source: u64, id: u64, epoch: u32) -> Answer {
        let newest = self.incoming.get(&source).map(|incoming| incoming.id);
        if newest <= Some(id) {
            self.stop_import(source, epoch);
        }
        if newest < Some(id) {
            // The record makes late pieces harmless.
            let slots = SlotSet::default();
            let stage = Stage::Cancelled;
            self.incoming.insert(source, Incoming { id, slots, pieces: 0, stage });
        }
        self.target_answer(PieceId { source, id, number: 0 })
    }

    /// Refuses the import from `source`, if one is in progress.
    fn stop_import(&mut self, source: u64, epoch: u32) {
        let incoming = self.incoming.get_mut(&source);
        if let Some(incoming) = incoming.filter(|incoming| incoming.stage == Stage::Copying) {
            incoming.stage = Stage::Cancelled;
            let slots = std::mem::take(&mut incoming.slots);
            self.add_stale(epoch, &slots);
        }
    }

    fn target_answer(&self, piece: PieceId) -> Answer {
        match self.incoming.get(&piece.source) {
            Some(incoming) if incoming.id > piece.id => Answer::Obsolete,
            Some(incoming) if incoming.id == piece.id => match incoming.stage {
                Stage::Moved => Answer::Opened,
                Stage::Cancelled => Answer::Refused,
                _ if incoming.pieces > piece.number => Answer::Done,
                _ => Answer::Busy,
            },
            _ => Answer::Busy,
        }
    }

    fn add_stale(&mut self, epoch: u32, slots: &SlotSet) {
        if !slots.is_empty() {
            let stale = self.stale.entry(epoch).or_default();
            *stale = stale.union(slots);
        }
    }
}
