//! Tunes the I/O depth, the group size and the way threads wait, while the log runs. The log's
//! `Core` reports each submission and completion with the time, and asks the tuner whether the next
//! group is due.
//!
//! # Depth
//!
//! The *depth* is the limit on writes in flight. More of them keep the disk busier. Fewer let
//! groups grow, which costs less processor time per record. The best depth depends on the disk, the
//! number of writers and the rest of the machine, so it is found by experiment.
//!
//! Throughput is measured in acknowledged bytes per second, over *windows* of at least 48 completed
//! writes and 8 ms. A *comparison* tests the current depth against a *candidate*, which is half or
//! double that depth:
//!
//! 1. Run one window with the candidate, and compare it with the last window of the current depth.
//! 2. Add 1 to the candidate's *lead* if it was faster, and otherwise subtract 1.
//! 3. At a lead of [`LEAD`], adopt the candidate. Below 0, reject it. Otherwise run one window with
//!    the current depth, and repeat.
//! 4. Pause for some windows before the next comparison. Each rejection lengthens the pause.
//!
//! ```text
//! depth 2 | 4  2  4  2  4 | won three times: 4  4  4 | 8 | lost: 4  4  4  4 ... (longer pause)
//! ```
//!
//! This is a sequential sign test (Wald, "Sequential Analysis", 1947, chapter 5). On a shared
//! machine two windows differ more than two depths do, so one good window must not decide. A worse
//! candidate usually costs only one window.
//!
//! # Yielding
//!
//! The same test decides whether waiting threads yield the processor before they park. With many
//! writers and otherwise idle processors, the write completes while they yield, which saves the
//! expensive wake-ups. If other programs are computing, a yielding thread waits for them. The
//! result applies only under *contention*, which is an average of 12 or more records per write, and
//! is remembered in between. The first contention restarts the search at depth 1 and tries yielding
//! first.
//!
//! # Group size
//!
//! With nothing in flight, a group is submitted at once, apart from the [commit
//! delay](super::commit_delay). Otherwise it waits until it reaches either of these:
//!
//! ```text
//! size = (bytes in flight + bytes pending) / (depth + 1)
//! age  = latency of a write / depth
//! ```
//!
//! The bytes and the latency are moving averages. With depth 2, 96 KiB outstanding and writes of
//! 200 µs, a group is submitted at 32 KiB or after 100 µs.

use std::time::Duration;

/// The completions per window and its minimum duration. Both are large enough to average out noise.
const WINDOW_SYNCS: u32 = 48;
const WINDOW_TIME: Duration = Duration::from_millis(8);

/// The lead in wins that a candidate needs. A candidate that wins 30% of its windows gets there in
/// one comparison of 22, and one that wins 80% in three comparisons of four.
const LEAD: u32 = 3;

/// The shortest and the longest pause between two comparisons of the depth, or two of yielding, in
/// windows. The pause doubles whenever the candidate is rejected.
const PAUSE_MIN: u32 = 3;
const PAUSE_MAX: u32 = 192;

/// If the candidate reaches less than `1 / FAR_DIVISOR` of the current throughput, the pause is
/// multiplied by `FAR_FACTOR` instead of 2, because such a comparison is expensive. On a busy
/// machine, one comparison of yielding costs as much as four windows.
const FAR_DIVISOR: u64 = 3;
const FAR_FACTOR: u32 = 8;

/// The percentage by which a candidate must be better to win a window. A smaller depth needs no
/// margin, because it does the same work with fewer writes.
const GAIN_PERCENT: u64 = 5;

/// The initial depth, if the disk supports it.
const DEPTH_INITIAL: usize = 2;
/// The initial depth under contention, when processors run out before the disk does.
const CONTENDED_DEPTH_INITIAL: usize = 1;

/// The number of records per write from which writers count as contended. With fewer, a processor
/// is idle, and yielding takes longer than parking.
const CONTENTION_MIN: u64 = 12;
/// The fixed-point scale of the smoothed record count.
const RECORDS_SCALE: u64 = 256;

/// The reason why a group was submitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SubmitReason {
    /// Nothing was in flight.
    Idle,
    /// It had reached the target size.
    Size,
    /// It had waited long enough.
    Age,
}

