//! Writers that are infinitely fast, on a slow disk and in virtual time.
//!
//! Three heavy writers write whenever they owe no pause, and a light one writes every 20 ms. The
//! background work runs only while all of them wait, and takes the time that the disk needs for it.
//! Halfway through, the disk becomes four times slower.
//!
//! This tests the throttle. It must slow the writers down so evenly that no pause is long, and that
//! the store never stalls.

use std::sync::Arc;
use std::time::Duration;

use strandline_disk::Disk;
use strandline_disk::simulated::{Random, SimulatedDisk};
use strandline_engine::{Batch, Durability, Engine, Pause, Result, Stats, Worked};

use super::{KEYSPACE, defaults, open, work};

const DISK_SPEED: u64 = 16 << 20;
const MEMTABLE_SIZE: usize = 256 << 10;
const PAIR_LEN: usize = 200;
const HEAVY_PAIRS: usize = 20;
/// The load writes this many new pairs, and then overwrites as many.
pub(crate) const PAIRS: u64 = 60_000;
const LIGHT_INTERVAL: Duration = Duration::from_millis(20);

/// The bounds on one pause. At the lower speed, a merge of the whole store takes six times as long
/// as `HEAVY_PAUSE_MAX`.
const HEAVY_PAUSE_MAX: Duration = Duration::from_millis(500);
const LIGHT_PAUSE_MAX: Duration = Duration::from_millis(10);

/// The most runs that a read may meet in level 0. Writers stop at 24.
const LEVEL_0_RUNS_MAX: usize = 18;

struct Writer {
    pairs: usize,
    interval: Duration,
    pause: Option<Pause>,
    /// When it next writes or looks at its pause.
    wakes_at: Duration,
    /// The sleeps of its current pause, added up.
    slept: Duration,
}

struct Run {
    disk: Arc<SimulatedDisk>,
    engine: Engine,
    random: Random,
    written: u64,
}

/// The statistics after the load, after the overwrites, and once compaction is idle.
pub(crate) type Phases = [Stats; 3];

impl Run {
    /// Lets `writer` continue. Returns the reason if it has been stopped for too long.
    fn resume(&mut self, writer: &mut Writer) -> Result<Option<String>> {
        if let Some(time) = writer.pause.as_mut().and_then(Pause::next_sleep) {
            writer.wakes_at = self.disk.now() + time;
            writer.slept += time;
            let pause_max = if writer.pairs == 1 { LIGHT_PAUSE_MAX } else { HEAVY_PAUSE_MAX };
            let reason = || format!("{} pairs have waited {:?}", writer.pairs, writer.slept);
            return Ok((writer.slept > pause_max).then(reason));
        }

        writer.pause = None;
        writer.slept = Duration::ZERO;
        if self.engine.stalled() {
            return Ok(Some("the store has stalled".into()));
        }

        let mut batch = Batch::new();
        let mut value = [0; PAIR_LEN];
        for _ in 0..writer.pairs {
            self.random.fill(&mut value);
            // The multiplication scatters the keys, so that all flushes overlap.
            let key = (self.written % PAIRS).wrapping_mul(0x9E37_79B9_7F4A_7C15);
            batch.put(KEYSPACE, &key.to_le_bytes(), &value[8..])?;
            self.written += 1;
        }

        // Near the limit, a store without threads makes its writers work, which would hide a stall.
        let slices = self.engine.stats().0.slices;
        self.engine.write(&batch, Durability::Disk)?;
        if self.engine.stats().0.slices != slices {
            return Ok(Some("the store has nearly stalled".into()));
        }

        writer.pause = self.engine.pause_for(writer.pairs * PAIR_LEN);
        if writer.pause.is_none() {
            writer.wakes_at = self.disk.now() + writer.interval;
        }
        Ok(None)
    }

    /// Runs the writers until `end` pairs have been written.
    fn write_until(&mut self, end: u64, writers: &mut [Writer]) -> Result<Option<String>> {
        while self.written < end {
            let next = writers.iter_mut().min_by_key(|writer| writer.wakes_at).unwrap();
            let now = self.disk.now();
            if next.wakes_at <= now {
                if let Some(reason) = self.resume(next)? {
                    return Ok(Some(reason));
                }
                continue;
            }

            if self.engine.work()? == Worked::Idle {
                self.disk.advance_clock(next.wakes_at - now);
            }
            if self.engine.stats().0.level_0_runs > LEVEL_0_RUNS_MAX {
                return Ok(Some("level 0 is nearly full".into()));
            }
        }
        Ok(None)
    }
}

/// Runs one seed.
pub(crate) fn run(seed: u64) -> std::result::Result<Phases, String> {
    let text = |error: strandline_engine::Error| error.to_string();
    let mut options = defaults();
    options.wal.segment_size = 1 << 20;
    options.engine.memtable_size = MEMTABLE_SIZE;
    options.engine.table_size = MEMTABLE_SIZE as u64 / 2;

    let disk = SimulatedDisk::new(seed);
    let engine = open(&disk, &options).map_err(text)?;
    let mut run = Run { disk, engine, random: Random::new(seed), written: 0 };
    let writer = |pairs, interval| {
        let zero = Duration::ZERO;
        Writer { pairs, interval, pause: None, wakes_at: zero, slept: zero }
    };
    let heavy = || writer(HEAVY_PAIRS, Duration::ZERO);
    let mut writers = [heavy(), heavy(), heavy(), writer(1, LIGHT_INTERVAL)];

    let mut phase = |speed, end| {
        run.disk.set_write_speed(Some(speed));
        match run.write_until(end, &mut writers).map_err(text)? {
            Some(reason) => {
                Err(format!("{reason} after {} pairs: {:?}", run.written, run.engine.stats().0))
            }
            None => Ok(run.engine.stats().0),
        }
    };
    let loaded = phase(DISK_SPEED, PAIRS)?;
    let overwritten = phase(DISK_SPEED / 4, 2 * PAIRS)?;

    run.engine.flush().map_err(text)?;
    for _ in 0..5 {
        run.disk.advance_clock(Duration::from_secs(1));
        work(&run.engine).map_err(text)?;
    }
    Ok([loaded, overwritten, run.engine.stats().0])
}
