//! Estimates the load of a replica, and how the prefixes of its keys share it.
//!
//! Commands are sampled by execution time. Every command adds its time to a counter anyway. If that
//! takes the counter past `n` multiples of [`SAMPLE_NS`], the command is recorded with a weight of
//! `n * SAMPLE_NS`. For example, of commands that take 1 µs each, about every 65th is recorded,
//! with a weight of 65 µs. The others cost one comparison, so the overhead is a fixed fraction of
//! the execution time. The weights decay exponentially, so the figures are averages over about
//! [`WINDOW`].

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use strandline_node::platform::clock::Instant;
use strandline_redis::commands::categories::is_in_category;
use strandline_redis::commands::table::COMMANDS;
use strandline_redis::executor::Executed;
use strandline_redis::slots::Ledger;

use crate::sync::lock;

/// The execution time between two samples, which is that of about a hundred cheap commands.
const SAMPLE_NS: u64 = 1 << 16;
/// The time in which the weight of a sample falls to about a third.
const WINDOW: Duration = Duration::from_secs(10);
/// A further prefix replaces the one with the least load.
const PREFIXES_MAX: usize = 64;
/// The longest prefix that is recognised without a rule, in bytes.
const PREFIX_LEN_MAX: usize = 64;

/// Returns the time for which a command stands, if it is sampled. `before_ns` is the counter to
/// which its time is added.
pub(crate) fn sample_weight(before_ns: u64, elapsed_ns: u64) -> Option<Duration> {
    let passed = (before_ns % SAMPLE_NS).saturating_add(elapsed_ns) / SAMPLE_NS;
    (passed > 0).then(|| Duration::from_nanos(passed * SAMPLE_NS))
}

/// Returns the start that a key probably shares with others of its kind, which may be empty.
///
/// That is its first field with the colon. Without a colon, it is the words before the first one
/// that has a digit, with their separators.
pub(crate) fn prefix_of(key: &[u8]) -> &[u8] {
    let key = &key[..key.len().min(PREFIX_LEN_MAX)];
    let printable = key.iter().take_while(|byte| !byte.is_ascii_control()).count();
    let key = &key[..printable];

    let leading = key.iter().take_while(|byte| **byte == b':').count();
    if let Some(colon) = key[leading..].iter().position(|byte| *byte == b':') {
        return &key[..=leading + colon];
    }

    let words = key.iter().take_while(|byte| !byte.is_ascii_digit()).count();
    let separator = key[..words].iter().rposition(|byte| b"-_/.|#".contains(byte));
    &key[..separator.map_or(0, |at| at + 1)]
}

/// Like [`prefix_of`], but a rule in `ledger` decides for the keys that it matches.
pub(crate) fn ruled_prefix_of<'a>(ledger: &Ledger, key: &'a [u8]) -> &'a [u8] {
    let rule = ledger.held_rules().iter().find(|held| key.starts_with(&held.rule.prefix));
    rule.map_or_else(|| prefix_of(key), |held| &key[..held.rule.prefix.len()])
}

/// The work of some commands in each second.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Rate {
    pub(crate) commands: f64,
    /// Their execution time, in seconds.
    pub(crate) busy: f64,
    /// The part of that time which was spent on scripts, lists, sorted sets and streams.
    pub(crate) queueing: f64,
}

impl Rate {
    fn add(&mut self, other: Rate) {
        self.commands += other.commands;
        self.busy += other.busy;
        self.queueing += other.queueing;
    }

    fn scale(&mut self, factor: f64) {
        self.commands *= factor;
        self.busy *= factor;
        self.queueing *= factor;
    }
}

/// The recent load of one replica.
#[derive(Clone, Debug, Default)]
pub(crate) struct Load {
    /// All commands that it has executed.
    pub(crate) total: Rate,
    /// The fraction of the time for which its executor has been running commands.
    pub(crate) executor: f64,
    /// The commands in database 0, by the prefix of their first key.
    pub(crate) prefixes: BTreeMap<Vec<u8>, Rate>,
}

