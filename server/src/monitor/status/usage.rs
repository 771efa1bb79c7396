//! The data and the load of each prefix, whether or not it has a rule.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use serde::{Deserialize, Serialize};
use strandline_disk::text::quoted;
use strandline_redis::resp::split_words;
use strandline_replication::cluster::RuleStage;

use super::{GroupStatus, ReplicaReport, Snapshot};
use crate::core::Store;
use crate::core::stores::load::{Load, Rate};
use crate::monitor::state::KeySample;

/// A prefix that has no keys in the sample is listed from this share of a replica's load.
const BUSY_SHARE_MIN: f64 = 0.02;

/// The keys with one prefix in database 0. The empty prefix stands for all that are not listed.
///
/// In a node's report it describes one replica, and the first four fields are left out.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PrefixUsage {
    /// The name of its database.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub database: String,
    /// The stage of its rule, if it has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stage: Option<RuleStage>,
    /// Its share of the execution time of its database.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub load_percent: Option<u64>,
    /// The command that would spread it, if that is possible.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub command: Option<String>,
    /// The prefix. Bytes that are not printable ASCII are escaped.
    pub prefix: String,
    /// The estimated number of keys.
    pub keys: u64,
    /// Their estimated size before compression.
    pub bytes: u64,
    /// The recent rate of commands whose first key has the prefix.
    pub commands_per_s: u64,
    /// The execution time of those commands in each second.
    pub busy_us_per_s: u64,
    /// Whether the keys seem to be queues, each of which is named by the next field.
    pub is_like_queues: bool,
    /// Longer prefixes that many of the keys have.
    pub longer: Vec<String>,
}

/// The recent load of a replica or of a group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LoadReport {
    /// The rate of commands that are executed, without those that scripts call.
    pub commands_per_s: u64,
    /// Their execution time in each second.
    pub busy_us_per_s: u64,
    /// The share of the time for which the executor runs commands. It cannot use a second core.
    pub executor_percent: u64,
}

impl LoadReport {
    pub(super) fn of(load: &Load) -> LoadReport {
        LoadReport {
            commands_per_s: load.total.commands.round() as u64,
            busy_us_per_s: (load.total.busy * 1e6).round() as u64,
            executor_percent: (load.executor * 100.0).min(100.0).round() as u64,
        }
    }

    /// Combines the loads of a group's replicas. Followers execute reads.
    pub(super) fn of_group<'a>(replicas: impl Iterator<Item = &'a ReplicaReport>) -> LoadReport {
        replicas.fold(LoadReport::default(), |sum, ReplicaReport { load, .. }| LoadReport {
            commands_per_s: sum.commands_per_s + load.commands_per_s,
            busy_us_per_s: sum.busy_us_per_s + load.busy_us_per_s,
            executor_percent: sum.executor_percent.max(load.executor_percent),
        })
    }

    pub(super) fn is_idle(&self) -> bool {
        *self == LoadReport::default()
    }
}

impl PrefixUsage {
    /// Describes the prefixes of one replica.
    pub(super) fn of_replica(
        store: &Store,
        sample: Option<&KeySample>,
        load: &Load,
    ) -> Vec<PrefixUsage> {
        let mut all = BTreeMap::<&[u8], PrefixUsage>::new();
        for sampled in sample.iter().flat_map(|sample| &sample.prefixes) {
            // A sample of a million jobs has few of the lists that hold them.
            let rate = load.prefixes.get(&sampled.prefix).copied().unwrap_or_default();
            let has_queue = sampled.has_queue || 2.0 * rate.queueing > rate.busy;

            let usage = all.entry(&sampled.prefix).or_default();
            usage.keys = sampled.keys;
            usage.bytes = sampled.bytes;
            usage.is_like_queues = sampled.has_fields && has_queue;
            usage.longer = sampled.longer.iter().map(|longer| for_status(longer)).collect();
        }

        let ledger = store.redis().published.ledger();
        for held in ledger.held_rules() {
            let in_block = store.redis().slots.total(&held.rule.slots());
            let usage = all.entry(&held.rule.prefix).or_default();
            usage.keys += in_block.keys;
            usage.bytes += in_block.bytes;
        }

        for (prefix, &Rate { commands, busy, .. }) in &load.prefixes {
            let is_listed =
                all.contains_key(&prefix[..]) || busy >= BUSY_SHARE_MIN * load.total.busy;
            let usage = all.entry(if is_listed { &prefix[..] } else { &[][..] }).or_default();
            usage.commands_per_s += commands.round() as u64;
            usage.busy_us_per_s += (busy * 1e6).round() as u64;
        }

        let named =
            all.into_iter().map(|(prefix, one)| PrefixUsage { prefix: for_status(prefix), ..one });
        named.filter(|usage| usage.keys > 0 || usage.busy_us_per_s > 0).collect()
    }

    /// Adds up the reports in `snapshot`, and returns the largest prefix first.
    pub(super) fn all_of(snapshot: &Snapshot) -> Vec<PrefixUsage> {
        let mut sums = BTreeMap::<(&str, &str), PrefixUsage>::new();
        for group in &snapshot.groups {
            let replicas = snapshot.replicas_of(group.id);

            // A witness has applied everything too.
            let fullest = replicas.clone().max_by_key(|one| (one.keys > 0, one.applied));

            for replica in replicas {
                let has_data = fullest.is_some_and(|fullest| std::ptr::eq(fullest, replica));
                for part in &replica.prefixes {
                    sums.entry((&group.database, &part.prefix)).or_default().add(part, has_data);
                }
            }
        }

        let named = sums.into_iter().map(|((database, prefix), sum)| {
            PrefixUsage { database: database.into(), prefix: prefix.into(), ..sum }
                .completed(snapshot)
        });
        let mut all: Vec<_> = named.collect();
        all.sort_by_key(|usage| Reverse(usage.bytes));
        all
    }

