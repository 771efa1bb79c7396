//! The part of the status that describes the prefixes with rules.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use serde::{Deserialize, Serialize};
use strandline_node::platform::clock::Instant;
use strandline_replication::cluster::{ClusterMap, Database, Rule, RuleStage};

use super::usage::{command_line, for_status};
use super::{NodeReport, ReplicaReport, Snapshot};
use crate::core::Store;
use crate::core::trials::FindingKind;

/// A prefix that is spread, is on trial, or still has keys after it was gathered.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PrefixStatus {
    /// The name of its database.
    pub database: String,
    /// The prefix. Bytes that are not printable ASCII are escaped.
    pub prefix: String,
    /// The text that ends the hashed field, escaped alike. It may be empty.
    pub until: String,
    /// Whether `MSET` and plain transactions may be split.
    pub splits: bool,
    /// The stage that the operator wants.
    pub stage: RuleStage,
    /// Whether every node that is up has reported, and knows that stage.
    pub is_known_everywhere: bool,
    /// The rule in the home's log, if the home's leader has it and has reported.
    pub home: Option<BlockReport>,
    /// The number of requests in the present trial that would have been refused.
    pub conflicts: u64,
    /// The commands and the keys of one of them.
    pub example: Option<String>,
    /// One request in the present trial for each consequence other than a refusal.
    #[serde(default)]
    pub warnings: BTreeMap<FindingKind, String>,
    /// The groups that have its slots, by id.
    pub groups: Vec<PrefixShare>,
    /// How to complete or cancel a spread or a gather that has not ended.
    pub advice: Option<String>,
}

/// The part of a prefix that one group has.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PrefixShare {
    /// The group's id.
    pub group: u64,
    /// The number of slots, out of 1,024.
    pub slots: usize,
    /// The number of keys in them, or 0 without a report from the group's leader.
    pub keys: u64,
    /// Their approximate size before compression.
    pub bytes: u64,
}

/// A rule in the log of one replica.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BlockReport {
    /// The number of its block.
    pub block: u16,
    /// The version of the rule that the replica has followed.
    pub version: u64,
    /// The stage that it has reached.
    pub stage: RuleStage,
    /// How much of the relocation is done, from 0 to 100.
    pub percent: u8,
    /// The escaped key and the length of a large collection at which the relocation has stopped.
    pub obstacle: Option<(String, u64)>,
    /// Whether the operator has agreed to copy large collections, so that an obstacle is final.
    pub copies_large: bool,
    /// Whether `SWAPDB` has taken the keys out of database 0, so that they cannot be released.
    pub is_swapped: bool,
    /// The number of keys in the replica's slots of the block.
    pub keys: u64,
    /// Their approximate size before compression.
    pub bytes: u64,
    /// The number of those slots.
    #[serde(default)]
    pub slots: usize,
    /// How long the rule has made no progress in this replica.
    #[serde(default)]
    pub unchanged_s: u64,
}

impl BlockReport {
    /// Describes the rules of a replica.
    pub(super) fn all_of(store: &Store) -> Vec<BlockReport> {
        let redis = store.redis();
        let ledger = redis.published.ledger();

        let reports = ledger.held_rules().iter().map(|held| {
            let usage = redis.slots.total(&held.rule.slots());
            BlockReport {
                block: held.rule.block,
                version: held.rule.version,
                stage: held.rule.stage,
                percent: held.percent(),
                obstacle: held.obstacle.as_ref().map(|one| (for_status(&one.key), one.len)),
                copies_large: held.rule.copies_large,
                is_swapped: !redis.directory.get(0).is_ruled,
                keys: usage.keys,
                bytes: usage.bytes,
                slots: ledger.open().intersection(&held.rule.slots()).len(),
                unchanged_s: 0,
            }
        });
        reports.collect()
    }

    /// Removes the name of the key at which the relocation has stopped.
    pub(super) fn hide_key(&mut self) {
        if let Some((key, _)) = &mut self.obstacle {
            *key = super::HIDDEN.into();
        }
    }

    /// Fills in `unchanged_s`. `known` keeps a hash of each rule's progress between the calls.
    pub(super) fn note_changes(
        replicas: &mut [ReplicaReport],
        known: &mut BTreeMap<(u64, u16), (u64, Instant)>,
    ) {
        let before = std::mem::take(known);
        for ReplicaReport { group, blocks, .. } in replicas {
            for report in blocks {
                let mut hasher = DefaultHasher::new();
                (report.version, report.stage, report.percent, report.slots).hash(&mut hasher);
                let progress = hasher.finish();

                let last = before.get(&(*group, report.block)).filter(|last| last.0 == progress);
                let since = last.map_or_else(Instant::now, |last| last.1);
                report.unchanged_s = since.elapsed().as_secs();
                known.insert((*group, report.block), (progress, since));
            }
        }
    }
}

