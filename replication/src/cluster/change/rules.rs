//! Adds the rules that spread prefixes, and takes them through their stages.
//!
//! An unsharded database keeps all its keys in one group, its *home*. A *rule* gives the keys with
//! one prefix a block of hash slots, which can then move to other groups. An operator spreads a
//! prefix with the steps `Try`, `Relocate` and `Release`, and brings it back with `Gather`. During
//! the first stage, the *trial*, the nodes only count the requests that spreading would break.
//! `cluster/map/rules.rs` has a diagram of the stages.
//!
//! Only the cluster map is edited here. The home follows the map through its own log, and its
//! leader reports the result with `MapChange::FollowHome`.

use super::databases::database_mut;
use super::{MapError, invalid, nodes};
use crate::cluster::{
    ClusterMap, DEFAULT_DATABASE, Database, MoveIntent, RULES_MAX, Rule, RuleStage, Rules,
};
use crate::ids::NodeId;

/// The longest prefix, and the longest text that ends a field, in bytes.
const PREFIX_LEN_MAX: usize = 256;

/// An operator's request about the keys with one prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RuleChange {
    /// The name of the database.
    pub database: String,
    /// The prefix.
    pub prefix: Vec<u8>,
    /// The newest version of the map at the time of the request. The request has no effect on a
    /// rule that has been changed since, so a late one cannot undo a later one.
    pub seen: u64,
    /// The step to take.
    pub step: RuleStep,
}

/// The steps of spreading and gathering a prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RuleStep {
    /// Starts a trial, or starts it again. If the slots are on their way back to the home, this
    /// cancels their return instead.
    Try {
        /// See [`Rule::until`].
        until: Vec<u8>,
        /// See [`Rule::splits`].
        splits: bool,
    },
    /// Lets the home group move the keys from slot 0 into the rule's block of slots.
    Relocate {
        /// See [`Rule::copies_large`].
        copies_large: bool,
    },
    /// Lets the slots leave the home.
    Release {
        /// The number of replicas that each group of the default database has from now on.
        copies: u8,
    },
    /// Ends a trial, or brings the slots back.
    Gather,
}

pub(super) fn edit(map: &mut ClusterMap, change: &RuleChange) -> Result<(), MapError> {
    let RuleChange { database: name, prefix, seen, step } = change;
    let version = map.version;
    let home = database_mut(map, name)?.home();
    let Some(home) = home else {
        return invalid(format!("database {name} is sharded, so all its keys are spread already"));
    };
    let min_in_sync = map.plan_mut(home)?.min_in_sync;

    let database = database_mut(map, name)?;
    let mut rule = match (database.rules.named(prefix), step) {
        (Some(rule), _) if rule.version > *seen => return Ok(()),
        (Some(rule), _) => rule.clone(),
        (None, RuleStep::Try { until, .. }) => new_rule(&database.rules, prefix, until)?,
        (None, _) => return invalid(format!("prefix {} is not being spread", quoted(prefix))),
    };

    rule.stage = next_stage(&rule, step)?;
    match step {
        // `splits` lets a request such as `MSET` run in several slots, without atomicity. Once the
        // keys are apart, clients may depend on that, so repeating the command does not turn it
        // off.
        RuleStep::Try { splits, .. } => {
            rule.splits = *splits || rule.splits && rule.stage.is_apart();
            rule.version = version;
        }
        RuleStep::Relocate { copies_large } => rule.copies_large = *copies_large,
        RuleStep::Release { copies } if name == DEFAULT_DATABASE && !database.is_spread() => {
            database.copies = min_in_sync.max(*copies);
        }
        RuleStep::Release { .. } => {}
        RuleStep::Gather => {
            cancel_departures(database, &rule);
            rule.version = version;
        }
    }
    database.is_balanced |= rule.stage == RuleStage::Apart;

    let list = &mut database.rules.list;
    match list.iter_mut().find(|known| known.block == rule.block) {
        Some(known) if *known == rule => return Ok(()),
        Some(known) => *known = rule,
        None => list.push(rule),
    }
    database.rules.version = version;
    Ok(())
}

