//! The rules that spread the keys with a prefix over several groups.
//!
//! All keys of an unsharded database start in slot 0, which never leaves the *home* group. A rule
//! gives the keys with one prefix a *block* of 1,024 slots of their own. Those slots can then move
//! to other groups, as in a sharded database. To *gather* a prefix is to move them back.
//!
//! The map holds the stage that the operator wants for each rule, and the home's log decides when
//! the rule reaches it. [`RuleStage`] explains the stages.
//!
//! ```text
//!  Trial ---> Relocating ---> Apart <---> Returning
//!   ^ |           |                           |
//!   | v           v                           |
//!  Together <-----+---------------------------+      a rule without keys is then removed
//! ```

use serde::{Deserialize, Serialize};

use super::Database;
use super::slots::{SLOT_COUNT, SlotSet};
use crate::ids::GroupId;

/// The number of slots in the block of a rule.
pub const BLOCK_LEN: u16 = 1024;

/// The most rules of a database, which is 15. Block 0 is not available, because it contains slot 0.
pub const RULES_MAX: u16 = SLOT_COUNT / BLOCK_LEN - 1;

/// How far the keys of a rule have been spread.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RuleStage {
    /// The keys have not moved yet. The nodes count the requests that would be refused in the stage
    /// `Apart`, because they combine keys of several slots.
    Trial,
    /// The trial goes on, while the home moves the keys into the block.
    Relocating,
    /// A request may use only one slot of the block, and the slots are spread over the groups.
    Apart,
    /// The slots are moving back to the home.
    Returning,
    /// The keys are at home, and a request may combine them with any others.
    Together,
}

impl RuleStage {
    /// Whether the slots of the block can be in other groups than the home.
    pub fn is_apart(self) -> bool {
        matches!(self, Self::Apart | Self::Returning)
    }

    /// Whether the nodes count the requests that would be refused.
    pub fn is_on_trial(self) -> bool {
        matches!(self, Self::Trial | Self::Relocating)
    }
}

/// The way in which the keys with one prefix get their slots.
///
/// ```
/// use strandline_replication::cluster::Rule;
///
/// let rule = Rule::new(b"sess:", b"", 2);
/// assert_eq!(rule.slots().to_string(), "2048-3071");
/// assert!(rule.overlaps(b"sess:eu:") && !rule.overlaps(b"queue:"));
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Rule {
    /// The start of its keys. It may be empty.
    pub prefix: Vec<u8>,
    /// If this is not empty, only the part of a key between the prefix and this delimiter is
    /// hashed. With the prefix `q:` and the delimiter `:`, the keys `q:mail:wait` and `q:mail:done`
    /// share a slot.
    pub until: Vec<u8>,
    /// The number of its block, from 1 to [`RULES_MAX`].
    pub block: u16,
    /// Its stage.
    pub stage: RuleStage,
    /// Whether `MSET` and plain transactions may be split, so that they are not atomic.
    pub splits: bool,
    /// Whether the home may pause to copy a large collection into the block.
    pub copies_large: bool,
    /// The version of the map in which an operator last changed the rule.
    pub version: u64,
}

impl Rule {
    /// Creates a rule that is on trial.
    pub fn new(prefix: &[u8], until: &[u8], block: u16) -> Rule {
        Rule {
            prefix: prefix.to_vec(),
            until: until.to_vec(),
            block,
            stage: RuleStage::Trial,
            splits: false,
            copies_large: false,
            version: 0,
        }
    }

    /// Returns the slots of its block.
    pub fn slots(&self) -> SlotSet {
        SlotSet::range(self.block * BLOCK_LEN..=self.block * BLOCK_LEN + (BLOCK_LEN - 1))
    }

    /// Whether a key can start with both `prefix` and the rule's own.
    pub fn overlaps(&self, prefix: &[u8]) -> bool {
        self.prefix.starts_with(prefix) || prefix.starts_with(&self.prefix)
    }

    /// Whether both rules give every key the same slot.
    pub fn places_like(&self, other: &Rule) -> bool {
        self.prefix == other.prefix && self.until == other.until && self.block == other.block
    }

    /// Whether the two rules conflict, so that one database cannot have both.
    pub fn excludes(&self, other: &Rule) -> bool {
        self.block == other.block || self.overlaps(&other.prefix)
    }
}

/// The rules of one database.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Rules {
    /// No rule [excludes](Rule::excludes) another.
    pub list: Vec<Rule>,
    /// The version of the map that last changed the list.
    pub version: u64,
}

impl Rules {
    /// Returns the rule with exactly this prefix.
    pub fn named(&self, prefix: &[u8]) -> Option<&Rule> {
        self.list.iter().find(|rule| rule.prefix == prefix)
    }

    /// Returns the slots of the rules in `stage`.
    pub fn slots_in(&self, stage: RuleStage) -> SlotSet {
        let rules = self.list.iter().filter(|rule| rule.stage == stage);
        rules.fold(SlotSet::default(), |slots, rule| slots.union(&rule.slots()))
    }

    /// Whether any rule [is apart](RuleStage::is_apart).
    pub fn is_any_apart(&self) -> bool {
        self.list.iter().any(|rule| rule.stage.is_apart())
    }

    pub(super) fn is_well_formed(&self) -> bool {
        self.list.iter().all(|rule| (1..=RULES_MAX).contains(&rule.block))
    }
}

impl Database {
    /// Returns the group that has slot 0, unless the database is sharded.
    pub fn home(&self) -> Option<GroupId> {
        self.slots.owner(0).filter(|_| !self.is_sharded)
    }

    /// Whether the database is not sharded, but can have keys in other groups than its home.
    pub fn is_spread(&self) -> bool {
        self.rules.is_any_apart()
    }

    /// Whether the database is sharded or [spread](Self::is_spread).
    pub fn is_divided(&self) -> bool {
        self.is_sharded || self.is_spread()
    }

    /// Returns the list of rules that the map should have, given the rules `held` in the home's
    /// log. Returns `None` if the list needs no change, or if the home has not seen its latest
    /// version.
    ///
    /// This is how the map learns that a block has returned, that a rule has been removed, and
    /// which rules a home has that was restored from a backup.
    pub fn rules_after(&self, held: &Rules) -> Option<Vec<Rule>> {
        let home = self.home().filter(|_| held.version >= self.rules.version)?;
        let is_at_home = |rule: &Rule| {
            rule.slots().is_subset(&self.slots.slots_of(home))
                && self.moves.iter().all(|one| one.slots.is_disjoint(&rule.slots()))
        };

        let mut list = Vec::new();
        for rule in &self.rules.list {
            let stage = held.list.iter().find(|own| own.places_like(rule)).map(|own| own.stage);

            // The gather is complete if the home no longer keeps the keys apart, and has all their
            // slots.
            let has_joined = !stage.is_some_and(RuleStage::is_apart) && is_at_home(rule);
            let is_displaced = stage.is_none() && held.list.iter().any(|own| own.excludes(rule));
            match rule.stage {
                // The home has a conflicting rule instead of this one. That rule is added below.
                _ if is_displaced && is_at_home(rule) => {}
                // The home has removed the rule.
                RuleStage::Together if stage.is_none() => {}
                RuleStage::Returning if has_joined => {
                    list.push(Rule { stage: RuleStage::Together, ..rule.clone() });
                }
                _ => list.push(rule.clone()),
            }
        }

        for own in &held.list {
            if !list.iter().any(|rule| rule.excludes(own)) {
                list.push(own.clone());
            }
        }
        (list != self.rules.list).then_some(list)
    }
}