/// The outstanding work at the time of a submission.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Load {
    /// Writes in flight.
    pub in_flight: usize,
    /// Bytes in flight and pending.
    pub outstanding: usize,
}

/// The parameters that are tuned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Setting {
    depth: usize,
    /// Whether waiting threads yield before they park.
    yields: bool,
}

/// The current setting, the measurements behind it, and the running comparison.
#[derive(Debug)]
pub(crate) struct IoDepthTuner {
    /// The most concurrent writes that the disk supports.
    depth_max: usize,
    /// Whether the depth is fixed by an option.
    is_fixed: bool,
    /// The setting in use. During a comparison it may be the candidate.
    setting: Setting,
    /// The smoothed latency of a write.
    sync: Duration,
    /// The smoothed bytes in flight and pending.
    outstanding: u64,
    /// The smoothed records per write, scaled by [`RECORDS_SCALE`].
    records: u64,
    /// When the last write was submitted.
    submitted: Duration,
    window: Window,
    comparison: Option<Comparison>,
    /// The pauses until the next comparison of the depth and of yielding.
    depth_pause: Pause,
    yield_pause: Pause,
    /// Whether the next comparison tries a greater depth.
    up: bool,
    /// The throughput of the current setting's last window, in bytes per second.
    rate: u64,
    /// Whether the last window's throughput was more than twice `rate`, or less than half of it.
    /// One such window is ignored as a brief stall of the disk. Two in a row mean that the load has
    /// changed.
    was_outlier: bool,
    /// Whether threads have ever contended for the log.
    has_seen_contention: bool,
}

/// The measurements of one window.
#[derive(Debug, Default)]
struct Window {
    start: Duration,
    bytes: u64,
    syncs: u32,
    /// The most writes that were in flight at a submission.
    in_flight_max: usize,
    /// Whether a group had to wait because the depth was reached.
    is_saturated: bool,
    /// How often a thread waited. Event loops and futures do not count.
    waits: u64,
}

#[derive(Debug)]
struct Comparison {
    /// The setting from before the comparison.
    present: Setting,
    /// The candidate.
    other: Setting,
    /// The candidate's wins minus its losses.
    lead: u32,
    /// The duration of the current setting's last window.
    took: Duration,
}

/// The result of a comparison for the candidate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Won,
    Lost,
    LostByFar,
}

/// The number of windows between two comparisons.
#[derive(Clone, Copy, Debug)]
struct Pause {
    left: u32,
    len: u32,
}

impl IoDepthTuner {
    /// Creates a tuner for a disk that supports `depth_max` concurrent writes. `fixed` is the depth
    /// to use, or 0 to tune it.
    pub(crate) fn new(depth_max: usize, fixed: usize) -> Self {
        assert!(depth_max > 0, "a disk supports at least one write");
        let depth = if fixed > 0 { fixed } else { DEPTH_INITIAL }.min(depth_max);
        Self {
            depth_max,
            is_fixed: fixed > 0,
            setting: Setting { depth, yields: false },
            sync: Duration::ZERO,
            outstanding: 0,
            records: 0,
            submitted: Duration::ZERO,
            window: Window::default(),
            comparison: None,
            depth_pause: Pause::SHORTEST,
            yield_pause: Pause::SHORTEST,
            up: false,
            rate: 0,
            was_outlier: false,
            has_seen_contention: false,
        }
    }

    /// The most concurrent writes that the disk supports.
    pub(crate) fn depth_max(&self) -> usize {
        self.depth_max
    }

    /// The depth in use.
    pub(crate) fn depth(&self) -> usize {
        self.setting.depth
    }

    /// Whether a waiting thread should yield before it parks. Each call counts as one wait.
    pub(crate) fn yields(&mut self) -> bool {
        self.window.waits += 1;
        self.setting.yields && self.is_contended()
    }

    /// Whether there are enough writers to keep all processors busy.
    fn is_contended(&self) -> bool {
        self.records >= CONTENTION_MIN * RECORDS_SCALE
    }

    /// Whether another write may be submitted.
    pub(crate) fn has_room(&self, in_flight: usize) -> bool {
        in_flight < self.depth()
    }