fn new_rule(rules: &Rules, prefix: &[u8], until: &[u8]) -> Result<Rule, MapError> {
    if prefix.len().max(until.len()) > PREFIX_LEN_MAX {
        return invalid(format!("a prefix and its --until have at most {PREFIX_LEN_MAX} bytes"));
    }
    if let Some(other) = rules.list.iter().find(|other| other.overlaps(prefix)) {
        return invalid(format!(
            "prefix {} overlaps {}, which keeps its slots until it is gathered and has no keys",
            quoted(prefix),
            quoted(&other.prefix)
        ));
    }

    let is_free = |block: &u16| rules.list.iter().all(|other| other.block != *block);
    match (1..=RULES_MAX).find(is_free) {
        Some(block) => Ok(Rule::new(prefix, until, block)),
        None => invalid(format!("a database is limited to {RULES_MAX} prefixes with own slots")),
    }
}

fn next_stage(rule: &Rule, step: &RuleStep) -> Result<RuleStage, MapError> {
    use RuleStage::{Apart, Relocating, Returning, Together, Trial};

    let prefix = quoted(&rule.prefix);
    Ok(match (step, rule.stage) {
        (RuleStep::Try { until, .. }, _) if *until != rule.until => {
            let option = match &rule.until[..] {
                [] => "without --until".to_owned(),
                until => format!("with --until {}", quoted(until)),
            };
            return invalid(format!(
                "prefix {prefix} was spread {option}; that can change only when it is gathered and \
                 has no keys"
            ));
        }
        (RuleStep::Try { .. }, Trial | Together) => Trial,
        (RuleStep::Try { .. }, Relocating) | (RuleStep::Relocate { .. }, Trial | Relocating) => {
            Relocating
        }
        (RuleStep::Try { .. }, Apart | Returning)
        | (RuleStep::Relocate { .. }, Apart)
        | (RuleStep::Release { .. }, Relocating | Apart) => Apart,
        (RuleStep::Gather, Apart | Returning) => Returning,
        (RuleStep::Gather, Trial | Relocating | Together) => Together,
        (RuleStep::Release { .. }, Trial) => {
            return invalid(format!("the keys with prefix {prefix} have not been relocated"));
        }
        (RuleStep::Relocate { .. } | RuleStep::Release { .. }, Returning | Together) => {
            return invalid(format!("prefix {prefix} has been gathered meanwhile"));
        }
    })
}

/// Cancels the moves that would take slots of `rule` anywhere but home.
fn cancel_departures(database: &mut Database, rule: &Rule) {
    let home = database.home();
    for order in &mut database.moves {
        if Some(order.to) != home && !order.slots.is_disjoint(&rule.slots()) {
            order.intent = MoveIntent::Cancelled;
        }
    }
}

/// Updates the rules in the map from `held`, the rules in the log of the database's home group.
pub(super) fn follow_home(map: &mut ClusterMap, name: &str, held: &Rules) -> Result<(), MapError> {
    let version = map.version;
    let database = database_mut(map, name)?;
    let Some(list) = database.rules_after(held) else { return Ok(()) };

    let was_spread = database.is_spread();
    database.rules = Rules { list, version };
    database.is_balanced |= database.is_spread() && !was_spread;
    if !was_spread || database.is_spread() {
        return Ok(());
    }

    // The database is one group again, as if it had never been spread.
    let home = database.home();
    assert!(database.slots.groups().into_iter().eq(home), "all slots have returned");
    map.groups.retain(|id, plan| plan.database != name || Some(*id) == home);

    let holders: Vec<NodeId> = map.nodes_for(&map.databases[name]).collect();
    if name == DEFAULT_DATABASE {
        for node in holders {
            nodes::keep_member(map, node)?;
        }
    }
    Ok(())
}

