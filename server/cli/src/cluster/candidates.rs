//! `strandline cluster spread` without a prefix: lists the largest prefixes, and what to do next.

use std::time::{Duration, Instant};

use indicatif::{HumanBytes, HumanCount};
use serde_json::json;
use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::outln;
use strandline_replication::cluster::RuleStage;
use strandline_server::monitor::status::{PrefixUsage, Snapshot, prefix_word};

use super::Target;

/// How long to wait for nodes that are still reading their samples from a slow disk.
const SAMPLE_WAIT_MAX: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The most commands that are suggested, and the share of the data or the load that each must have.
const SUGGESTIONS_MAX: usize = 3;
const SUGGESTED_PERCENT_MIN: u64 = 5;
/// A smaller prefix is suggested only for its load, which must then take a thousandth of a core. Any
/// prefix can have a large share of a database that is nearly empty or idle.
const SUGGESTED_BYTES_MIN: u64 = 512 << 10;
const SUGGESTED_BUSY_US_PER_S_MIN: u64 = 1000;

/// Prints the prefixes of a database.
pub(super) fn list(target: &Target, database: &str) -> Result<bool> {
    let snapshot = sampled_snapshot(target)?;
    let mut groups = snapshot.groups.iter().filter(|group| group.database == database).peekable();
    if groups.peek().is_none() {
        let reason = format!("{} knows no database {database}. {}", target.node, snapshot.summary);
        return Err(Error::Usage { reason });
    }
    if snapshot.hides_key_names {
        let reason = "prefixes are parts of keys: log in as a user who may SCAN and read all keys";
        return Err(Error::Refused { reason: reason.into() });
    }

    let prefixes = snapshot.largest_prefixes.iter().filter(|usage| usage.database == database);
    let prefixes: Vec<_> = prefixes.collect();
    let commands = suggestions(&prefixes);
    let is_standalone = snapshot.cluster_id.is_none();
    if target.json {
        let report =
            json!({ "prefixes": prefixes, "commands": commands, "standalone": is_standalone });
        outln!("{report}");
        return Ok(true);
    }

    if prefixes.is_empty() {
        outln!("there are no keys in database 0");
        return Ok(true);
    }
    for line in &table(&prefixes) {
        outln!("{line}");
    }

    if !groups.any(|group| group.is_home) {
        outln!("\nthe database is sharded, so all its keys are spread already");
    } else if !commands.is_empty() {
        let first = if is_standalone { "restart this server with --join, and then " } else { "" };
        outln!("\nto spread a prefix, {first}run:");
        for command in &commands {
            outln!("  {command}{}", target.flags());
        }
        if snapshot.prefixes.is_empty() && snapshot.nodes.len() <= 3 {
            outln!(
                "do that before you add a fourth node, which would otherwise first copy all keys"
            );
        }
    }
    Ok(true)
}

fn sampled_snapshot(target: &Target) -> Result<Snapshot> {
    let began = Instant::now();
    loop {
        let snapshot = target.snapshot()?;
        let mut reports = snapshot.nodes.iter().filter_map(|node| node.report.as_ref());
        if !reports.any(|report| report.is_sampling) || began.elapsed() >= SAMPLE_WAIT_MAX {
            return Ok(snapshot);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Returns the commands for the prefixes that are worth spreading.
fn suggestions<'a>(prefixes: &[&'a PrefixUsage]) -> Vec<&'a str> {
    let total: u64 = prefixes.iter().map(|usage| usage.bytes).sum();
    let share = |usage: &PrefixUsage| {
        (usage.bytes * 100 / total.max(1)).max(usage.load_percent.unwrap_or_default())
    };

    let mut worthwhile = prefixes.to_vec();
    worthwhile.retain(|usage| share(usage) >= SUGGESTED_PERCENT_MIN || usage.is_like_queues);
    worthwhile.retain(|usage| {
        usage.bytes >= SUGGESTED_BYTES_MIN || usage.busy_us_per_s >= SUGGESTED_BUSY_US_PER_S_MIN
    });
    worthwhile.sort_by_key(|usage| std::cmp::Reverse(share(usage)));
    worthwhile.iter().filter_map(|usage| usage.command.as_deref()).take(SUGGESTIONS_MAX).collect()
}

fn table(prefixes: &[&PrefixUsage]) -> Vec<String> {
    let width = prefixes
        .iter()
        .map(|usage| name_of(usage).chars().count())
        .fold("prefix".len(), usize::max);
    let line = |[name, keys, size, rate, load, note]: [&str; 6]| {
        let line = format!("{name:<width$}  {keys:>13}  {size:>11}  {rate:>10}  {load:>4}  {note}");
        line.trim_end().to_owned()
    };

    let rows = prefixes.iter().map(|usage| {
        line([
            &name_of(usage),
            &HumanCount(usage.keys).to_string(),
            &HumanBytes(usage.bytes).to_string(),
            &HumanCount(usage.commands_per_s).to_string(),
            &format!("{}%", usage.load_percent.unwrap_or_default()),
            &note_of(usage),
        ])
    });
    [line(["prefix", "keys", "size", "commands/s", "load", ""])].into_iter().chain(rows).collect()
}

/// Returns the prefix, or a name for the keys that have none of those listed.
fn name_of(usage: &PrefixUsage) -> String {
    match (usage.prefix.as_str(), usage.stage) {
        ("", None) => "(other keys)".to_owned(),
        ("", Some(_)) => "(all keys)".to_owned(),
        (prefix, _) => prefix_word(prefix),
    }
}

fn note_of(usage: &PrefixUsage) -> String {
    match usage.stage {
        Some(RuleStage::Trial | RuleStage::Relocating) => "on trial".to_owned(),
        Some(RuleStage::Apart) => "spread".to_owned(),
        Some(RuleStage::Returning) => "being gathered".to_owned(),
        Some(RuleStage::Together) => "gathered".to_owned(),
        None if usage.is_like_queues => "looks like queues".to_owned(),
        None if usage.longer.is_empty() => String::new(),
        None => {
            let longer = usage.longer.iter().map(|prefix| prefix_word(prefix));
            format!("includes {}", Vec::from_iter(longer).join(" "))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_that_is_small_and_idle_is_not_suggested() {
        for (bytes, busy_us_per_s, expected) in
            [(150 << 10, 20, 0), (150 << 10, 90_000, 1), (9 << 20, 0, 1)]
        {
            let command = Some(String::new());
            let usage = PrefixUsage { bytes, busy_us_per_s, command, ..PrefixUsage::default() };
            assert_eq!(suggestions(&[&usage]).len(), expected, "{usage:?}");
        }
    }
}