    /// The reason to submit a group of `len` bytes now, if there is one. A caller has waited for it
    /// since `opened`.
    pub(crate) fn is_due(
        &self,
        now: Duration,
        in_flight: usize,
        len: usize,
        opened: Duration,
    ) -> Option<SubmitReason> {
        let parts = u32::try_from(self.depth()).unwrap_or(u32::MAX);
        if in_flight == 0 {
            Some(SubmitReason::Idle)
        } else if len >= self.target_len() {
            Some(SubmitReason::Size)
        } else if now.saturating_sub(opened) > self.sync / parts {
            Some(SubmitReason::Age)
        } else {
            None
        }
    }

    /// The size that a group should reach while other writes are in flight, in bytes.
    pub(crate) fn target_len(&self) -> usize {
        let groups = u64::try_from(self.depth()).unwrap_or(u64::MAX).saturating_add(1);
        usize::try_from(self.outstanding / groups).unwrap_or(usize::MAX)
    }

    /// Records that a group is waiting only because the depth has been reached.
    pub(crate) fn mark_saturated(&mut self) {
        self.window.is_saturated = true;
    }

    /// Records a submission. `load` includes it.
    pub(crate) fn submitted(&mut self, now: Duration, load: Load) {
        let outstanding = u64::try_from(load.outstanding).unwrap_or(u64::MAX);
        self.outstanding = smoothed(self.outstanding, outstanding);
        // Restart the window after an idle period, which says nothing about the depth.
        let was_idle = load.in_flight <= 1 && now.saturating_sub(self.submitted) > WINDOW_TIME;
        if was_idle {
            self.records = 0;
        }
        if self.window.syncs == 0 || was_idle {
            self.window = Window { start: now, ..Window::default() };
        }
        self.window.in_flight_max = self.window.in_flight_max.max(load.in_flight);
        self.submitted = now;
    }

    /// Records a completion that made `bytes` bytes in `records` records durable.
    pub(crate) fn completed(&mut self, now: Duration, took: Duration, bytes: u64, records: u32) {
        let nanos = |duration: Duration| u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        self.sync = Duration::from_nanos(smoothed(nanos(self.sync), nanos(took)));
        self.records = smoothed(self.records, u64::from(records) * RECORDS_SCALE);
        self.window.bytes += bytes;
        self.window.syncs += 1;
        let lasted = now.saturating_sub(self.window.start);
        // A candidate that is this much slower needs no full window.
        let is_slow = |comparison: &Comparison| {
            self.setting == comparison.other && lasted > 4 * comparison.took
        };
        let is_over =
            self.window.syncs >= WINDOW_SYNCS || self.comparison.as_ref().is_some_and(is_slow);
        if is_over && lasted >= WINDOW_TIME {
            let micros = u64::try_from(lasted.as_micros()).unwrap_or(u64::MAX).max(1);
            let rate = self.window.bytes.saturating_mul(1_000_000) / micros;
            let ended =
                std::mem::replace(&mut self.window, Window { start: now, ..Window::default() });
            self.window_ended(rate, lasted, &ended);
        }
    }

    /// Continues or starts a comparison after a window with a throughput of `rate` bytes per
    /// second.
    fn window_ended(&mut self, rate: u64, lasted: Duration, window: &Window) {
        // Count waiting threads and not records, because a few threads may append many records
        // each.
        if !self.has_seen_contention && window.waits >= u64::from(window.syncs) * CONTENTION_MIN {
            return self.restart_for_contention(rate);
        }
        if let Some(comparison) = self.comparison.take() {
            return self.continue_comparison(comparison, rate, lasted);
        }
        let is_outlier = rate > self.rate.saturating_mul(2) || rate < self.rate / 2;
        let was_outlier = std::mem::replace(&mut self.was_outlier, is_outlier);
        if is_outlier && !was_outlier {
            return;
        }
        if is_outlier {
            // The load has changed, so earlier results are less reliable.
            self.depth_pause = Pause::SHORTEST;
            self.yield_pause = Pause::SHORTEST;

            // Stop yielding if the throughput has fallen, as it does when the processors get busy.
            self.setting.yields &= rate > self.rate;
        }
        self.rate = rate;
        self.depth_pause.pass();
        self.yield_pause.pass();
        if let Some(other) = self.next_to_try(window) {
            self.comparison =
                Some(Comparison { present: self.setting, other, lead: 0, took: lasted });
            self.setting = other;
        }
    }