    /// Adds the load of a replica, and its data if it stands for its group.
    fn add(&mut self, part: &PrefixUsage, has_data: bool) {
        self.commands_per_s += part.commands_per_s;
        self.busy_us_per_s += part.busy_us_per_s;
        self.is_like_queues |= part.is_like_queues;

        if has_data {
            self.keys += part.keys;
            self.bytes += part.bytes;
            self.longer.extend(part.longer.iter().cloned());
            self.longer.sort_unstable();
            self.longer.dedup();
        }
    }

    /// Fills in the fields that depend on the whole database.
    fn completed(mut self, snapshot: &Snapshot) -> PrefixUsage {
        let groups = || snapshot.groups.iter().filter(|group| group.database == self.database);
        let total: u64 = groups().map(|group| group.load.busy_us_per_s).sum();
        let is_sharded = !groups().any(|group: &GroupStatus| group.is_home);

        let rules = || snapshot.prefixes.iter().filter(|rule| rule.database == self.database);
        let own = rules().find(|rule| rule.prefix == self.prefix);
        let overlaps = rules().any(|rule| {
            rule.prefix.starts_with(&self.prefix) || self.prefix.starts_with(&rule.prefix)
        });

        // An argument must be text.
        let is_text =
            String::from_utf8(from_status(&self.prefix)).is_ok_and(|text| !text.contains('\0'));
        let is_possible = !is_sharded && !self.prefix.is_empty() && is_text;
        let until = if self.is_like_queues { ":" } else { "" };
        let command = match own {
            Some(rule) => (rule.stage != RuleStage::Apart).then(|| rule.spread_command("")),
            None if is_possible && !overlaps => {
                Some(command_line("spread", &self.database, &self.prefix, until, ""))
            }
            None => None,
        };

        self.stage = own.map(|rule| rule.stage);
        self.command = command;
        self.load_percent =
            Some((self.busy_us_per_s * 100).checked_div(total).unwrap_or(0).min(100));
        self
    }
}

/// Returns the command that spreads or gathers a prefix, as an operator would type it. `prefix` and
/// `until` are as the status has them, and each of the `flags` follows a space.
pub(super) fn command_line(
    verb: &str,
    database: &str,
    prefix: &str,
    until: &str,
    flags: &str,
) -> String {
    let argument = |text: &str| quoted(OsStr::from_bytes(&from_status(text)));

    let mut options = String::new();
    if !until.is_empty() {
        let separator = if until.starts_with('-') { '=' } else { ' ' };
        options += &format!(" --until{separator}{}", argument(until));
    }
    if database != strandline_replication::cluster::DEFAULT_DATABASE {
        options += &format!(" --database {}", quoted(database));
    }

    if prefix.starts_with('-') {
        format!("strandline cluster {verb}{options}{flags} -- {}", argument(prefix))
    } else {
        format!("strandline cluster {verb} {}{options}{flags}", argument(prefix))
    }
}

/// Returns a key or a prefix as the status has it, which is ASCII with the escapes of Redis.
pub(super) fn for_status(bytes: &[u8]) -> String {
    bytes.escape_ascii().to_string()
}

/// Undoes [`for_status`].
fn from_status(text: &str) -> Vec<u8> {
    split_words(format!("\"{text}\"").as_bytes()).unwrap_or_default().concat()
}

/// Turns a prefix as the status has it into a word for a shell, with quotes only if it needs them.
pub fn prefix_word(prefix: &str) -> String {
    let bytes = from_status(prefix);
    let is_plain = |letter: char| letter.is_alphanumeric() || ":-_./".contains(letter);
    match str::from_utf8(&bytes) {
        Ok(text) if !text.is_empty() && text.chars().all(is_plain) => text.to_owned(),
        _ => quoted(OsStr::from_bytes(&bytes)),
    }
}

/// Like [`prefix_word`], but always with quotes, for use in a sentence.
pub fn quoted_prefix(prefix: &str) -> String {
    let word = prefix_word(prefix);
    if word.contains(['\'', '"']) { word } else { format!("'{word}'") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_suggested_command_names_the_prefix_itself() {
        for (prefix, until, expected) in [
            ("crème:", "", "'crème:' --yes"),
            (r"App\Job", "é", r#""App\\Job" --until 'é' --yes"#),
            ("a\nb", "", r"$'a\nb' --yes"),
            ("-a", "--", "--until=-- --yes -- -a"),
        ] {
            let [prefix, until] = [prefix, until].map(|text| for_status(text.as_bytes()));
            let command = command_line(
                "spread",
                strandline_replication::cluster::DEFAULT_DATABASE,
                &prefix,
                &until,
                " --yes",
            );
            assert_eq!(command, format!("strandline cluster spread {expected}"));
        }
    }

    #[test]
    fn a_prefix_is_shown_as_it_must_be_typed() {
        for (prefix, word, in_quotes) in [
            ("crème:", "crème:", "'crème:'"),
            ("a b", "'a b'", "'a b'"),
            (r"App\Job", r#""App\\Job""#, r#""App\\Job""#),
            ("a\nb", r"$'a\nb'", r"$'a\nb'"),
        ] {
            let prefix = for_status(prefix.as_bytes());
            assert_eq!([prefix_word(&prefix), quoted_prefix(&prefix)], [word, in_quotes]);
        }
    }
}