impl PrefixStatus {
    /// Describes the rules of `map`. `snapshot` must have its nodes and groups.
    pub(super) fn all_of(
        map: &ClusterMap,
        snapshot: &Snapshot,
        reports: &BTreeMap<u64, NodeReport>,
    ) -> Vec<PrefixStatus> {
        let rules = map.databases.iter().flat_map(|(name, database)| {
            database.rules.list.iter().map(move |rule| (name, database, rule))
        });
        rules
            .map(|(name, one, rule)| PrefixStatus::of((name, one), rule, snapshot, reports))
            .collect()
    }

    fn of(
        (name, database): (&str, &Database),
        rule: &Rule,
        snapshot: &Snapshot,
        reports: &BTreeMap<u64, NodeReport>,
    ) -> PrefixStatus {
        let block_in = |group: u64| {
            let leader = snapshot.groups.iter().find(|one| one.id == group)?.leadership.leader_id?;
            let blocks = &reports.get(&leader)?.replica(group)?.blocks;
            blocks.iter().find(|one| one.block == rule.block)
        };
        let shares = database.slots.groups().into_iter().map(|group| {
            let (keys, bytes) = block_in(group.0).map_or((0, 0), |one| (one.keys, one.bytes));
            let slots = database.slots.slots_of(group).intersection(&rule.slots()).len();
            PrefixShare { group: group.0, slots, keys, bytes }
        });

        let mut findings: Vec<_> = reports.values().flat_map(|report| &report.findings).collect();
        findings.retain(|one| {
            one.database == name && one.block == rule.block && one.version == rule.version
        });
        let of_kind = |kind| findings.iter().filter(move |one| one.kind == kind);
        let warnings = findings.iter().rev().filter(|one| one.kind != FindingKind::Conflict);

        let knows_rules = |node: u64| {
            reports.get(&node).and_then(|report| report.map_version) >= Some(database.rules.version)
        };
        let home = database.home().and_then(|home| block_in(home.0));
        let status = PrefixStatus {
            database: name.to_owned(),
            prefix: for_status(&rule.prefix),
            until: for_status(&rule.until),
            splits: rule.splits,
            stage: rule.stage,
            is_known_everywhere: snapshot.nodes.iter().all(|one| !one.is_up || knows_rules(one.id)),
            home: home.filter(|home| home.version >= rule.version).cloned(),
            conflicts: of_kind(FindingKind::Conflict).map(|one| one.count).sum(),
            example: of_kind(FindingKind::Conflict).next().map(|one| one.example.clone()),
            warnings: warnings.map(|one| (one.kind, one.example.clone())).collect(),
            groups: shares.filter(|share| share.slots > 0).collect(),
            advice: None,
        };
        PrefixStatus { advice: status.next_step(), ..status }
    }

    /// Returns the command that spreads the prefix with its present options, and with `flags`.
    pub(super) fn spread_command(&self, flags: &str) -> String {
        let split = if self.splits { " --split" } else { "" };
        command_line(
            "spread",
            &self.database,
            &self.prefix,
            &self.until,
            &format!("{split}{flags}"),
        )
    }

    fn next_step(&self) -> Option<String> {
        let spread = self.spread_command("");
        let gather = command_line("gather", &self.database, &self.prefix, "", "");
        let has_obstacle = self.home.as_ref().is_some_and(|home| home.obstacle.is_some());

        match self.stage {
            RuleStage::Relocating if has_obstacle => {
                let spread = self.spread_command(" --yes");
                Some(format!("`{spread}` pauses writes to copy it, and `{gather}` cancels"))
            }
            RuleStage::Trial | RuleStage::Relocating => {
                Some(format!("`{spread}` continues if it was interrupted, and `{gather}` cancels"))
            }
            RuleStage::Returning => {
                Some(format!("the nodes of the home must have space; `{spread}` cancels"))
            }
            RuleStage::Apart | RuleStage::Together => None,
        }
    }

    /// Returns the number of keys that have been relocated or created under the rule.
    pub fn keys(&self) -> u64 {
        self.groups.iter().map(|share| share.keys).sum()
    }
}
