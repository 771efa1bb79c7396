//! Estimates the keys and the bytes of each prefix, from a bounded sample of a replica's keys.
//!
//! The heads of a slot are in the order of their hashes, so its first ones are a fair sample. The
//! slots of a rule are counted exactly and are left out. A sample is taken only when somebody asks
//! for the result, and reads no large value.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use strandline_engine::{Index, Read, Result};
use strandline_node::platform::clock::Instant;
use strandline_node::platform::task;
use strandline_redis::encoding::head::{Head, Kind};
use strandline_redis::encoding::{DATA, key};
use strandline_redis::slots::Usage;

use crate::core::Store;
use crate::core::stores::load::{prefix_of, ruled_prefix_of};
use crate::monitor::state::{KeySample, Monitor, SampledPrefix};

/// The keys that a node reads for all its replicas, and the least that it reads for one.
const KEYS_MAX: usize = 4096;
const KEYS_MIN: usize = 256;
/// The slots of a sharded group from which the keys are taken.
const SLOTS_MAX: usize = 256;
/// A longer head is not read. It has no rows elsewhere, so its length is its size.
const READ_LEN_MAX: usize = 512;
/// The prefixes of a replica that are listed. The others count as keys without a prefix.
const PREFIXES_MAX: usize = 15;

/// A sample of a replica that has changed is repeated after this time, or as soon as the number of
/// keys has changed by one part in [`CHANGE_DIVISOR`].
const AGE_MAX: Duration = Duration::from_secs(10);
const CHANGE_DIVISOR: u64 = 20;
/// How long a report waits for new samples. It is well below the time that other nodes wait for it.
const WAIT_MAX: Duration = Duration::from_millis(250);

/// Repeats the samples that are out of date, and waits for that briefly.
pub(in crate::monitor) async fn refresh(monitor: &Arc<Monitor>) {
    if let Some(task) = start(monitor) {
        let _ = tokio::time::timeout(WAIT_MAX, task).await;
    }
}

/// Starts to repeat the samples that are out of date, unless that is under way.
pub(in crate::monitor) fn start(monitor: &Arc<Monitor>) -> Option<tokio::task::JoinHandle<()>> {
    let mut stores = monitor.core.stores();
    let keys_max = (KEYS_MAX / stores.len().max(1)).max(KEYS_MIN);

    let mut observed = monitor.observed();
    observed.samples.retain(|id, _| stores.iter().any(|store| store.id() == *id));
    stores.retain(|store| is_due(store, observed.samples.get(&store.id())));
    if stores.is_empty() || std::mem::replace(&mut observed.is_sampling, true) {
        return None;
    }
    drop(observed);

    let monitor = monitor.clone();
    Some(task::spawn_blocking(move || {
        for store in stores {
            let sample = take(&store, keys_max);
            monitor.observed().samples.insert(store.id(), sample);
        }
        monitor.observed().is_sampling = false;
    }))
}

fn is_due(store: &Store, last: Option<&KeySample>) -> bool {
    let is_readable = store.group().failure().is_none() && !store.group().is_closed();
    let is_old = |last: &KeySample| {
        let change = store.redis().directory.get(0).keys.abs_diff(last.keys);
        let has_aged = last.taken.elapsed() >= AGE_MAX || change * CHANGE_DIVISOR > last.keys;
        has_aged && last.applied != store.engine().applied() || last.rules != rules_of(store)
    };
    is_readable && !store.is_spread() && last.is_none_or(is_old)
}

/// Returns a value that changes when keys enter or leave the part that is sampled.
fn rules_of(store: &Store) -> Vec<(u64, u8)> {
    let ledger = store.redis().published.ledger();
    ledger.held_rules().iter().map(|held| (held.rule.version, held.percent() / 10)).collect()
}

fn take(store: &Store, keys_max: usize) -> KeySample {
    let applied: Index = store.engine().applied();
    let keys = store.redis().directory.get(0).keys;
    let rules = rules_of(store);

    // The engine reports a failed read as corruption where that applies.
    let tallies = read(store, keys_max).unwrap_or_default();
    KeySample { taken: Instant::now(), applied, keys, rules, prefixes: largest(tallies) }
}

/// The sampled keys with one prefix.
#[derive(Debug, Default)]
struct Tally {
    sampled: u64,
    keys: f64,
    bytes: f64,
    /// The sampled keys with a second field, by that field.
    fields: BTreeMap<Vec<u8>, u64>,
    /// Whether one of those is a list, a sorted set or a stream.
    has_queue: bool,
}