/// Collects the samples of one replica.
#[derive(Debug)]
pub(crate) struct LoadMeter(Mutex<(Load, Instant)>);

impl Default for LoadMeter {
    fn default() -> Self {
        Self(Mutex::new((Load::default(), Instant::now())))
    }
}

impl LoadMeter {
    /// Adds a command that stands for the time `weight`. `ledger` has the replica's rules.
    pub(super) fn add(
        &self,
        executed: &Executed<'_>,
        weight: Duration,
        is_executor: bool,
        ledger: &Ledger,
    ) {
        // The commands of a transaction have been counted one by one.
        let command = &COMMANDS[executed.place];
        if !command.has_data() || command.name == "exec" {
            return;
        }

        let busy = weight.div_duration_f64(WINDOW);
        let is_queueing = command.runs_script()
            || ["list", "sortedset", "stream"]
                .iter()
                .any(|name| is_in_category(command, None, name));
        let rate = Rate {
            commands: busy / executed.elapsed.as_secs_f64(),
            busy,
            queueing: if is_queueing { busy } else { 0.0 },
        };

        let has_keys = executed.database == 0 && command.takes(executed.args.len());
        let first = has_keys.then(|| command.key_positions(executed.args).next()).flatten();
        let prefix = first.and_then(|at| executed.args.get(at));
        let prefix = prefix.map(|key| ruled_prefix_of(ledger, key));

        let load = &mut lock(&self.0).0;
        load.total.add(rate);
        load.executor += if is_executor { busy } else { 0.0 };
        if let Some(prefix) = prefix {
            load.add_to_prefix(prefix, rate);
        }
    }

    /// Lets the samples fade, and returns the load. The monitor calls it several times a second.
    pub(crate) fn read(&self) -> Load {
        let (load, faded) = &mut *lock(&self.0);
        let passed = std::mem::replace(faded, Instant::now()).elapsed();
        let factor = (-passed.div_duration_f64(WINDOW)).exp();

        load.total.scale(factor);
        load.executor *= factor;
        load.prefixes.retain(|_, rate| {
            rate.scale(factor);
            rate.commands >= 0.01
        });
        load.clone()
    }
}

impl Load {
    fn add_to_prefix(&mut self, prefix: &[u8], rate: Rate) {
        if let Some(known) = self.prefixes.get_mut(prefix) {
            return known.add(rate);
        }

        if self.prefixes.len() >= PREFIXES_MAX {
            let least =
                self.prefixes.iter().min_by(|one, other| one.1.busy.total_cmp(&other.1.busy));
            let least = least.map(|(prefix, _)| prefix.clone()).unwrap_or_default();
            self.prefixes.remove(&least);
        }
        self.prefixes.insert(prefix.to_vec(), rate);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_is_the_first_field_or_the_words_before_an_id() {
        for (key, expected) in [
            ("sess:9f3a", "sess:"),
            ("bull:mail:17", "bull:"),
            (":1:views.cache", ":1:"),
            ("celery-task-meta-9f3a-77", "celery-task-meta-"),
            ("limits/10.0.0.1", "limits/"),
            ("celery", ""),
            ("\x02\0bin:ary", ""),
        ] {
            assert_eq!(prefix_of(key.as_bytes()), expected.as_bytes(), "{key}");
        }
    }

    #[test]
    fn few_commands_are_sampled_and_they_stand_for_all_the_time() {
        let weights: Vec<_> =
            (0..SAMPLE_NS).filter_map(|at| sample_weight(at * 500, 500)).collect();
        assert_eq!(weights.len(), 500);
        assert_eq!(weights.iter().sum::<Duration>(), Duration::from_nanos(500 * SAMPLE_NS));
        assert_eq!(sample_weight(7, 3 * SAMPLE_NS), Some(Duration::from_nanos(3 * SAMPLE_NS)));
    }
}
