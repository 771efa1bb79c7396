//! How many durable writes are in flight at once, how large a group has grown when it goes, and how threads
//! wait: found while the log runs.
//!
//! More writes in flight keep the disk busier; fewer let groups grow, so that a write carries more
//! records and costs less processor time for each. Which is better depends on the disk, on how many
//! wait and on what the rest of the machine does, so it is tried: now and then the neighbouring depth
//! (half or twice) takes turns with the present one, a window of completions each. Each of its windows is
//! won or lost against the one before, by the bytes that were acknowledged per second. It takes the place of
//! the present one when it leads by some wins, and the trial ends as soon as it is behind: a sequential sign
//! test (Wald, "Sequential Analysis", 1947, chapter 5). On a shared machine two windows differ by more than
//! two depths do, so no single one may decide; and what is worse costs one window, as a rule.
//!
//! ```text
//! depth 2 | 4  2  4  2  4 | won three times: 4  4  4 | 8 | lost: 4  4  4  4 ... (twice as long until the next trial)
//! ```
//!
//! In the same way it is tried whether threads that wait give way to others for a moment before they sleep. Where
//! many append and nobody else wants the processors, all have had their turn by the time that the write is
//! done, and nobody has to be woken, which is the dearest part of an acknowledgement. Where others compute,
//! who gives way waits for them. What was found is kept while the crowd is away, and holds for crowds only.
//! The first crowd begins anew, with one write in flight, and tries giving way before all else.
//!
//! The target size follows from the depth: what is in flight and waiting, shared out between the
//! groups in flight and the one that fills. It is a function of what it is told: time is passed in.
//! Nothing here is ever waited for: with nothing in flight a group goes at once, unless those who were just
//! answered [are about to join it](crate::write::commit_delay).

use std::time::Duration;

/// Completions in a window, and how long it lasts at the least: enough that chance evens out.
const WINDOW_SYNCS: u32 = 48;
const WINDOW_TIME: Duration = Duration::from_millis(8);

/// By how many wins the other setting must lead. One that wins three windows of ten gets there in one trial of twenty-two,
/// one that wins eight in three of four.
const LEAD: u32 = 3;

/// Windows until the next trial of the same kind: doubled whenever the present setting was confirmed.
const PAUSE_MIN: u32 = 3;
const PAUSE_MAX: u32 = 192;

/// A setting that does less than this part of what the present one does has lost by far, and the pause grows by that factor: where
/// others compute, a trial of giving way costs as much as four windows.
const FAR_PART: u64 = 3;
const FAR_FACTOR: u32 = 8;

/// By how many percent a window must be better to win. Not one of a smaller depth: it does the same with fewer writes.
const GAIN_PERCENT: u64 = 5;

/// The depth to begin with, if the disk bears it.
const DEPTH_FIRST: usize = 2;
/// The one that a crowd of threads begins with: it lacks processors sooner than writes in flight.
const DEPTH_FIRST_OF_CROWD: usize = 1;

/// Records of a write from which on those who wait for them are a crowd. Fewer leave a processor idle, and it takes
/// longer to give way to nobody than to sleep.
const CROWD: u64 = 12;
/// Records are smoothed in so many parts of one.
const PARTS: u64 = 256;

/// Why a group was submitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Why {
    /// Nothing was in flight.
    Idle,
    /// It had reached the target size.
    Size,
    /// It had waited for long enough.
    Age,
}

/// What is in flight and waits.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Load {
    /// Writes in flight.
    pub flights: usize,
    /// Bytes in flight and pending.
    pub outstanding: usize,
}

/// What is found by trial.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Setting {
    depth: usize,
    /// Whether threads that wait give way before they sleep.
    gives_way: bool,
}

/// See the module's documentation.
#[derive(Debug)]
pub(crate) struct Pacing {
    /// What the disk bears.
    depth_max: usize,
    /// Whether no other depth is tried.
    is_fixed: bool,
    /// What is in force; during a trial it may be the other one.
    setting: Setting,
    /// How long a write takes, smoothed.
    sync: Duration,
    /// Bytes in flight and pending, smoothed.
    outstanding: u64,
    /// Records of a write, smoothed, in [`PARTS`].
    records: u64,
    /// When the last write was submitted.
    submitted: Duration,
    window: Window,
    trial: Option<Trial>,
    /// Until the next trial of a depth, and of the other way to wait.
    depth_pause: Pause,
    way_pause: Pause,
    /// Whether the next trial of a depth is of a greater one.
    up: bool,
    /// The rate of the last window of the setting in force.
    rate: u64,
    /// Whether the last one was quite another: the load has changed, or the disk has only stalled for a moment.
    was_other: bool,
    /// Whether a crowd of threads has ever waited.
    has_met_crowd: bool,
}

#[derive(Debug, Default)]
struct Window {
    start: Duration,
    bytes: u64,
    syncs: u32,
    /// Most writes in flight when one was submitted.
    flights_max: usize,
    /// Whether something waited for the depth.
    is_bound: bool,
    /// How often a thread waited, and not an event loop or a task.
    waits: u64,
}

