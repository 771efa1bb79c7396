//! Leases keep pruning away from objects that a backup or a restore is using.
//!
//! A lease is an empty object whose name holds the kind of operation and an expiry time. Each
//! operation first writes its lease and then lists the others, so of two operations that start at
//! once at least one sees the other.
//!
//! | Operation | If it sees another lease |
//! |---|---|
//! | prune | It gives up. |
//! | backup | It waits if that lease is for pruning. |
//! | restore, verify | It does not look. At worst it fails because its backup has just been pruned. |
//!
//! A lease expires by itself, so a killed process blocks nobody for long. This assumes that the
//! clocks of all machines agree to within a minute.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use strandline_disk::runtime;

use crate::format::LEASES;
use crate::{Archive, Error, Progress, Result, format_time, now_ms, random_id};

/// The lifetime of a lease. It covers the renewal interval, one slow request and the clock skew.
const LIFETIME_MS: u64 = 180_000;
const RENEW_AFTER_MS: u64 = 30_000;
/// The interval at which a backup checks whether pruning has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A backup waits this many intervals, which outlasts the lease of a killed process.
const POLLS_MAX: u32 = 480;
/// The most ids in [`RELEASED`]. If the object of an older lease is still there, it blocks this
/// process until it expires.
const RELEASED_MAX: usize = 1024;

/// The ids of leases that this process has released. If the target was unreachable at the release,
/// the lease's object is still there, and the next backup must not wait for a pruning that has
/// ended.
static RELEASED: Mutex<VecDeque<String>> = Mutex::new(VecDeque::new());

fn released() -> std::sync::MutexGuard<'static, VecDeque<String>> {
    RELEASED.lock().unwrap_or_else(PoisonError::into_inner)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Holder {
    Backup,
    Restore,
    Prune,
}

impl Holder {
    fn name(self) -> &'static str {
        match self {
            Holder::Backup => "backup",
            Holder::Restore => "restore",
            Holder::Prune => "prune",
        }
    }
}

/// A lease on an archive. Dropping it releases it.
#[derive(Debug)]
pub(crate) struct Lease {
    archive: Archive,
    holder: Holder,
    id: String,
    /// The keys of the lease's objects, oldest first. Each renewal writes a new object. The
    /// previous one is kept too, because a listing that overlaps a renewal could otherwise miss
    /// both.
    keys: Vec<String>,
    renewed_ms: Option<u64>,
}

/// Splits the name of a lease into its holder, expiry time and id.
fn parse(name: &str) -> Option<(&str, u64, &str)> {
    let mut parts = name.splitn(3, '-');
    Some((parts.next()?, parts.next()?.parse().ok()?, parts.next()?))
}

/// Returns whether the lease object with this name no longer protects anything.
pub(crate) fn has_expired(name: &str) -> bool {
    // An expiry more than two lifetimes ahead was written by a clock that was wrong. It counts as
    // expired, or it would block pruning until then.
    let now_ms = now_ms();
    let valid = now_ms + 1..now_ms + 2 * LIFETIME_MS;
    parse(name).is_some_and(|(_, expiry_ms, _)| !valid.contains(&expiry_ms))
}

impl Lease {
    pub(crate) fn take(archive: &Archive, holder: Holder, progress: &Progress) -> Result<Lease> {
        let archive = archive.clone();
        let id = random_id();
        // A simulation that is replayed in one process draws the same ids again.
        released().retain(|released| *released != id);

        let mut lease = Lease { archive, holder, id, keys: Vec::new(), renewed_ms: None };
        lease.keep(progress)?;
        Ok(lease)
    }

    /// Renews the lease if that is due. Call this before each request.
    pub(crate) fn keep(&mut self, progress: &Progress) -> Result<()> {
        let age_ms = self.renewed_ms.map(|renewed_ms| now_ms().abs_diff(renewed_ms));
        if age_ms.is_some_and(|age_ms| age_ms < RENEW_AFTER_MS) {
            return Ok(());
        }
        match self.holder {
            // A restore must work with credentials that allow only reading.
            Holder::Restore => self.renew().or(Ok(())),
            // This process has stalled for so long that others may have seen its lease expire. A
            // whole backup may have run meanwhile, and refer to objects that are about to be
            // deleted.
            Holder::Prune if age_ms.is_some_and(|age_ms| age_ms > LIFETIME_MS / 2) => {
                let url = self.archive.url().into();
                let reason = "the lease has expired".into();
                Err(Error::Target { operation: "prune", url, reason })
            }
            Holder::Prune => self.renew().and_then(|()| self.check_others()),
            Holder::Backup => self.renew().and_then(|()| self.wait_for_pruning(progress)),
        }
    }

