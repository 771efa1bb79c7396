//! [`Division`]: how the destination assigns keys to hash slots.
//!
//! A transaction may only use keys of one slot, so the import needs each key's slot to group its
//! writes. A Redis Cluster or a sharded database hashes every key. Any other Strandline database
//! keeps its keys in slot 0, except for those with a *spread prefix*, which are hashed into a block
//! of slots of their own.

use strandline_redis::encoding::slot::slot_of;
use strandline_redis::slots::slot_by_rule;
use strandline_replication::cluster::{RULES_MAX, Rule};

use super::router::field_of;

/// The numbers that are tried for a name. They miss one of 1,024 slots only if they do not count.
const NUMBERS_MAX: u32 = 1 << 16;

/// The way in which a server gives slots to its keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Division {
    /// Each key has the slot of its hash, as in a Redis Cluster.
    Cluster,
    /// These prefixes of database 0 have slots of their own. All other keys are in slot 0.
    Prefixes(Vec<Rule>),
}

impl Division {
    /// Returns the division that the text of `INFO` describes.
    pub(super) fn of(info: &str) -> Division {
        if field_of(info, "cluster_enabled") == Some("1") {
            return Division::Cluster;
        }

        let rule = |block| {
            let fields = field_of(info, &format!("spread_block{block}"))?;
            let (prefix, until) = fields.strip_prefix("prefix_hex=")?.split_once(",until_hex=")?;
            Some(Rule::new(&hex::decode(prefix).ok()?, &hex::decode(until).ok()?, block))
        };
        Division::Prefixes((1..=RULES_MAX).filter_map(rule).collect())
    }

    pub(super) fn is_sharded(&self) -> bool {
        *self == Division::Cluster
    }

    pub(super) fn is_spread(&self) -> bool {
        matches!(self, Division::Prefixes(rules) if !rules.is_empty())
    }

    pub(super) fn is_divided(&self) -> bool {
        self.is_sharded() || self.is_spread()
    }

    pub(super) fn slot_of(&self, database: u64, key: &[u8]) -> u16 {
        match self.rule_of(database, key) {
            Some(rule) => slot_by_rule(rule, key),
            None if self.is_sharded() => slot_of(key),
            None => 0,
        }
    }

    /// Returns whether `keys` are in several slots.
    pub(super) fn separates(&self, database: u64, keys: &[&[u8]]) -> bool {
        keys.windows(2).any(|two| self.slot_of(database, two[0]) != self.slot_of(database, two[1]))
    }

    fn rule_of(&self, database: u64, key: &[u8]) -> Option<&Rule> {
        let Division::Prefixes(rules) = self else { return None };
        rules.iter().find(|rule| database == 0 && key.starts_with(&rule.prefix))
    }

    /// Returns a name with this `end` that has the slot of `key`, if the server is not sharded. It
    /// begins with `start`, a prefix of the key, or else with the prefix of the key's rule.
    pub(super) fn name_beside(
        &self,
        (database, key): (u64, &[u8]),
        start: &[u8],
        end: &str,
    ) -> Vec<u8> {
        // The number comes before `end`, which may contain the text that ends the hashed field.
        let numbered = |start: &[u8], number: u32| {
            let number = if number == 0 { String::new() } else { format!("{:x}", number - 1) };
            [start, number.as_bytes(), end.as_bytes()].concat()
        };
        let prefix = self.rule_of(database, key).map(|rule| &rule.prefix[..]);
        let slot = self.slot_of(database, key);

        let starts = [start].into_iter().chain(prefix);
        starts
            .flat_map(|start| (0..NUMBERS_MAX).map(move |number| numbered(start, number)))
            .find(|name| self.slot_of(database, name) == slot)
            .expect("the numbers reach every slot of a block, and not all of them start a prefix")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_temporary_name_has_the_slot_of_its_key() {
        let division = Division::of(
            "cluster_enabled:0\r\nspread_block1:prefix_hex=733a,until_hex=\r\n\
             spread_block12:prefix_hex=713a,until_hex=3a\r\n",
        );
        assert_eq!([0, 1].map(|number| division.slot_of(number, b"q:a") / 1024), [12, 0]);

        for (key, start) in [
            ("s:1", "s:1"),
            ("s:{a}1", "s:{a}1"),
            ("s:long{a}", "s:long"),
            ("q:mail", "q:mail"),
            ("q:mail:7", "q:mail:7"),
            ("q:mail:7", "q:ma"),
            ("s", "s"),
        ] {
            let name = division.name_beside((0, key.as_bytes()), start.as_bytes(), ":end");
            assert!(name.starts_with(start.as_bytes()) && name.ends_with(b":end"), "{key}");
            assert!(!division.separates(0, &[&name, key.as_bytes()]), "{key}");
        }
    }
}
