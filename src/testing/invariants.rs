//! The promises about a store's background work that every simulator checks.
//!
//! - **Health tells the truth.** If the requests of a node have failed or waited for
//!   [`BLAME_WITHIN`], its health names the part at fault. A sound node has no problem.
//! - **Everything resumes.** Once the faults have ended, writes, expiry and the archive catch up
//!   without a call from the program.
//!
//! Each check returns the way in which its promise is broken. The simulator decides when it is due.

use std::time::Duration;

use strandline_engine::Read;

use crate::keys::layout::split_index_key;
use crate::writer::backlog::sweep::expiring_keyspaces;
use crate::{Db, Problem, ProblemKind, Severity};

pub(super) const BLAME_WITHIN: Duration = Duration::from_secs(10);

pub(super) type Verdict = Result<(), String>;

/// Checks the health of a node whose requests have failed for [`BLAME_WITHIN`].
pub(super) fn check_blame(db: &Db, names_fault: impl Fn(&Problem) -> bool) -> Verdict {
    let health = db.health();
    if health.problems.iter().any(|one| one.severity > Severity::Notice && names_fault(one)) {
        return Ok(());
    }
    Err(format!("its requests fail, but its health does not name the cause: {health}"))
}

/// Checks the health of a node that has no fault, apart from those that are `excused`.
pub(super) fn check_sound(db: &Db, excused: &[ProblemKind]) -> Verdict {
    let mut problems = db.health().problems.into_iter();
    let found =
        problems.find(|one| one.severity > Severity::Notice && !excused.contains(&one.kind));
    found.map_or(Ok(()), |problem| Err(format!("it is sound, but reports {problem}")))
}

/// Checks that no key is stored which expires by `time_ms`. It reads the keys themselves, because
/// the index of their deadlines could be what is wrong.
pub(super) fn check_expiry(db: &Db, time_ms: u64) -> Verdict {
    let find = || -> crate::Result<Option<String>> {
        let view = db.store().engine()?.view();
        for (keyspace, layout) in expiring_keyspaces(&view) {
            for row in view.range(keyspace, strandline_engine::Range::all()) {
                let (key, value) = row?;
                if split_index_key(&key).is_none()
                    && layout.deadline_of(&value)?.has_passed(time_ms)
                {
                    return Ok(Some(layout.name().into()));
                }
            }
        }
        Ok(None)
    };

    let found = find().map_err(|error| format!("its keys cannot be read: {error}"))?;
    found.map_or(Ok(()), |name| Err(format!("an expired key of {name} is never deleted")))
}

/// Checks that the scheduled backups, if there are any, can restore the log up to `index`.
#[cfg(feature = "backup")]
pub(super) fn check_archive(db: &Db, index: strandline_engine::Index) -> Verdict {
    let store = db.store();
    let Some(backups) = store.monitor().backups() else { return Ok(()) };
    let _entered = store.runtime().enter();
    let find = || -> crate::Result<_> {
        let writer = store.writer()?;
        let archiver =
            crate::upkeep::backups::open_archiver(&writer, store.location(), backups.target())?;
        let catalog = archiver.archive().catalog()?;
        Ok(catalog.latest().map(|latest| catalog.archived_until(latest).0))
    };

    match find().map_err(|error| format!("its archive cannot be read: {error}"))? {
        Some(archived) if archived >= index => Ok(()),
        Some(archived) => Err(format!("its archive stays at entry {archived}, before {index}")),
        None => Err("it never takes a backup".into()),
    }
}
