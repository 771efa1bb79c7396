//! The rules for spread prefixes as a group's log records them, and the changes of their stages.
//!
//! A database that is not sharded keeps its keys in slot 0 of one group, its *home*. A *rule* gives
//! the keys with one prefix a *block* of 1,024 slots, which can then move to other groups.
//! `cluster/map/rules.rs` in the replication crate describes the stages of a rule.
//!
//! The cluster map holds the stage that the operator wants. The home enters it only when that is
//! safe:
//!
//! | step | condition |
//! |---|---|
//! | let the block's slots move to other groups | all keys of the prefix have left slot 0 |
//! | treat the block as part of the home again | the home serves all its slots, and none is being moved |
//! | remove the rule | the block has no keys, because keys never return to slot 0 |
//!
//! A group other than the home has only the rules of the slots that it holds.

use serde::{Deserialize, Serialize};
use strandline_disk::canary;
use strandline_replication::cluster::{BLOCK_LEN, Rule, RuleStage, Rules, SlotSet};

use crate::encoding::slot::{checksum_of, slot_of};

/// Returns the slot in the block of `rule` for a key that starts with its prefix.
///
/// ```
/// use strandline_redis::slots::slot_by_rule;
/// use strandline_replication::cluster::Rule;
///
/// let rule = Rule::new(b"bull:", b":", 1);
/// assert_eq!(slot_by_rule(&rule, b"bull:mail:wait"), slot_by_rule(&rule, b"bull:mail:17"));
/// assert!(rule.slots().contains(slot_by_rule(&rule, b"bull:video:wait")));
/// ```
///
/// # Panics
///
/// If the key is shorter than the prefix.
pub fn slot_by_rule(rule: &Rule, key: &[u8]) -> u16 {
    let hash = if rule.until.is_empty() {
        slot_of(key)
    } else {
        let rest = &key[rule.prefix.len()..];
        let end = rest.windows(rule.until.len()).position(|part| part == rule.until);
        checksum_of(&rest[..end.unwrap_or(rest.len())])
    };
    rule.block * BLOCK_LEN + hash % BLOCK_LEN
}

/// Returns whether a key of `rule` can match the glob `pattern`. `None` matches every key.
pub fn may_match(rule: &Rule, pattern: Option<&[u8]>) -> bool {
    let Some(pattern) = pattern else { return true };
    match pattern.iter().position(|byte| b"*?[\\".contains(byte)) {
        Some(end) => rule.overlaps(&pattern[..end]),
        None => pattern.starts_with(&rule.prefix),
    }
}

/// Returns the reply to a request that would combine the keys of `rule` with those of another slot.
pub fn spread_error(rule: &Rule) -> String {
    format!(
        "CROSSSLOT the keys with the prefix '{}' are spread over several groups, so this request \
         cannot combine them with others; `strandline cluster gather` brings them back",
        rule.prefix.escape_ascii()
    )
}

/// Where the heads of a rule's keys are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Placement {
    /// In slot 0. The rule has only been on trial.
    Home,
    /// In the block, or in slot 0 ahead of the relocation. A new key goes into the block.
    Both,
    /// In the block.
    Block,
}

/// A collection at which a relocation has stopped, because copying it would pause the home.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Obstacle {
    /// Its key.
    pub key: Vec<u8>,
    /// Its number of elements.
    pub len: u64,
}

/// A rule in the log of a group.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct HeldRule {
    /// The rule, with the stage that it has reached in this log.
    pub rule: Rule,
    /// Where its keys are.
    pub placement: Placement,
    /// The hash and the name of the key in slot 0 at which its relocation continues.
    pub position: Vec<u8>,
    /// Why the relocation does not continue.
    pub obstacle: Option<Obstacle>,
}

impl HeldRule {
    /// Whether its relocation has more to do, and can do it.
    pub fn is_relocating(&self) -> bool {
        self.rule.stage == RuleStage::Relocating
            && self.placement == Placement::Both
            && self.obstacle.is_none()
    }

    /// Returns how much of the relocation is done, from 0 to 100.
    #[expect(clippy::big_endian_bytes, reason = "the hash is stored in the order of keys")]
    pub fn percent(&self) -> u8 {
        let hash = self.position.first_chunk().map_or(0, |start| u16::from_be_bytes(*start));
        match self.placement {
            Placement::Block => 100,
            _ => u8::try_from((u32::from(hash) * 100) >> 16).expect("it is below 100"),
        }
    }