/// Returns the slots to read, each with the number of keys for which its sample stands.
fn strata(store: &Store) -> Vec<(u16, f64)> {
    let redis = store.redis();
    let database = redis.directory.get(0);
    if !store.is_sharded() {
        let in_blocks = if database.is_ruled { redis.directory.block_keys() } else { 0 };
        return vec![(0, database.keys.saturating_sub(in_blocks) as f64)];
    }

    let usages = redis.slots.usages();
    let chosen = usages.iter().step_by(usages.len().div_ceil(SLOTS_MAX).max(1));
    let scale = database.keys as f64 / chosen.clone().map(|(_, one)| one.keys).sum::<u64>() as f64;
    chosen.map(|(slot, usage)| (*slot, usage.keys as f64 * scale)).collect()
}

fn read(store: &Store, keys_max: usize) -> Result<BTreeMap<Vec<u8>, Tally>> {
    let epoch = store.redis().directory.get(0).epoch;
    let ledger = store.redis().published.ledger();
    let strata = strata(store);
    let view = store.view();
    let mut tallies = BTreeMap::<Vec<u8>, Tally>::new();

    for (slot, keys) in &strata {
        let scan = view.scan(DATA, &key::head_range(epoch, *slot..=*slot));
        let rows = scan.sizes().take(keys_max / strata.len());
        let rows = rows.collect::<Result<Vec<_>>>()?;
        let weight = keys / rows.len() as f64;

        for (data_key, len) in rows {
            let stored = if len <= READ_LEN_MAX { view.get(DATA, &data_key)? } else { None };
            let head = stored.map(Head::decode).transpose()?;
            let bytes = Usage::of_head(&data_key, head.as_ref()).bytes;
            let bytes = bytes.max((data_key.len() + len) as u64);

            let user_key = key::user_key(&data_key);
            let prefix = ruled_prefix_of(&ledger, user_key);
            let tally = tallies.entry(prefix.to_vec()).or_default();
            tally.add(&user_key[prefix.len()..], head.map(|head| head.kind()));
            tally.keys += weight;
            tally.bytes += weight * bytes as f64;
        }
    }
    Ok(tallies)
}

impl Tally {
    /// Counts a key, of which `rest` follows the prefix.
    fn add(&mut self, rest: &[u8], kind: Option<Kind>) {
        self.sampled += 1;

        let field = prefix_of(rest);
        if field.ends_with(b":") {
            *self.fields.entry(field.to_vec()).or_default() += 1;
            self.has_queue |= matches!(kind, Some(Kind::List | Kind::SortedSet | Kind::Stream));
        }
    }

    fn estimate(self, prefix: Vec<u8>) -> SampledPrefix {
        let has_fields = !prefix.is_empty() && 2 * self.fields.values().sum::<u64>() > self.sampled;

        // A field that names a kind of key is common, unlike one that is an id.
        let common = self.fields.iter().filter(|(_, count)| **count >= 2.max(self.sampled / 10));
        let longer = common.map(|(field, _)| [&prefix[..], field].concat());
        SampledPrefix {
            longer: longer.filter(|_| !prefix.is_empty()).collect(),
            prefix,
            keys: self.keys.round() as u64,
            bytes: self.bytes.round() as u64,
            has_fields,
            has_queue: self.has_queue,
        }
    }
}

/// Returns the largest prefixes, and all other keys under the empty one.
fn largest(mut tallies: BTreeMap<Vec<u8>, Tally>) -> Vec<SampledPrefix> {
    let total: f64 = tallies.values().map(|tally| tally.bytes).sum();
    let mut others = tallies.remove(&[][..]).unwrap_or_default();
    let mut sorted: Vec<_> = tallies.into_iter().collect();
    sorted.sort_by(|one, other| other.1.bytes.total_cmp(&one.1.bytes));

    let mut listed = Vec::new();
    for (prefix, tally) in sorted {
        // One small key in the sample says nothing about its prefix.
        let is_known = tally.sampled > 1 || tally.bytes * 100.0 >= total;
        if is_known && listed.len() < PREFIXES_MAX {
            listed.push(tally.estimate(prefix));
        } else {
            others.keys += tally.keys;
            others.bytes += tally.bytes;
        }
    }

    listed.extend((others.keys > 0.0).then(|| others.estimate(Vec::new())));
    listed
}
