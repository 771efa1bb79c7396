//! Restores [postponed](super::expiry) expiry times while the import still follows the source, so
//! that the final cutover (the *switch*) need not visit every key.
//!
//! A key can expire too early in the destination only if its real time is *near*, that is, within
//! [`NEAR_MS`] of now. Only near times therefore have to stay postponed:
//!
//! 1. Once the import has caught up, a scan gives every key its real time, unless that is near.
//! 2. A key that the source changes later is visited again, and treated in the same way.
//! 3. The restored times are kept in a [`Schedule`]. When one becomes near, it is postponed again.
//! 4. The switch restores the near times, and those of hash fields.
//!
//! If the import stalls until a restored time has passed, the key may have expired in the
//! destination although the source has extended its life. The import then takes a new snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::progress_bar;
use strandline_client::Reply;
use strandline_redis::executor::postponed::original;
use strandline_replication::cluster::SlotSet;

use super::compare::{self, BATCH_KEYS, CLOCK_SKEW_MS};
use super::destination::{Destination, Scan, command};
use super::places::{Change, Place, Places, batches};
use super::schedule::Schedule;
use super::source::Endpoint;
use super::{Options, Report, expiry, now_ms, refused};

/// Times within this many milliseconds stay postponed. It exceeds the longest wait for a write.
const NEAR_MS: i64 = 120_000;
/// The changed keys are visited at this interval.
const VISIT_INTERVAL: Duration = Duration::from_secs(1);

/// The meaning of a real time in the keys that are visited.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RealTime {
    /// The schedule has it.
    Scheduled,
    /// It can come from another key, so the schedule may lack it.
    Unscheduled,
    /// It belongs to a key that `--merge` has found, and must stay as it is.
    Foreign,
}

enum Stage {
    /// All times are postponed.
    CatchingUp,
    Scanning(Scan),
    Prepared,
}

pub(super) struct Times<'a> {
    args: &'a Options,
    /// The slots whose keys belong to this import.
    slots: &'a SlotSet,
    /// The source, if it replicates relative times. The lag has made those late, so it is asked.
    old: Option<Destination>,
    stage: Stage,
    schedule: Schedule,
    /// While the scan repeats after `SWAPDB`, the earliest real time that the schedule had.
    unscheduled_ms: Option<i64>,
    /// The keys that have changed since the last visit.
    changed: BTreeMap<Place, RealTime>,
    visited: Instant,
    /// The keys whose times the switch must restore.
    near: Places,
}

impl<'a> Times<'a> {
    pub(super) fn new(args: &'a Options, source: &Endpoint, slots: &'a SlotSet) -> Result<Self> {
        let mut source = Destination::of_source(source)?;

        Ok(Times {
            args,
            slots,
            old: source.is_old().then_some(source),
            stage: Stage::CatchingUp,
            schedule: Schedule::create(args.temp_dir.clone().unwrap_or_else(std::env::temp_dir))?,
            unscheduled_ms: None,
            changed: BTreeMap::new(),
            visited: Instant::now(),
            near: Places::default(),
        })
    }

    pub(super) fn is_prepared(&self) -> bool {
        matches!(self.stage, Stage::Prepared)
    }

    /// Notes a command that is about to be applied.
    pub(super) fn note(&mut self, change: &Change, report: &mut Report) {
        let hashes = &mut report.postponed_hashes;
        match change {
            Change::Moves(places) if places.iter().any(|place| hashes.contains(place)) => {
                for place in places {
                    hashes.insert(place.clone());
                }
            }
            Change::Swaps if !hashes.is_empty() => hashes.overflow(),
            _ => {}
        }

        match change {
            Change::Swaps => {
                let known = self.unscheduled_ms.into_iter().chain(self.schedule.first());
                self.unscheduled_ms = known.min();
                self.stage = Stage::CatchingUp;
            }
            // The scan will find these keys.
            _ if matches!(self.stage, Stage::CatchingUp) => {}
            Change::Writes(places) => {
                for place in places {
                    self.changed.entry(place.clone()).or_insert(RealTime::Scheduled);
                }
            }
            Change::Moves(places) => {
                self.changed
                    .extend(places.iter().map(|place| (place.clone(), RealTime::Unscheduled)));
            }
        }
    }

    /// Does the work that is due, and continues the scan if the import has caught up. It must be
    /// called after each series of commands.
    pub(super) fn step(
        &mut self,
        has_caught_up: bool,
        destination: &mut Destination,
    ) -> Result<()> {
        check_ahead(self.unscheduled_ms)?;
        // A key that has got the time of another must be found before that time is due.
        let is_due = self.schedule.first().is_some_and(|ms| ms < now_ms() + NEAR_MS);
        if is_due || self.visited.elapsed() >= VISIT_INTERVAL {
            self.visit_changed(destination)?;
        }

        while let Some(first_ms) = self.schedule.first().filter(|ms| *ms < now_ms() + NEAR_MS) {
            let end_ms = now_ms() + NEAR_MS;
            let due = std::iter::from_fn(|| self.schedule.pop_before(end_ms).transpose());
            let due = due.take(BATCH_KEYS).collect::<Result<Vec<_>>>()?;
            for (database, keys) in batches(due) {
                self.visit(database, &keys, RealTime::Scheduled, destination)?;
            }
            check_ahead(Some(first_ms))?;
        }

        match &mut self.stage {
            Stage::CatchingUp if has_caught_up => {
                self.stage = Stage::Scanning(destination.begin_scan()?);
            }
            Stage::Scanning(scan) if has_caught_up => match destination.next_page(scan)? {
                Some((database, keys)) => {
                    let real =
                        if self.args.merge { RealTime::Foreign } else { RealTime::Unscheduled };
                    self.visit(database, &expiry::in_slots(&keys, self.slots), real, destination)?;
                }
                None => {
                    self.stage = Stage::Prepared;
                    check_ahead(self.unscheduled_ms.take())?;
                }
            },
            _ => {}
        }
        Ok(())
    }