    /// Takes the next step towards the `wanted` stage.
    fn follow(&mut self, wanted: &Rule, facts: &Facts) {
        use RuleStage::{Apart, Relocating, Returning, Together, Trial};

        // The operator may have dealt with the obstacle.
        if (self.rule.version, self.rule.copies_large) != (wanted.version, wanted.copies_large) {
            self.obstacle = None;
        }

        let is_relocated = self.placement == Placement::Block && !facts.is_swapped
            || self.placement == Placement::Both && canary!("redis/released-before-relocation");
        let is_back =
            wanted.slots().is_subset(&facts.settled) || canary!("redis/joined-while-away");

        let stage = match (self.rule.stage, wanted.stage) {
            (Apart | Returning, Apart) => Apart,
            (Apart | Returning, _) if !is_back => Returning,
            (_, Apart) if is_relocated => Apart,
            (_, Apart | Relocating) => Relocating,
            (_, Trial) => Trial,
            (_, Returning | Together) => Together,
        };
        if stage == Relocating && self.placement == Placement::Home {
            self.placement = Placement::Both;
        }
        self.rule = Rule { stage, ..wanted.clone() };
    }
}

/// The facts about the home on which a change of stage depends.
#[derive(Debug)]
pub(super) struct Facts {
    /// The slots that are open and are not being moved.
    pub(super) settled: SlotSet,
    /// The slots of the blocks that have keys.
    pub(super) occupied: SlotSet,
    /// Whether `SWAPDB` has taken the keys of the rules out of database 0.
    pub(super) is_swapped: bool,
}

/// The rules of a group of a database that is not sharded.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct Prefixes {
    /// The version of the last rules of the map that the home has followed.
    pub(super) version: u64,
    pub(super) list: Vec<HeldRule>,
}

impl Prefixes {
    /// Moves the home's rules towards those of the map. A rule that the map lacks is left alone,
    /// because the map must learn of it first.
    pub(super) fn follow(&mut self, wanted: &Rules, facts: &Facts) {
        if wanted.version < self.version && !canary!("redis/late-rules-followed") {
            return;
        }
        self.version = wanted.version;

        for rule in &wanted.list {
            let is_free = self.list.iter().all(|held| !held.rule.excludes(rule));
            if is_free && !matches!(rule.stage, RuleStage::Returning | RuleStage::Together) {
                let rule = Rule { stage: RuleStage::Trial, ..rule.clone() };
                let placement = Placement::Home;
                self.list.push(HeldRule { rule, placement, position: Vec::new(), obstacle: None });
            }
            if let Some(held) = self.list.iter_mut().find(|held| held.rule.places_like(rule)) {
                held.follow(rule, facts);
            }
        }

        self.list.retain(|HeldRule { rule, .. }| {
            let is_gathered = rule.stage == RuleStage::Together
                && wanted.list.iter().any(|other| other.places_like(rule));
            let is_empty = rule.slots().is_disjoint(&facts.occupied)
                || canary!("redis/rule-removed-with-keys");
            !(is_gathered && is_empty)
        });
    }

    /// Takes the rules that have come with some slots, in a group other than the home.
    pub(super) fn receive(&mut self, rules: &[Rule]) {
        for rule in rules {
            if self.list.iter().all(|held| held.rule.block != rule.block) {
                let rule = Rule { stage: RuleStage::Apart, ..rule.clone() };
                let placement = Placement::Block;
                self.list.push(HeldRule { rule, placement, position: Vec::new(), obstacle: None });
            }
        }
    }

    /// Forgets the rules of which a group other than the home has no slot. Their blocks may get
    /// other prefixes.
    pub(super) fn forget_unused(&mut self, held: &SlotSet) {
        if !canary!("redis/old-rule-kept") {
            self.list.retain(|one| !one.rule.slots().is_disjoint(held));
        }
    }

    /// Forgets the versions of the map, which belong to another cluster.
    pub(super) fn restart(&mut self) {
        self.version = 0;
        for held in &mut self.list {
            held.rule.version = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_may_match_a_prefix_unless_its_literal_start_differs() {
        let rule = Rule::new(b"sess:", b"", 1);
        for (pattern, expected) in [
            ("*", true),
            ("se?s:1", true),
            ("sess:eu*", true),
            ("sess:1", true),
            ("se", false),
            ("limits/*", false),
        ] {
            assert_eq!(may_match(&rule, Some(pattern.as_bytes())), expected, "{pattern}");
        }
    }

    #[test]
    fn the_slots_of_keys_never_change() {
        let [by_key, by_field] = [&b""[..], b"::"].map(|until| Rule::new(b"p", until, 2));
        assert_eq!(slot_by_rule(&by_key, b"p{foo}x"), 2048 + 12182 % 1024);
        assert_eq!(slot_by_rule(&by_field, b"pfoo::{x}"), 2048 + 12182 % 1024);
        assert_eq!(slot_by_rule(&by_field, b"pfoo"), 2048 + 12182 % 1024);
    }
}