#[derive(Debug)]
struct Trial {
    present: Setting,
    other: Setting,
    /// Windows that the other one has won, less those that it has lost.
    lead: u32,
    /// How long the last window of the present setting took.
    took: Duration,
}

/// How a trial has ended, for the other setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Won,
    Lost,
    LostByFar,
}

/// The windows between two trials.
#[derive(Clone, Copy, Debug)]
struct Pause {
    left: u32,
    len: u32,
}

impl Pacing {
    /// For a disk that bears this depth. `fixed` is 0 if the depth is to be found, `iops_max` is 0 for
    /// no bound.
    pub(crate) fn new(depth_max: usize, fixed: usize) -> Self {
        assert!(depth_max > 0, "a disk bears one write at least");
        let depth = if fixed > 0 { fixed } else { DEPTH_FIRST }.min(depth_max);
        Self {
            depth_max,
            is_fixed: fixed > 0,
            setting: Setting { depth, gives_way: false },
            sync: Duration::ZERO,
            outstanding: 0,
            records: 0,
            submitted: Duration::ZERO,
            window: Window::default(),
            trial: None,
            depth_pause: Pause::SHORTEST,
            way_pause: Pause::SHORTEST,
            up: false,
            rate: 0,
            was_other: false,
            has_met_crowd: false,
        }
    }

    /// What the disk bears.
    pub(crate) fn depth_max(&self) -> usize {
        self.depth_max
    }

    /// The depth in force.
    pub(crate) fn depth(&self) -> usize {
        self.setting.depth
    }

    /// Whether threads that wait give way to others before they sleep: asked by one that does.
    pub(crate) fn gives_way(&mut self) -> bool {
        self.window.waits += 1;
        self.setting.gives_way && self.has_crowd()
    }

    /// Whether so many wait that the processors have no rest.
    fn has_crowd(&self) -> bool {
        self.records >= CROWD * PARTS
    }

    /// Whether one more write may go beside those in flight.
    pub(crate) fn has_room(&self, flights: usize) -> bool {
        flights < self.depth()
    }

    /// Why a group of `len` bytes that somebody has waited for since `opened` is to go now, if it is.
    pub(crate) fn is_due(
        &self,
        now: Duration,
        flights: usize,
        len: usize,
        opened: Duration,
    ) -> Option<Why> {
        let parts = u32::try_from(self.depth()).unwrap_or(u32::MAX);
        if flights == 0 {
            Some(Why::Idle)
        } else if len >= self.target_len() {
            Some(Why::Size)
        } else if now.saturating_sub(opened) > self.sync / parts {
            Some(Why::Age)
        } else {
            None
        }
    }

    /// How large a group grows while others are in flight, in bytes.
    pub(crate) fn target_len(&self) -> usize {
        let groups = u64::try_from(self.depth()).unwrap_or(u64::MAX).saturating_add(1);
        usize::try_from(self.outstanding / groups).unwrap_or(usize::MAX)
    }

    /// Something waits although nothing may go: the depth is a bound.
    pub(crate) fn is_bound(&mut self) {
        self.window.is_bound = true;
    }

    /// A write was submitted; `load` counts it.
    pub(crate) fn submitted(&mut self, now: Duration, load: Load) {
        let outstanding = u64::try_from(load.outstanding).unwrap_or(u64::MAX);
        self.outstanding = smoothed(self.outstanding, outstanding);
        // A log that was at rest begins a window anew: the rest is no doing of the depth.
        let is_rested = load.flights <= 1 && now.saturating_sub(self.submitted) > WINDOW_TIME;
        if is_rested {
            self.records = 0;
        }
        if self.window.syncs == 0 || is_rested {
            self.window = Window { start: now, ..Window::default() };
        }
        self.window.flights_max = self.window.flights_max.max(load.flights);
        self.submitted = now;
    }

    /// A write has ended that took `took`, and so many bytes and records have become durable by it.
    pub(crate) fn completed(&mut self, now: Duration, took: Duration, bytes: u64, records: u32) {
        let nanos = |duration: Duration| u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        self.sync = Duration::from_nanos(smoothed(nanos(self.sync), nanos(took)));
        self.records = smoothed(self.records, u64::from(records) * PARTS);
        self.window.bytes += bytes;
        self.window.syncs += 1;
        let lasted = now.saturating_sub(self.window.start);
        // What is so much slower needs no further proof.
        let is_slow = |trial: &Trial| self.setting == trial.other && lasted > 4 * trial.took;
        let is_over = self.window.syncs >= WINDOW_SYNCS || self.trial.as_ref().is_some_and(is_slow);
        if is_over && lasted >= WINDOW_TIME {
            let micros = u64::try_from(lasted.as_micros()).unwrap_or(u64::MAX).max(1);
            let rate = self.window.bytes.saturating_mul(1_000_000) / micros;
            let ended =
                std::mem::replace(&mut self.window, Window { start: now, ..Window::default() });
            self.window_ended(rate, lasted, &ended);
        }
    }