    fn visit_changed(&mut self, destination: &mut Destination) -> Result<()> {
        self.visited = Instant::now();
        let changed = std::mem::take(&mut self.changed);

        for real in [RealTime::Scheduled, RealTime::Unscheduled] {
            let places = changed.iter().filter(|(_, kind)| **kind == real);
            for (database, keys) in batches(places.map(|(place, _)| place.clone())) {
                self.visit(database, &keys, real, destination)?;
            }
        }
        Ok(())
    }

    /// Makes the near times of `keys` postponed, and the others real.
    fn visit(
        &mut self,
        database: u64,
        keys: &[Vec<u8>],
        real: RealTime,
        destination: &mut Destination,
    ) -> Result<()> {
        destination.select(database)?;
        let near_ms = now_ms() + NEAR_MS;
        let mut distant = Vec::new();

        for (key, time) in keys.iter().zip(destination.read(b"PEXPIRETIME", keys)?) {
            let Reply::Integer(time) = time else {
                return Err(refused(format!("cannot read an expiry time: {time:?}")));
            };
            let place = (database, key.clone());
            self.near.remove(&place);
            match original(time) {
                Some(real_ms) if real_ms < near_ms => self.near.insert(place),
                Some(real_ms) => distant.push((place.1, real_ms)),
                None if time < 0 || real == RealTime::Foreign => {}
                None if time < near_ms => {
                    set_time(key, expiry::postpone(key, time)?, destination)?;
                    self.near.insert(place);
                }
                None if real == RealTime::Unscheduled => self.schedule.push(time, place)?,
                None => {}
            }
        }

        // If an old source does not answer, the switch asks it again.
        let is_known = ask_times(self.old.as_mut(), database, &mut distant).is_ok();
        for (key, real_ms) in distant {
            if is_known && real_ms >= near_ms {
                set_time(&key, real_ms, destination)?;
                self.schedule.push(real_ms, (database, key))?;
            } else {
                self.near.insert((database, key));
            }
        }
        destination.flush()
    }

    /// Restores the remaining times. No command of the source may follow.
    pub(super) fn finish(
        mut self,
        source: &Endpoint,
        destination: &mut Destination,
        report: &mut Report,
    ) -> Result<()> {
        let hashes = &mut report.postponed_hashes;
        // The old connection may have been closed while it was idle.
        let mut old = self.old.take().map(|_| Destination::of_source(source)).transpose()?;
        if !self.is_prepared() || self.near.has_overflowed() || hashes.has_overflowed() {
            return restore_all(self.args, old, self.slots, destination, !hashes.is_empty());
        }

        let places: BTreeSet<_> = self.changed.into_keys().chain(self.near.take()).collect();
        for (database, keys) in batches(places) {
            destination.select(database)?;
            restore(old.as_mut(), database, &keys, destination)?;
        }
        for (database, keys) in batches(hashes.take()) {
            destination.select(database)?;
            expiry::restore_fields(destination, &keys)?;
        }
        destination.flush()
    }
}

/// Fails if a key with this real time may have expired in the destination.
fn check_ahead(time_ms: Option<i64>) -> Result<()> {
    if time_ms.is_none_or(|time_ms| time_ms > now_ms() + CLOCK_SKEW_MS) {
        return Ok(());
    }
    let reason = "the import was held up so long that keys may have expired too early".into();
    Err(Error::Resync { reason })
}

/// Restores the real times of all keys in `slots`, and those of their fields if any has one.
pub(super) fn restore_all(
    args: &Options,
    mut old: Option<Destination>,
    slots: &SlotSet,
    destination: &mut Destination,
    has_fields: bool,
) -> Result<()> {
    let bar = progress_bar(args.json).with_message("restoring the expiry times");

    destination.scan_databases(|destination, database, keys| {
        let keys = expiry::in_slots(keys, slots);
        restore(old.as_mut(), database, &keys, destination)?;
        if has_fields {
            expiry::restore_fields(destination, &keys)?;
        }
        bar.tick();
        Ok(())
    })?;
    bar.finish_and_clear();
    Ok(())
}

/// Restores the real times of `keys`, which are in the selected database.
fn restore(
    old: Option<&mut Destination>,
    database: u64,
    keys: &[Vec<u8>],
    destination: &mut Destination,
) -> Result<()> {
    let mut postponed = expiry::postponed_keys(destination, keys)?;
    ask_times(old, database, &mut postponed)?;
    for (key, time_ms) in &postponed {
        set_time(key, *time_ms, destination)?;
    }
    Ok(())
}

/// Replaces the times of keys by those that an `old` source has for them.
fn ask_times(
    old: Option<&mut Destination>,
    database: u64,
    times: &mut [(Vec<u8>, i64)],
) -> Result<()> {
    let Some(source) = old else { return Ok(()) };
    source.select(database)?;

    let keys: Vec<_> = times.iter().map(|(key, _)| key.clone()).collect();
    for ((_, time_ms), asked) in times.iter_mut().zip(compare::expiry_times(source, &keys)?) {
        *time_ms = asked.unwrap_or(*time_ms);
    }
    Ok(())
}

fn set_time(key: &[u8], time_ms: i64, destination: &mut Destination) -> Result<()> {
    destination.write(command(&[b"PEXPIREAT", key, time_ms.to_string().as_bytes()]), 0)
}
