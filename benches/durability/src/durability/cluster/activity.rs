//! Records how busy one node is during the load, and how far its followers lag while it leads.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use strandline::Db;
use strandline_cli_common::error::Result;

use super::replica::View;
use crate::measure::TICK;
use crate::measure::other_load::Sample;
use crate::store::Counts;
use crate::store::syncs::Syncs;

/// A longer load keeps only the highest lag of each follower in each of this many intervals.
const LAG_INTERVALS_MAX: u32 = 300;

/// One node during the load. The field names are those of the JSON.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Activity {
    pub syncs: Option<Syncs>,
    /// The bytes that its WAL, flushes and compactions have written.
    pub written_bytes_per_s: f64,
    /// The processors that its process kept busy.
    pub busy_processors: f64,
    /// The share of the time in which the store's busiest thread ran or waited for a processor.
    pub busiest_thread_share: f64,
    /// The share of the machine's processors that other processes used.
    pub other_share: f64,
    /// The share of the time in which it was the leader.
    pub leading_share: f64,
    /// The share of the time in which it held writes back for flushes or compactions.
    pub throttled_share: f64,
    /// While it was the leader: each follower, a time in seconds, and the bytes that it lacked.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lags: Vec<(usize, f64, u64)>,
}

/// Watches a replica until a load that lasts for about `time` is over.
pub(super) fn watch(
    db: &Db,
    addresses: &[String],
    time: Duration,
    is_over: &AtomicBool,
) -> Result<Activity> {
    let interval_len = TICK.max(time / LAG_INTERVALS_MAX);
    let mut lags = BTreeMap::new();
    let mut readings = 0_u32;
    let mut leading = 0_u32;
    let mut throttled = 0_u32;

    let start = Instant::now();
    let before = Sample::now();
    let threads_before = thread_times();
    let mut counts = Counts::default();
    counts.during(std::slice::from_ref(db), |take_reading| {
        while readings == 0 || !is_over.load(SeqCst) {
            std::thread::sleep(TICK);
            take_reading()?;
            let statistics = db.statistics()?;
            let view = View::of(db, addresses)?;
            readings += 1;
            leading += u32::from(!view.lag_bytes.is_empty());
            throttled += u32::from(statistics.throttle_cause.is_some() || statistics.is_stalled);

            let interval = start.elapsed().div_duration_f64(interval_len) as u32;
            for (follower, lag) in view.lag_bytes {
                let highest = lags.entry((follower, interval)).or_insert(lag);
                *highest = lag.max(*highest);
            }
        }
        Ok(())
    })?;

    let took = start.elapsed();
    let after = Sample::now();
    let of_thread = |(id, time): (_, Duration)| {
        time.saturating_sub(threads_before.get(&id).copied().unwrap_or_default())
    };
    let busiest = thread_times().into_iter().map(of_thread).max().unwrap_or_default();
    let lag = |((follower, interval), lag)| {
        (follower, interval_len.as_secs_f64() * f64::from(interval), lag)
    };

    Ok(Activity {
        syncs: counts.syncs().summary(),
        written_bytes_per_s: counts.bytes_per_s(),
        busy_processors: (after.own_time - before.own_time).div_duration_f64(took),
        busiest_thread_share: busiest.div_duration_f64(took).min(1.0),
        other_share: after.other_share_since(&before).clamp(0.0, 1.0),
        leading_share: f64::from(leading) / f64::from(readings),
        throttled_share: f64::from(throttled) / f64::from(readings),
        lags: lags.into_iter().map(lag).collect(),
    })
}

/// Returns the time for which each thread of this process has run or waited for a processor.
fn thread_times() -> BTreeMap<std::ffi::OsString, Duration> {
    let threads = std::fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    let time = |thread: std::fs::DirEntry| {
        let counters = std::fs::read_to_string(thread.path().join("schedstat")).ok()?;
        let nanos = counters.split(' ').take(2).map(|field| field.parse::<u64>().ok());
        Some((thread.file_name(), Duration::from_nanos(nanos.sum::<Option<u64>>()?)))
    };
    threads.filter_map(time).collect()
}