    /// Restarts the search at the first contention. Results for fewer threads do not apply.
    fn restart_for_contention(&mut self, rate: u64) {
        let depth = if self.is_fixed { self.depth() } else { CONTENDED_DEPTH_INITIAL };
        self.setting = Setting { depth, yields: false };
        self.comparison = None;
        self.depth_pause = Pause::SHORTEST;
        self.yield_pause = Pause::OVER;
        self.rate = rate;
        self.was_outlier = false;
        self.has_seen_contention = true;
    }

    /// The next candidate, if a comparison is due and the last window suggests that it could
    /// matter.
    fn next_to_try(&self, seen: &Window) -> Option<Setting> {
        let present = self.setting;
        if self.yield_pause.left == 0 && seen.waits > 0 && self.is_contended() {
            return Some(Setting { yields: !present.yields, ..present });
        }
        let depth = self.other_depth(seen).filter(|_| self.depth_pause.left == 0)?;
        Some(Setting { depth, ..present })
    }

    fn other_depth(&self, seen: &Window) -> Option<usize> {
        let present = self.depth();
        let greater = (present * 2).min(self.depth_max);
        let smaller = present / 2;
        // A greater depth can matter only if a group had to wait for the limit, and a smaller one
        // only if more writes than that were in flight.
        let up = seen.is_saturated && greater > present;
        let down = smaller > 0 && seen.in_flight_max > smaller;
        match (up, down) {
            _ if self.is_fixed => None,
            (true, _) if self.up || !down => Some(greater),
            (_, true) => Some(smaller),
            _ => None,
        }
    }

    /// Evaluates a window of the running comparison.
    fn continue_comparison(&mut self, mut comparison: Comparison, rate: u64, lasted: Duration) {
        if self.setting == comparison.present {
            self.setting = comparison.other;
            self.rate = rate;
            comparison.took = lasted;
        } else {
            let percent =
                if comparison.other.depth < comparison.present.depth { 0 } else { GAIN_PERCENT };
            let has_won = rate > self.rate.saturating_add(self.rate / 100 * percent);
            match comparison.lead.checked_add_signed(if has_won { 1 } else { -1 }) {
                None if rate < self.rate / FAR_DIVISOR => {
                    return self.end(&comparison, Outcome::LostByFar);
                }
                None => return self.end(&comparison, Outcome::Lost),
                Some(LEAD) => return self.end(&comparison, Outcome::Won),
                Some(lead) => {
                    self.setting = comparison.present;
                    comparison.lead = lead;
                }
            }
        }
        self.comparison = Some(comparison);
    }

    fn end(&mut self, comparison: &Comparison, outcome: Outcome) {
        let is_better = outcome == Outcome::Won;
        self.setting = if is_better { comparison.other } else { comparison.present };
        if comparison.other.depth == comparison.present.depth {
            return self.yield_pause.begin(outcome);
        }
        self.depth_pause.begin(outcome);
        // Continue in the same direction after a win, and reverse after a loss.
        self.up = (comparison.other.depth > comparison.present.depth) == is_better;
    }
}

impl Pause {
    const SHORTEST: Self = Self { left: PAUSE_MIN, len: PAUSE_MIN };
    const OVER: Self = Self { left: 0, len: PAUSE_MIN };

    /// Starts the pause after a comparison.
    fn begin(&mut self, outcome: Outcome) {
        self.len = match outcome {
            Outcome::Won => PAUSE_MIN,
            Outcome::Lost => (self.len * 2).min(PAUSE_MAX),
            Outcome::LostByFar => (self.len * FAR_FACTOR).min(PAUSE_MAX),
        };
        self.left = self.len;
    }

    /// Counts one window.
    fn pass(&mut self) {
        self.left = self.left.saturating_sub(1);
    }
}

/// An exponential moving average with weight 1/8. The first sample replaces the initial 0.
fn smoothed(old: u64, new: u64) -> u64 {
    if old == 0 { new } else { old - old / 8 + new / 8 }
}

#[cfg(test)]
mod tests;
