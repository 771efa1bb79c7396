//! The limit of the disk itself: durable overwrites of an existing file, without a store.
//!
//! This is what the WAL does to its preallocated segments, and with the same sync method. The
//! equivalent in fio is `--rw=write --overwrite=1 --direct=1 --sync=dsync`.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use strandline_disk::{Buffer, Disk, DurableWrite, OpenMode, RealDisk, Submitted};
use strandline_toolkit::error::Result;

use crate::measure::{self, Plan, Times};
use crate::{CommonArgs, noise};

/// The length of the file, which is that of a full segment.
const FILE_LEN: u64 = 64 << 20;
/// The smallest and the largest write of the WAL.
const BLOCK_LEN: u64 = 4 << 10;
const GROUP_LEN: u64 = 1 << 20;
/// The most writes that the WAL has in flight.
pub(super) const CONCURRENT_WRITES: usize = 16;
/// Enough large writes in flight to keep a disk busy.
const LARGE_WRITES: usize = 4;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct DiskLimit {
    /// Durable writes of 4 KiB, one at a time.
    pub serial: Speed,
    /// The same with many in flight.
    pub concurrent: Speed,
    /// The bandwidth of large durable writes.
    pub bytes_per_s: f64,
}

impl DiskLimit {
    /// Returns the fraction of the disk's limit that a load uses:
    ///
    /// ```text
    /// max(syncs_per_s / highest sync rate, bytes_per_s / bandwidth)
    /// ```
    ///
    /// For example, 2,000 of 8,000 syncs/s and 50 of 500 MB/s give max(0.25, 0.1) = 0.25. A load
    /// that `is_serial` has only one sync in flight, so its highest sync rate is that of `serial`.
    pub(crate) fn share(&self, syncs_per_s: f64, bytes_per_s: f64, is_serial: bool) -> f64 {
        let concurrent = if is_serial { 0.0 } else { self.concurrent.ops_per_s };
        (syncs_per_s / self.serial.ops_per_s.max(concurrent)).max(bytes_per_s / self.bytes_per_s)
    }
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Speed {
    pub ops_per_s: f64,
    pub p50_us: f64,
    pub p99_us: f64,
    pub p99_9_us: f64,
}

impl Speed {
    pub(super) fn of(times: &Times) -> Speed {
        let [p50_us, p99_us, p99_9_us] = [0.5, 0.99, 0.999].map(|share| times.micros_at(share));
        Speed {
            ops_per_s: times.count() as f64 / times.took.as_secs_f64(),
            p50_us,
            p99_us,
            p99_9_us,
        }
    }
}

/// Makes three measurements, each of which takes `time`.
pub(super) fn limit(common: &CommonArgs, time: Duration) -> Result<DiskLimit> {
    let temp = common.temp_dir(FILE_LEN)?;
    let disk = RealDisk::open(temp.path(), common.sync_method)?;
    let file = disk.open(&temp.path().join("blocks"), OpenMode::CreateLog)?;

    // The first write to a block also allocates it, which the WAL never has to wait for.
    file.allocate(FILE_LEN)?;
    let group = buffer(GROUP_LEN);
    for number in 0..FILE_LEN / GROUP_LEN {
        file.write_at(&group, number * GROUP_LEN)?;
    }
    file.sync()?;

    let speed = |threads: usize, len: u64| -> Result<Speed> {
        let bytes = buffer(len);
        let part = FILE_LEN / threads as u64;
        let times = measure::run(&Plan { threads, time, writes_max: u64::MAX }, |thread| {
            let queue = disk.write_queue()?;
            let file = Arc::clone(&file);
            let bytes = Arc::clone(&bytes);
            Ok(move |id| {
                let offset = thread as u64 * part + id * len % part;
                let write = DurableWrite { id, file: file.clone(), offset, bytes: bytes.clone() };
                Ok(match queue.submit(write) {
                    Submitted::Done(result) => result,
                    Submitted::Queued => {
                        for done in queue.complete() {
                            done.result?;
                        }
                        Ok(())
                    }
                }?)
            })
        })?;
        Ok(Speed::of(&times))
    };
    Ok(DiskLimit {
        serial: speed(1, BLOCK_LEN)?,
        concurrent: speed(CONCURRENT_WRITES, BLOCK_LEN)?,
        bytes_per_s: speed(LARGE_WRITES, GROUP_LEN)?.ops_per_s * GROUP_LEN as f64,
    })
}

fn buffer(len: u64) -> Arc<Buffer> {
    let bytes = noise(len);
    let mut buffer = Buffer::with_capacity(bytes.len());
    buffer.extend(&bytes);
    Arc::new(buffer)
}