    fn renew(&mut self) -> Result<()> {
        let now_ms = now_ms();
        self.renewed_ms = Some(now_ms);
        let key = format!("{LEASES}/{}-{}-{}", self.holder.name(), now_ms + LIFETIME_MS, self.id);

        // Record the key first, because a request that fails may still have written the object.
        self.keys.push(key.clone());
        self.archive.target.mark(&key)?;

        while self.keys.len() > 2 {
            self.archive.target.delete(&self.keys[0])?;
            self.keys.remove(0);
        }
        Ok(())
    }

    /// Fails with `Error::Busy` if another operation holds a lease that conflicts with this one.
    fn check_others(&self) -> Result<()> {
        for name in self.archive.target.list(LEASES)? {
            // A temporary file is a lease whose write has failed or is still in progress. In the
            // second case, its writer has yet to list the leases, and will see this one.
            if name.ends_with(".tmp") {
                continue;
            }

            let Some((holder, expiry_ms, id)) = parse(&name) else { continue };
            let conflicts = self.holder == Holder::Prune || holder == Holder::Prune.name();
            let is_own = id == self.id || released().iter().any(|own| own == id);
            if conflicts && !is_own && !has_expired(&name) {
                let url = self.archive.url().into();
                let until = format_time(expiry_ms);
                return Err(Error::Busy { url, holder: holder.into(), until });
            }
        }
        Ok(())
    }

    /// Waits until no pruning holds a lease. Pruning sees this lease at its next renewal and stops,
    /// so the wait is short.
    fn wait_for_pruning(&mut self, progress: &Progress) -> Result<()> {
        for _ in 0..POLLS_MAX {
            match self.check_others() {
                Err(Error::Busy { .. }) => runtime::sleep(POLL_INTERVAL),
                checked => return checked,
            }
            // This only checks for cancellation.
            progress.advance(0)?;
            if self.renewed_ms.is_none_or(|renewed_ms| now_ms() > renewed_ms + RENEW_AFTER_MS) {
                self.renew()?;
            }
        }
        self.check_others()
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        // For other processes, a lease that cannot be deleted expires.
        for key in self.keys.iter().rev() {
            if self.archive.target.delete(key).is_err() {
                break;
            }
        }

        // Remember the id even if the deletions have succeeded. On an unmounted target they find
        // nothing to delete, and the objects return with the volume.
        let mut ids = released();
        if ids.len() == RELEASED_MAX {
            ids.pop_front();
        }
        ids.push_back(self.id.clone());
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use strandline_engine::GroupId;

    use super::*;
    use crate::Target;

    fn archive(dir: &Path) -> Archive {
        Target::open(dir.to_str().unwrap()).unwrap().archive("store-1", GroupId::FIRST)
    }

    #[test]
    fn a_process_does_not_wait_for_a_lease_that_it_could_not_delete() {
        for fails_with_error in [true, false] {
            let temp = tempfile::tempdir().unwrap();
            let dir = temp.path().join("target");
            let away = temp.path().join("away");
            let archive = archive(&dir);
            let lease = Lease::take(&archive, Holder::Prune, &Progress::default()).unwrap();

            // Take the target away while the lease is released. The deletion then either fails, or
            // finds nothing, as on an unmounted volume.
            std::fs::rename(&dir, &away).unwrap();
            if fails_with_error {
                std::fs::write(&dir, "not a directory").unwrap();
            }
            drop(lease);
            let _ = std::fs::remove_file(&dir);
            std::fs::rename(&away, &dir).unwrap();

            assert_eq!(archive.target.list(LEASES).unwrap().len(), 1);
            Lease::take(&archive, Holder::Prune, &Progress::default()).unwrap();
        }
    }

    #[test]
    fn the_temporary_file_of_a_failed_write_is_not_a_lease() {
        let temp = tempfile::tempdir().unwrap();
        let archive = archive(temp.path());
        let key = format!("{LEASES}/prune-{}-{}", now_ms() + LIFETIME_MS, random_id());
        let take = || Lease::take(&archive, Holder::Prune, &Progress::default());

        archive.target.put(&format!("{key}.{}.tmp", random_id()), Vec::new()).unwrap();
        take().unwrap();

        archive.target.put(&key, Vec::new()).unwrap();
        assert!(matches!(take(), Err(Error::Busy { .. })));
    }
}
