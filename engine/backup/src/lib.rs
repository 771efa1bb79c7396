//! Backups of a store to a directory or to S3, a log archive, and point-in-time restore.
//!
//! Programs use this crate through `strandline::backup` and `strandline::replicated`.
//!
//! A *target* is a directory or an S3 prefix, and holds one *archive* for each group of a store. A
//! backup consists of a *base*, which is a checkpoint of the tables, and the log entries from the
//! base up to the backup's index. Its manifest refers to both and is written last, so an
//! interrupted backup does not exist. Objects are shared between backups, but no backup depends on
//! another backup's manifest.
//!
//! ```text
//!             base A                            base B
//!   tables      #                                 #
//!   log         |------|------|------|------|-----|------|------|------>  one timeline
//!   backups       ^ 1                ^ 2            ^ 3                ^ tip
//! ```
//!
//! A *timeline* is an unbroken run of archived entries from one history, and its *tip* is the
//! object that records where it ends. An [`Archiver`] continues the newest timeline only if its own
//! log contains that timeline's last entry, and otherwise starts a new one. A [`Restore`] installs
//! a base and replays the timeline up to the chosen [`Point`].
//!
//! All calls block. `docs/format/backup.md` describes the objects.

mod archive;
mod archiver;
mod clock;
mod details;
mod digest;
mod epochs;
mod error;
mod format;
mod lease;
mod orphans;
mod pipeline;
mod progress;
mod prune;
mod restore;
mod retention;
#[doc(hidden)]
pub mod schedule;
mod snapshot;
mod target;
mod upload;
mod verify;

#[doc(hidden)]
pub use archive::owner::NAME_FILE;
pub use archive::{Archive, Backup, Catalog, EMBEDDED, REPLICATED};
pub use archiver::{Archiver, Created, Embedded, GapMonitor, Source};
pub use details::details_at;
pub use error::{Error, Result};
pub use format::Election;
pub use progress::Progress;
pub use prune::Pruned;
pub use restore::{Point, RESTORED_FILE, Restore, Restored};
pub use retention::Retention;
#[doc(hidden)]
pub use target::Watch;
pub use target::{Key, Target};
pub use verify::Verified;

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use strandline_disk::runtime;

/// Formats milliseconds since the Unix epoch as an RFC 3339 time in UTC.
///
/// ```
/// assert_eq!(strandline_backup::format_time(1500), "1970-01-01T00:00:01.500Z");
/// ```
pub fn format_time(time_ms: u64) -> String {
    /// The end of the year 9999, which is the last time that RFC 3339 can express.
    const TIME_MAX_MS: u64 = 253_402_300_799_999;
    let time = UNIX_EPOCH + Duration::from_millis(time_ms.min(TIME_MAX_MS));
    humantime::format_rfc3339_millis(time).to_string()
}

fn to_ms(time: SystemTime) -> u64 {
    u64::try_from(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis())
        .unwrap_or(u64::MAX)
}

fn now_ms() -> u64 {
    to_ms(UNIX_EPOCH + runtime::since_epoch())
}

/// Returns 16 random hexadecimal digits.
fn random_id() -> String {
    format!("{:016x}", runtime::random())
}