    fn window_ended(&mut self, rate: u64, lasted: Duration, window: &Window) {
        // By those who wait, not by their records: a few may append many each.
        if !self.has_met_crowd && window.waits >= u64::from(window.syncs) * CROWD {
            return self.meet_crowd(rate);
        }
        if let Some(trial) = self.trial.take() {
            return self.go_on(trial, rate, lasted);
        }
        let is_other = rate > self.rate.saturating_mul(2) || rate < self.rate / 2;
        let was_other = std::mem::replace(&mut self.was_other, is_other);
        if is_other && !was_other {
            return;
        }
        if is_other {
            // Another load: what was found is worth less.
            (self.depth_pause, self.way_pause) = (Pause::SHORTEST, Pause::SHORTEST);
            self.setting.gives_way &= rate > self.rate;
        }
        self.rate = rate;
        self.depth_pause.pass();
        self.way_pause.pass();
        if let Some(other) = self.next_to_try(window) {
            self.trial = Some(Trial { present: self.setting, other, lead: 0, took: lasted });
            self.setting = other;
        }
    }

    /// The first crowd of threads has come: what was found for fewer says nothing of it.
    fn meet_crowd(&mut self, rate: u64) {
        let depth = if self.is_fixed { self.depth() } else { DEPTH_FIRST_OF_CROWD };
        (self.setting, self.trial) = (Setting { depth, gives_way: false }, None);
        (self.depth_pause, self.way_pause) = (Pause::SHORTEST, Pause::OVER);
        (self.rate, self.was_other, self.has_met_crowd) = (rate, false, true);
    }

    /// What else is due to be tried, and would make a difference by what was seen last.
    fn next_to_try(&self, seen: &Window) -> Option<Setting> {
        let present = self.setting;
        if self.way_pause.left == 0 && seen.waits > 0 && self.has_crowd() {
            return Some(Setting { gives_way: !present.gives_way, ..present });
        }
        let depth = self.other_depth(seen).filter(|_| self.depth_pause.left == 0)?;
        Some(Setting { depth, ..present })
    }

    fn other_depth(&self, seen: &Window) -> Option<usize> {
        let present = self.depth();
        let (greater, smaller) = ((present * 2).min(self.depth_max), present / 2);
        let up = seen.is_bound && greater > present;
        let down = smaller > 0 && seen.flights_max > smaller;
        match (up, down) {
            _ if self.is_fixed => None,
            (true, _) if self.up || !down => Some(greater),
            (_, true) => Some(smaller),
            _ => None,
        }
    }

    /// A window of a trial has ended.
    fn go_on(&mut self, mut trial: Trial, rate: u64, lasted: Duration) {
        if self.setting == trial.present {
            (self.setting, self.rate, trial.took) = (trial.other, rate, lasted);
        } else {
            let percent = if trial.other.depth < trial.present.depth { 0 } else { GAIN_PERCENT };
            let has_won = rate > self.rate.saturating_add(self.rate / 100 * percent);
            match trial.lead.checked_add_signed(if has_won { 1 } else { -1 }) {
                None if rate < self.rate / FAR_PART => return self.end(&trial, Outcome::LostByFar),
                None => return self.end(&trial, Outcome::Lost),
                Some(LEAD) => return self.end(&trial, Outcome::Won),
                Some(lead) => (self.setting, trial.lead) = (trial.present, lead),
            }
        }
        self.trial = Some(trial);
    }

    fn end(&mut self, trial: &Trial, outcome: Outcome) {
        let is_better = outcome == Outcome::Won;
        self.setting = if is_better { trial.other } else { trial.present };
        if trial.other.depth == trial.present.depth {
            return self.way_pause.begin(outcome);
        }
        self.depth_pause.begin(outcome);
        // In the same direction once more if that was right.
        self.up = (trial.other.depth > trial.present.depth) == is_better;
    }
}

impl Pause {
    const SHORTEST: Self = Self { left: PAUSE_MIN, len: PAUSE_MIN };
    const OVER: Self = Self { left: 0, len: PAUSE_MIN };

    /// A trial has ended.
    fn begin(&mut self, outcome: Outcome) {
        self.len = match outcome {
            Outcome::Won => PAUSE_MIN,
            Outcome::Lost => (self.len * 2).min(PAUSE_MAX),
            Outcome::LostByFar => (self.len * FAR_FACTOR).min(PAUSE_MAX),
        };
        self.left = self.len;
    }

    /// A window has ended.
    fn pass(&mut self) {
        self.left = self.left.saturating_sub(1);
    }
}

/// An eighth of the way from `old` to `new`; all of it from nothing.
fn smoothed(old: u64, new: u64) -> u64 {
    if old == 0 { new } else { old - old / 8 + new / 8 }
}

#[cfg(test)]
mod tests;
