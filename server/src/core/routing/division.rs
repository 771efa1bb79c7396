//! [`Division`]: how the keys of a database map to slots, according to one version of the cluster
//! map.
//!
//! Either all keys are in one group, or the database is sharded and hashes every key, or only the
//! keys with spread prefixes are hashed and all others count as slot 0.

use std::sync::Arc;

use strandline_redis::commands::{Command, Trait};
use strandline_redis::encoding::slot::slot_of;
use strandline_redis::resp::Args;
use strandline_redis::slots::{may_match, slot_by_rule, spread_error};
use strandline_replication::cluster::{BLOCK_LEN, Database, Rule, RuleStage, Rules};

use super::CROSS_SLOT;

/// The way in which one version of the map divides the keys of a database.
#[derive(Clone, Debug, Default)]
pub enum Division {
    /// All keys are in one group, and always have been.
    #[default]
    None,
    /// The database is sharded, so every key is hashed.
    Cluster,
    /// Prefixes are spread, or have been. All other keys count as slot 0.
    Prefixes(Arc<Prefixes>),
}

/// The rules of a [`Division`].
#[derive(Debug)]
pub struct Prefixes {
    apart: Vec<Rule>,
    version: u64,
    /// The division after the present trials, if there are any.
    tried: Option<Division>,
}

/// The slots that a request uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Slots {
    /// That of its first key.
    pub first: Option<u16>,
    /// Whether it uses another one too.
    pub are_several: bool,
    /// One bit for each block. Bit 0 stands for the home.
    pub blocks: u16,
}

impl Slots {
    /// Returns the slots of both requests together.
    #[must_use]
    pub fn and(self, other: Slots) -> Slots {
        let differ = self.first.zip(other.first).is_some_and(|(one, other)| one != other);
        Slots {
            first: self.first.or(other.first),
            are_several: self.are_several || other.are_several || differ,
            blocks: self.blocks | other.blocks,
        }
    }

    /// Returns the set of one slot.
    pub fn of(slot: u16) -> Slots {
        Slots { first: Some(slot), are_several: false, blocks: 1 << (slot / BLOCK_LEN) }
    }

    /// Returns whether the request has a key of `rule`.
    pub fn include(&self, rule: &Rule) -> bool {
        self.blocks & (1 << rule.block) != 0
    }
}

impl Division {
    pub(super) fn of(database: &Database) -> Division {
        let rules = &database.rules;
        if database.is_sharded {
            return Division::Cluster;
        }
        if *rules == Rules::default() {
            return Division::None;
        }

        let with = |is_apart: fn(RuleStage) -> bool, tried| {
            let apart = rules.list.iter().filter(|rule| is_apart(rule.stage)).cloned().collect();
            Division::Prefixes(Arc::new(Prefixes { apart, version: rules.version, tried }))
        };
        let has_trial = rules.list.iter().any(|rule| rule.stage.is_on_trial());
        let tried = has_trial.then(|| with(|stage| stage != RuleStage::Together, None));
        with(RuleStage::is_apart, tried)
    }

    /// Returns the rules whose keys are apart.
    pub fn apart(&self) -> &[Rule] {
        match self {
            Division::Prefixes(prefixes) => &prefixes.apart,
            Division::None | Division::Cluster => &[],
        }
    }

    /// Whether the database is sharded.
    pub fn is_sharded(&self) -> bool {
        matches!(self, Division::Cluster)
    }

    /// Whether the keys of a prefix are apart.
    pub fn is_spread(&self) -> bool {
        !self.apart().is_empty()
    }

    /// Whether the keys can be in several groups.
    pub fn is_divided(&self) -> bool {
        self.is_sharded() || self.is_spread()
    }

    /// Whether the keys of a prefix are apart, or may soon be.
    pub fn is_spreading(&self) -> bool {
        self.is_spread() || self.tried().is_some()
    }

    /// Returns the division that will hold if the present trials succeed.
    pub fn tried(&self) -> Option<&Division> {
        match self {
            Division::Prefixes(prefixes) => prefixes.tried.as_ref(),
            Division::None | Division::Cluster => None,
        }
    }

    /// Returns a number that changes whenever a key may get another slot.
    pub fn version(&self) -> u64 {
        match self {
            Division::Prefixes(prefixes) if self.is_spread() => prefixes.version + 1,
            _ => 0,
        }
    }

    /// Returns the slot of a key in the database with this `number`.
    pub fn slot_of(&self, number: usize, key: &[u8]) -> u16 {
        if self.is_sharded() {
            return slot_of(key);
        }
        let rule = self.apart().iter().find(|rule| number == 0 && key.starts_with(&rule.prefix));
        rule.map_or(0, |rule| slot_by_rule(rule, key))
    }

    /// Returns the slots of the keys that a command declares.
    pub fn slots_of(&self, number: usize, command: &Command, args: Args<'_>) -> Slots {
        if !self.is_divided() {
            return Slots::default();
        }

        // Unless the database is sharded, all channels are at home.
        let channel = (self.is_sharded() && command.has(Trait::ShardChannels)).then_some(1);
        let keys = command.key_positions(args).chain(channel).map(|at| args.at(at));
        keys.map(|key| Slots::of(self.slot_of(number, key))).fold(Slots::default(), Slots::and)
    }

    /// Whether keys that match the glob `pattern` can be in other groups than the home.
    pub fn divides(&self, number: usize, pattern: Option<&[u8]>) -> bool {
        self.is_sharded() || number == 0 && self.apart().iter().any(|rule| may_match(rule, pattern))
    }

    /// Whether the operator has allowed `MSET` and transactions on these slots to be split.
    pub fn splits(&self, slots: Slots) -> bool {
        self.is_spread() && self.apart().iter().all(|rule| rule.splits || !slots.include(rule))
    }

    /// Returns the reply to a request that cannot combine these slots.
    pub fn refusal(&self, slots: Slots) -> String {
        let rules = self.apart().iter().filter(|rule| slots.include(rule));
        rules.min_by_key(|rule| rule.splits).map_or(CROSS_SLOT.into(), spread_error)
    }
}
