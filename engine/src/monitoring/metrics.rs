//! Renders metrics for Prometheus.
//!
//! Programs keep plain counters, and copy them into [`Samples`] for each scrape.

use std::fmt;
use std::time::Duration;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet, prometheus_text};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

use super::{BOUNDS_US, Histogram};
use crate::{Engine, Stats, ThrottleCause};

pub use prometheus_client::encoding::prometheus_text::CONTENT_TYPE;

/// The name and the value of a label.
pub type Label<'a> = (&'static str, &'a dyn fmt::Display);

type Labels = Vec<(&'static str, String)>;

/// The value of a sample.
#[derive(Debug)]
pub enum Value {
    /// A number that only rises.
    Counter(u64),
    /// A counter of seconds.
    Time(Duration),
    /// A number that rises and falls.
    Gauge(u64),
    /// A gauge with a fraction.
    Ratio(f64),
    /// A histogram of seconds.
    Durations(Box<Histogram>),
}

/// The samples of one metric.
#[derive(Debug)]
struct Family {
    name: &'static str,
    help: &'static str,
    samples: Vec<(Labels, Value)>,
}

/// The samples of one scrape.
#[derive(Debug, Default)]
pub struct Samples {
    families: Vec<Family>,
    /// The labels of the samples that are added next.
    labels: Labels,
}

impl Samples {
    /// Sets the labels of the samples that are added next.
    pub fn with(&mut self, labels: &[Label<'_>]) -> &mut Self {
        self.labels = labels.iter().map(|(name, value)| (*name, value.to_string())).collect();
        self
    }

    /// Adds a sample of any type.
    pub fn add(&mut self, name: &'static str, value: Value, help: &'static str) {
        let sample = (self.labels.clone(), value);
        match self.families.iter_mut().find(|family| family.name == name) {
            Some(family) => family.samples.push(sample),
            None => self.families.push(Family { name, help, samples: vec![sample] }),
        }
    }

    /// Adds a gauge.
    pub fn gauge(&mut self, name: &'static str, value: impl TryInto<u64>, help: &'static str) {
        self.add(name, Value::Gauge(value.try_into().unwrap_or(u64::MAX)), help);
    }

    /// Adds a counter. The encoder appends `_total` to its name.
    pub fn counter(&mut self, name: &'static str, value: u64, help: &'static str) {
        self.add(name, Value::Counter(value), help);
    }

    /// Returns the samples in the Prometheus text format. Their names start with `strandline_`.
    pub fn render(self) -> String {
        let mut registry = Registry::with_prefix("strandline");
        let mut text = String::new();
        registry.register_collector(Box::new(self));
        prometheus_text::encode(&mut text, &registry).expect("writing to a string cannot fail");
        text
    }
}

#[rustfmt::skip]
impl Samples {
    /// Adds the metrics of an engine. Each has the label `store`, which tells it from other
    /// engines.
    pub fn add_engine(&mut self, store: Label<'_>, engine: &Engine) {
        let (engine, log) = engine.stats();
        let mut syncs = Histogram::default();
        syncs.add(&log.sync_micros);

        self.with(&[store]);
        self.add("wal_sync_duration_seconds", Value::Durations(syncs.into()),
            "Duration of a durable write to the log.");
        self.counter("wal_written_bytes", log.device_bytes, "Bytes written to the log.");
        self.counter("flush_written_bytes", engine.flushed_bytes, "Bytes written by flushes.");
        self.counter("compaction_written_bytes", engine.compaction_written_bytes,
            "Bytes written by compactions.");
        self.gauge("memtable_bytes", engine.active_bytes + engine.sealed_bytes,
            "Memory of the memtables.");

        self.add_reads(store, &engine);
        self.add_compaction(store, &engine);
        self.add_throttle(store, &engine);
    }

    fn add_reads(&mut self, store: Label<'_>, engine: &Stats) {
        let reads = &engine.reads;
        self.with(&[store]);
        self.counter("block_cache_hits", reads.block_cache_hits, "Blocks found in the cache.");
        self.counter("block_cache_misses", reads.block_cache_misses, "Blocks read from a file.");
        self.counter("filter_checks", reads.filter_checks, "Lookups in the filter of a table.");
        self.counter("filter_rejections", reads.filter_rejections,
            "Lookups in which the filter ruled the table out.");
        self.counter("filter_false_positives", reads.filter_false_positives,
            "Lookups that passed the filter, although the table lacked the key.");
    }

    fn add_compaction(&mut self, store: Label<'_>, engine: &Stats) {
        self.with(&[store]);
        self.counter("written_bytes", engine.written_bytes, "Keys and values that were flushed.");
        self.gauge("compaction_debt_bytes", engine.debt_bytes,
            "Bytes that the running compactions have yet to read.");
        self.add("write_amplification", Value::Ratio(engine.write_amplification()),
            "Bytes written by flushes and compactions for each byte of keys and values.");
        self.add("space_amplification", Value::Ratio(engine.space_amplification()),
            "Estimated size of the tables, relative to their size after a full compaction.");
        self.gauge("read_amplification", engine.read_amplification(),
            "Sorted runs that a read may have to search.");

        for (number, level) in engine.levels.iter().enumerate() {
            self.with(&[store, ("level", &number)]);
            self.gauge("level_tables", level.tables, "Tables in a level.");
            self.gauge("level_bytes", level.bytes, "Size of a level.");
            self.gauge("level_target_bytes", level.target_bytes,
                "Size at which a level is merged into the next, or 0.");
        }
    }

    fn add_throttle(&mut self, store: Label<'_>, engine: &Stats) {
        let throttle = &engine.throttle;
        self.with(&[store]);
        self.gauge("write_limit_bytes_per_second", throttle.rate.unwrap_or(0),
            "The rate to which writers are throttled, or 0 if they are not.");
        self.add("write_stalled_seconds", Value::Time(throttle.stopped),
            "Time for which writers were stopped.");

        for (cause, paused) in ThrottleCause::ALL.into_iter().zip(throttle.paused) {
            self.with(&[store, ("cause", &cause.name())]);
            self.add("write_throttled_seconds", Value::Time(paused),
                "Time for which writers were slowed down.");
        }
    }
}

impl Collector for Samples {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for Family { name, help, samples } in &self.families {
            let kind = match samples[0].1 {
                Value::Counter(_) | Value::Time(_) => MetricType::Counter,
                Value::Gauge(_) | Value::Ratio(_) => MetricType::Gauge,
                Value::Durations(_) => MetricType::Histogram,
            };
            let mut family = encoder.encode_descriptor(name, help, None, kind)?;
            for (labels, value) in samples {
                if labels.is_empty() {
                    value.encode(&mut family)?
                } else {
                    value.encode(&mut family.encode_family(labels)?)?
                }
            }
        }
        Ok(())
    }
}

impl Value {
    fn encode(&self, encoder: &mut MetricEncoder<'_>) -> fmt::Result {
        match self {
            Value::Counter(count) => encoder.encode_counter::<NoLabelSet, _, u64>(count, None),
            Value::Time(time) => {
                encoder.encode_counter::<NoLabelSet, _, u64>(&time.as_secs_f64(), None)
            }
            Value::Gauge(value) => encoder.encode_gauge(value),
            Value::Ratio(value) => encoder.encode_gauge(value),
            Value::Durations(histogram) => {
                let bound = |us| if us == u64::MAX { f64::INFINITY } else { seconds(us) };
                let buckets: Vec<_> =
                    BOUNDS_US.map(bound).into_iter().zip(histogram.counts).collect();
                let sum = seconds(histogram.sum_us);
                let count = histogram.count();
                encoder.encode_histogram::<NoLabelSet>(sum, count, &buckets, None)
            }
        }
    }
}

/// Converts microseconds to the unit of Prometheus.
pub fn seconds(microseconds: u64) -> f64 {
    Duration::from_micros(microseconds).as_secs_f64()
}
