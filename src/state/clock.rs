//! Notices when the clock by which keys expire is set back. `Store::now_ms` passes each reading
//! through here, and `Statistics::clock_set_back` reports the largest step.
//!
//! The store follows such a clock, once it has deleted the keys that it has
//! [seen as expired](strandline_engine::SeenExpired).
//!
//! The exception is a store that has run commands. Their time must never run backwards, and must
//! agree with expiry, so such a store has a [`TimeFloor`]. Only `Db::reset_time` lowers it.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use strandline_disk::runtime::Runtime;

/// A lower bound for the store's time, which each command raises to its own time.
///
/// The bound rises at 90 % of the speed of the steady clock. Keys therefore go on expiring while the
/// wall clock is behind, and the wall clock catches up in the end:
///
/// ```text
/// floor = time of the latest command + 0.9 * time since it was seen
/// ```
///
/// For example, if the clock is set back by 2 s, the floor applies for 20 s.
pub(crate) struct TimeFloor {
    runtime: Runtime,
    epoch: Instant,
    /// The floor at `epoch`, in tenths of a millisecond. All floors rise at the same speed, so the
    /// highest one is the one that is highest at `epoch`.
    origin: AtomicI64,
}

/// The value of `TimeFloor::origin` before the first command.
const NO_FLOOR: i64 = i64::MIN;

impl Default for TimeFloor {
    fn default() -> Self {
        let runtime = Runtime::current();
        Self { epoch: runtime.now(), runtime, origin: AtomicI64::new(NO_FLOOR) }
    }
}

impl TimeFloor {
    /// Notes that a command has had the time `time_ms`.
    pub(crate) fn raise(&self, time_ms: u64) {
        let origin = time_ms.cast_signed().saturating_mul(10).saturating_sub(self.rise());
        self.origin.fetch_max(origin, Ordering::AcqRel);
    }

    /// Forgets the times of all commands so far.
    pub(crate) fn clear(&self) {
        self.origin.store(NO_FLOOR, Ordering::Release);
    }

    /// Returns the later of `wall_ms` and the floor.
    pub(crate) fn lift(&self, wall_ms: u64) -> u64 {
        match self.origin.load(Ordering::Acquire) {
            NO_FLOOR => wall_ms,
            origin => {
                wall_ms.max(u64::try_from(origin.saturating_add(self.rise()) / 10).unwrap_or(0))
            }
        }
    }

    /// Returns by how many tenths of a millisecond a floor has risen since `epoch`.
    fn rise(&self) -> i64 {
        (self.runtime.since(self.epoch).as_micros() * 9 / 1000) as i64
    }
}

/// Compares each reading of a clock with the earlier ones.
#[derive(Default)]
pub(crate) struct ClockWatch {
    latest_ms: AtomicU64,
    set_back_ms: AtomicU64,
}

impl ClockWatch {
    /// Returns the time that `read` gives, in milliseconds.
    pub(crate) fn observe(&self, read: impl FnOnce() -> u64) -> u64 {
        // The latest time is loaded before the clock is read. In the other order, a later reading
        // by another thread could come in between, and look like a step back.
        let latest_ms = self.latest_ms.load(Ordering::Acquire);
        let now_ms = read();

        // Most calls write nothing, so readers on different cores do not slow each other down.
        if now_ms > latest_ms {
            self.latest_ms.fetch_max(now_ms, Ordering::Release);
        } else if latest_ms - now_ms > self.set_back_ms.load(Ordering::Relaxed) {
            self.set_back_ms.fetch_max(latest_ms - now_ms, Ordering::Relaxed);
        }
        now_ms
    }

    /// Returns the most by which a reading has been behind an earlier one.
    pub(crate) fn set_back(&self) -> Duration {
        Duration::from_millis(self.set_back_ms.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use strandline_disk::SimulatedDisk;

    use super::*;
    use crate::testing::TestDisk;

    #[test]
    fn the_statistics_show_that_a_read_has_used_an_earlier_time_than_another() {
        let db = TestDisk::new(SimulatedDisk::new(1)).open("/db").unwrap();
        let now_ms = db.store().now_ms();
        drop(db.snapshot());
        assert_eq!(db.statistics().unwrap().clock_set_back, Duration::ZERO);

        db.store().clock.observe(|| now_ms + 60_000);
        drop(db.snapshot());
        assert!(db.statistics().unwrap().clock_set_back > Duration::from_secs(59));
    }

    #[test]
    fn a_reset_returns_a_local_store_to_its_clock() {
        let db = crate::Db::temporary().unwrap();
        let later_ms = db.store().now_ms() + 1_000_000_000;
        db.store().writer().unwrap().machine().time_floor().raise(later_ms);
        assert!(db.store().now_ms() >= later_ms);

        db.reset_time().unwrap();
        assert!(db.store().now_ms() < later_ms);
    }

    /// The executor runs the reset, because a command has started it.
    #[test]
    #[cfg(feature = "replicated")]
    fn a_reset_returns_a_cluster_of_one_to_its_clock_for_good() {
        use crate::api::replicated::NodeOptions;

        struct Time;
        impl crate::Machine for Time {
            type Command = ();
            type Reply = std::time::SystemTime;
            type Error = crate::Error;

            fn apply(&self, tx: &mut crate::Transaction, (): ()) -> crate::Result<Self::Reply> {
                Ok(tx.now())
            }
        }

        let dir = tempfile::tempdir().unwrap();
        let address = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let address = address.to_string();
        let open = || {
            let node = NodeOptions::new(&address, &address).init(true);
            crate::Db::options().replicated(node).open(dir.path()).unwrap()
        };
        let is_ahead = |db: &crate::Db| {
            let time = db.register(Time).unwrap().execute(&()).unwrap();
            time > std::time::SystemTime::now() + Duration::from_secs(3600)
        };

        let db = open();
        assert!(!is_ahead(&db));
        let later_ms = db.store().now_ms() + 1_000_000_000;
        db.store().writer().unwrap().machine().time_floor().raise(later_ms);
        assert!(is_ahead(&db));
        db.close().unwrap();

        let db = open();
        assert!(is_ahead(&db));
        db.reset_time().unwrap();
        assert!(!is_ahead(&db));
        db.close().unwrap();
        assert!(!is_ahead(&open()));
    }

    #[test]
    fn a_floor_holds_the_time_until_the_wall_clock_has_caught_up() {
        let mut floor = TimeFloor::default();
        assert_eq!(floor.lift(5), 5);

        floor.raise(1_000_000);
        floor.raise(7);
        assert!(floor.lift(5) >= 1_000_000);

        floor.epoch -= Duration::from_secs(10);
        assert!(floor.lift(5) >= 1_009_000, "keys go on expiring");
        assert_eq!(floor.lift(2_000_000), 2_000_000);
    }

    #[test]
    fn overlapping_readings_are_no_step_back() {
        let watch = ClockWatch::default();

        // The outer call reads 8, but another call reads 9 and finishes first.
        watch.observe(|| watch.observe(|| 9) - 1);
        assert_eq!(watch.set_back(), Duration::ZERO);
    }
}
