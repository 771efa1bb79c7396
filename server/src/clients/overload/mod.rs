//! Overload control: rate limits, and load shedding by queueing time.
//!
//! Stock clients treat an error as a failure, so the server delays first and rejects second:
//!
//! 1. Backpressure: a [`connection`](crate::connection) reads nothing while it has work pending.
//! 2. Rate limits delay the commands of a user or database, and reject them if the delay is long.
//! 3. If queues keep standing, some connections get `THROTTLED` so that the others stay fast.
//!
//! Only data commands and scripts are subject to this. Rejecting `MULTI`, `SELECT` or `AUTH` would
//! change the meaning of the commands that follow in a pipeline.
//!
//! Each connection has a [`Gate`]. On a healthy node without limits, the gate costs one atomic load
//! per command and takes no lock.

mod gate;
mod rate_limit;
mod shedder;
#[cfg(test)]
mod tests;

use std::sync::Mutex;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize};

use crate::config::{Config, Rates};
use crate::core::stats::histogram::SharedHistogram;
use crate::sync::lock;
use shedder::{Cycle, Shedder};

pub use gate::{Account, Gate, Verdict};
pub use rate_limit::RateLimits;

/// Each connection has a fixed rank below this number. The highest ranks are shed first.
const RANKS: u32 = 1 << 16;

/// Numbers of commands since the start.
#[derive(Debug, Default)]
pub struct Counters {
    /// Delayed by a rate limit.
    pub delayed: AtomicU64,
    /// Rejected by a rate limit.
    pub limited: AtomicU64,
    /// Rejected because of overload.
    pub shed: AtomicU64,
}

/// The overload state that all connections share.
#[derive(Debug)]
pub struct Overload {
    /// Throttled commands.
    pub counters: Counters,
    /// The time from reading a data command until its reply is ready.
    pub latency: SharedHistogram,
    /// `admission-target-ms`, in microseconds.
    target_us: AtomicU64,
    /// The recent duration of a sync. A request needs that long even if nothing queues.
    sync_us: AtomicU64,
    /// The lowest rank that is shed. It is `u32::MAX` in normal operation.
    shed_from: AtomicU32,
    /// The number of connections with a standing backlog.
    backlogged: AtomicUsize,
    /// The number of connections that are working on more than one read of input.
    reading_ahead: AtomicUsize,
    shedder: Mutex<Shedder>,
    /// Changes with the rate limits. It is 0 until the first one is set.
    limits_version: AtomicU64,
    limits: Mutex<ConfiguredLimits>,
}

#[derive(Debug, Default)]
struct ConfiguredLimits {
    /// The settings from which the limits were made.
    settings: [Rates; 2],
    limits: RateLimits,
}

impl Default for Overload {
    fn default() -> Self {
        Self {
            counters: Counters::default(),
            latency: SharedHistogram::default(),
            target_us: AtomicU64::new(0),
            sync_us: AtomicU64::new(0),
            shed_from: AtomicU32::new(u32::MAX),
            backlogged: AtomicUsize::new(0),
            reading_ahead: AtomicUsize::new(0),
            shedder: Mutex::default(),
            limits_version: AtomicU64::new(0),
            limits: Mutex::default(),
        }
    }
}

impl Overload {
    /// Applies the settings.
    pub fn configure(&self, config: &Config) {
        self.target_us.store(config.admission_target_ms * 1000, Relaxed);
        let settings = [config.user_rate_limits.clone(), config.database_rate_limits.clone()];
        let mut current = lock(&self.limits);
        // A change of another setting must not refill the buckets.
        if current.settings != settings {
            let limits = RateLimits::new(&config.user_rate_limits, &config.database_rate_limits);
            *current = ConfiguredLimits { settings, limits };
            self.limits_version.fetch_add(1, Relaxed);
        }
    }

    /// Returns whether the node is shedding load, or has stopped only moments ago.
    pub fn is_shedding(&self) -> bool {
        self.shed_from.load(Relaxed) != u32::MAX
    }

    /// Lets time pass. Call this a few times a second, so that shedding also ends without traffic.
    /// `sync_us` is the median duration of the recent syncs, if there were any.
    pub fn tick(&self, now_us: u64, sync_us: Option<u64>) {
        if let Some(sync_us) = sync_us {
            self.sync_us.store(sync_us, Relaxed);
        }
        self.advance(now_us, None);
    }

    /// Returns the time that a cycle should take at most, or 0 if shedding is disabled.
    fn cycle_target_us(&self) -> u64 {
        match self.target_us.load(Relaxed) {
            0 => 0,
            target_us => target_us + self.sync_us.load(Relaxed),
        }
    }

    fn advance(&self, now_us: u64, cycle: Option<Cycle>) {
        let target_us = self.cycle_target_us();
        let mut shedder = lock(&self.shedder);
        if let Some(cycle) = cycle {
            shedder.observe(cycle, target_us);
        }
        shedder.advance(now_us, target_us, self.backlogged.load(Relaxed));
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "0 to RANKS")]
        let shed_from = shedder.share().map(|share| (share * f64::from(RANKS)) as u32);
        self.shed_from.store(shed_from.unwrap_or(u32::MAX), Relaxed);
    }
}
