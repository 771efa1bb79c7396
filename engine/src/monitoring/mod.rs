//! The rules by which the library and the server decide that a store needs attention.
//!
//! Both report the same conditions at the same thresholds, each in its own words. Nothing here
//! reads or writes a file, so it also works while the disk hangs.

mod histogram;
#[cfg(feature = "metrics")]
pub mod metrics;
mod writes;

use strandline_wal::{Space, Tail};

use crate::Engine;

pub use crate::types::requests::{COPIES, InFlight, Requests, own_copy};
pub use crate::types::stage;
pub use histogram::{BOUNDS_US, Histogram, bucket_of};
pub use writes::{WriteWaits, WriteWatch};

/// A replica that lacks this many bytes lags. Ordinary bursts stay far below it.
pub const LAG_BYTES_MAX: u64 = 16 << 20;
/// A certificate should be replaced when it has fewer days left.
pub const CERTIFICATE_DAYS_MIN: i64 = 14;
/// A disk is low if less than a tenth is free, and less than this or the size of the node's data.
/// The second condition keeps a small store on a large shared disk quiet.
const DISK_FREE_MIN: u64 = 256 << 20;
/// A disk is slow if the median sync takes this long.
const SLOW_SYNC_MS: u64 = 250;
/// A disk is also slow if a write has waited this long. At `Durability::Memory`, writes normally
/// wait up to two seconds on a healthy disk.
const STALLED_MS: u64 = 3000;

/// Returns whether a volume of `total` bytes will soon be too full for `stored` bytes of data.
pub fn is_low(free: u64, total: u64, stored: u64) -> bool {
    free < (total / 10).min(stored.max(DISK_FREE_MIN))
}

/// Returns the time that a sync takes, if the disk is slow. `median_us` is that of the latest
/// syncs, and `stalled_ms` is the time for which the log has had entries to sync without making
/// progress.
pub fn slow_sync_ms(median_us: Option<u64>, stalled_ms: u64) -> Option<u64> {
    let median_ms = median_us.map(|us| us / 1000).filter(|ms| *ms >= SLOW_SYNC_MS);
    median_ms.max(Some(stalled_ms).filter(|ms| *ms >= STALLED_MS))
}

/// The state of a store's disk and files.
#[derive(Clone, Debug)]
pub struct Faults {
    /// Whether writes that add data are refused for lack of space.
    pub is_disk_full: bool,
    /// The error that has stopped writes.
    pub failure: Option<String>,
    /// The corruption that has not been repaired yet.
    pub corruption: Option<String>,
    /// The number of repairs since the store was opened.
    pub repairs: u64,
    /// The size of the tables, the value files and the log.
    pub stored_bytes: u64,
}

impl Faults {
    /// Examines an engine. `stopped` is the error that has stopped its log, which its owner knows.
    pub fn of(engine: &Engine, stopped: Option<String>) -> Self {
        let (tree, log) = engine.stats();
        let finding = || engine.findings().first().map(ToString::to_string);
        let stall = || Some(format!("tables cannot be written ({})", engine.stall_error()?));
        Self {
            is_disk_full: log.space == Space::Full,
            failure: stopped.or_else(stall),
            repairs: u64::from(engine.rebuilt().is_some()) + tree.scrub_repairs,
            stored_bytes: tree.stored_bytes() + log.live_bytes,
            corruption: tree.compaction_error.or_else(finding),
        }
    }
}

/// Logs what recovery found. A write torn by a crash is indistinguishable from corruption.
pub fn log_recovery(db: &Engine) {
    if db.recovery().has_skipped_damage {
        tracing::warn!(
            "the log is damaged where it holds no entry that the tables lack; no write is lost, \
             but check or replace the disk"
        );
    }

    if db.recovery().proven_loss().is_some() {
        tracing::error!(
            last = db.recovery().last.0,
            "the disk has lost synced writes at the end of the log, so check or replace it; the \
             replica fetches them from its peers, and needs `cluster recover` (`Node::recover` in the \
             library) if it is the only voter"
        );
    } else if let Tail::Suspect { path, offset, first } = &db.recovery().tail {
        tracing::warn!(
            file = %path.display(),
            offset,
            "the log ends before position {first}: either a crash interrupted the write that \
             follows, or an acknowledged write there is corrupt"
        );
    } else if !db.recovery().closed {
        tracing::info!(
            last = db.log().last().0,
            "the log had not been closed: the process or machine crashed, or the disk lost the end \
             of the log"
        );
    }
    if let Some(corruption) = db.rebuilt() {
        tracing::error!(%corruption, "the state is corrupt; it is being rebuilt from the log");
    }
}