fn quoted(text: &[u8]) -> String {
    format!("'{}'", strandline_disk::text::escaped(text))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::nodes::numbered;
    use crate::cluster::{MapChange, SlotSet};
    use crate::ids::GroupId;

    const TRY: RuleStep = RuleStep::Try { until: Vec::new(), splits: false };
    const RELOCATE: RuleStep = RuleStep::Relocate { copies_large: false };
    const RELEASE: RuleStep = RuleStep::Release { copies: 3 };

    fn change(map: &ClusterMap, prefix: &str, step: RuleStep) -> MapChange {
        let database = DEFAULT_DATABASE.to_owned();
        MapChange::Rule(RuleChange { database, prefix: prefix.into(), seen: map.version, step })
    }

    fn after(mut map: ClusterMap, steps: &[RuleStep]) -> ClusterMap {
        for step in steps {
            let change = change(&map, "s:", step.clone());
            map = map.apply(&change).unwrap().unwrap();
            assert_eq!(map.apply(&change), Ok(None), "{step:?} is idempotent");
        }
        map
    }

    fn rules(map: &ClusterMap) -> &Rules {
        &map.databases[DEFAULT_DATABASE].rules
    }

    /// Reports the rules in the home's log to the map. Returns `None` if that changes nothing.
    fn report(map: &ClusterMap, held: Rules) -> Option<ClusterMap> {
        map.apply(&MapChange::FollowHome { database: DEFAULT_DATABASE.into(), held }).unwrap()
    }

    #[test]
    fn a_late_release_does_not_undo_a_gather() {
        let relocating = after(ClusterMap::founding(&numbered(3)), &[TRY, RELOCATE]);
        let late = change(&relocating, "s:", RELEASE);
        let again = after(relocating, &[RuleStep::Gather, TRY, RELOCATE]);
        assert_eq!(again.apply(&late), Ok(None));
    }

    #[test]
    fn mistakes_are_refused() {
        let map = after(ClusterMap::founding(&numbered(3)), &[TRY]);
        let other_field = RuleStep::Try { until: b":".into(), splits: false };
        for (prefix, step) in
            [("s", TRY), ("s:a", TRY), ("", TRY), ("s:", other_field), ("s:", RELEASE)]
        {
            assert!(map.apply(&change(&map, prefix, step)).is_err(), "{prefix}");
        }

        let sharded = ClusterMap::founding_sharded(&numbered(3), 3);
        assert!(sharded.apply(&change(&sharded, "s:", TRY)).is_err());

        let slots = SlotSet::range(1024..=1030);
        let start = MapChange::StartMove { slots, from: GroupId::FIRST, to: GroupId::FIRST };
        assert!(map.apply(&start).is_err());
    }

    #[test]
    fn only_a_home_that_has_seen_the_gather_ends_it() {
        let apart = after(ClusterMap::founding(&numbered(5)), &[TRY, RELOCATE, RELEASE]);
        assert_eq!(apart.databases[DEFAULT_DATABASE].copies, 3);
        let returning = after(apart.clone(), &[RuleStep::Gather]);

        assert_eq!(report(&returning, Rules { list: Vec::new(), ..rules(&apart).clone() }), None);
        assert_eq!(report(&returning, rules(&returning).clone()), None);

        let removed = Rules { list: Vec::new(), version: returning.version };
        let together = report(&returning, removed).unwrap();
        assert_eq!(rules(&together).list[0].stage, RuleStage::Together);
        assert_eq!(together.databases[DEFAULT_DATABASE].copies, 5);
    }

    #[test]
    fn a_new_cluster_learns_the_rules_of_its_home() {
        let kept = Rule { stage: RuleStage::Together, ..Rule::new(b"s:", b"", 4) };
        let held = Rules { list: vec![kept], version: 0 };
        let map = report(&ClusterMap::founding(&numbered(1)), held.clone()).unwrap();
        assert_eq!(rules(&map).list, held.list);
    }
}
