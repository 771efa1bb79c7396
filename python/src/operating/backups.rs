//! Takes, lists, verifies, prunes and restores backups.
//!
//! A target has one *archive* for each store of a node. The calls on a target cover all of them.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pyo3::prelude::*;
use strandline::backup::{self, Backup, Key, Point, Progress, Retention, Target};
use strandline::{Error, replicated};
use strandline_disk::sync::lock;

use super::Fields;
use crate::arguments::{Seconds, Unsigned};
use crate::errors::Result;
use crate::store::{Shared, Store};
use crate::waiting::{in_thread, in_thread_or_cancel};

/// Runs `work` on another thread, and cancels it after Ctrl-C.
fn cancellable<T: Send + 'static>(
    py: Python<'_>,
    work: impl FnOnce(&Progress) -> Result<T> + Send + 'static,
) -> Result<T> {
    let progress = Arc::new(Progress::default());
    let own = Arc::clone(&progress);
    in_thread_or_cancel(
        py,
        move || work(&own),
        || {
            progress.cancel();
            true
        },
    )
}

fn seconds(time_ms: u64) -> f64 {
    Duration::from_millis(time_ms).as_secs_f64()
}

/// `until` is the position and the time up to which the log after the backup is archived.
fn describe<'py>(
    py: Python<'py>,
    backup: &Backup,
    store: u64,
    until: (u64, u64),
) -> Result<Fields<'py>> {
    Ok(fields!(py, backup; ;
        name = backup.name(),
        store = store,
        time = seconds(backup.time_ms()),
        position = backup.position(),
        table_bytes = backup.table_bytes(),
        archived_position = until.0,
        archived_time = seconds(until.1)
    ))
}

/// A directory or a prefix in S3, and the key of its backups. It is opened for each call, because
/// that can wait too.
#[pyclass(frozen, module = "strandline._native")]
#[derive(Clone)]
pub(crate) struct Backups {
    url: String,
    key: Option<Key>,
}

impl Backups {
    fn target(&self) -> backup::Result<Target> {
        Ok(Target::open(&self.url)?.with_key(self.key.clone()))
    }
}

#[pymethods]
impl Backups {
    #[new]
    fn new(url: String, key: Option<&[u8]>) -> Result<Self> {
        Target::check_url(&url)?;
        Ok(Self { url, key: key.map(Key::new).transpose()? })
    }

    fn stores(&self, py: Python<'_>) -> Result<Vec<String>> {
        let this = self.clone();
        in_thread(py, move || {
            let stores = this.target()?.stores()?;
            Ok(stores.iter().map(|archives| archives[0].store_url().to_owned()).collect())
        })
    }

    fn list<'py>(&self, py: Python<'py>) -> Result<Vec<Fields<'py>>> {
        let this = self.clone();
        let listed = in_thread(py, move || {
            let archives = match this.target()?.only_store() {
                Err(backup::Error::NoBackup(_)) => Vec::new(),
                archives => archives?,
            };
            let mut listed = Vec::new();
            for archive in &archives {
                let catalog = archive.catalog()?;
                for backup in &catalog.backups {
                    let (index, time_ms) = catalog.archived_until(backup);
                    let until = (archive.position_at(backup, index)?, time_ms);
                    listed.push((backup.clone(), archive.group().0, until));
                }
            }
            Ok(listed)
        })?;

        listed.iter().map(|(backup, store, until)| describe(py, backup, *store, *until)).collect()
    }

    /// Returns the numbers of backups and of objects, and the problems.
    fn verify(&self, py: Python<'_>) -> Result<(usize, usize, Vec<String>)> {
        let this = self.clone();
        cancellable(py, move |progress| {
            let mut sum = (0, 0, Vec::new());
            for archive in this.target()?.only_store()? {
                let verified = archive.verify(progress)?;
                sum.0 += verified.backups;
                sum.1 += verified.objects;
                sum.2.extend(verified.problems.iter().map(ToString::to_string));
            }
            Ok(sum)
        })
    }

    /// Returns the names of the expired backups, and the numbers of kept ones and of objects.
    fn prune(
        &self,
        py: Python<'_>,
        keep: Unsigned<usize>,
        every: Seconds,
        is_dry_run: bool,
    ) -> Result<(Vec<String>, usize, usize)> {
        let this = self.clone();
        cancellable(py, move |progress| {
            let mut sum = (Vec::new(), 0, 0);
            for archive in this.target()?.only_store()? {
                let pruned = archive.prune(
                    Retention { every: every.0, keep: keep.0 },
                    is_dry_run,
                    progress,
                )?;
                sum.0.extend(pruned.expired);
                sum.1 += pruned.kept;
                sum.2 += pruned.objects;
            }
            Ok(sum)
        })
    }

    /// Returns the names of the stores of a cluster that had no backup.
    fn restore(
        &self,
        py: Python<'_>,
        path: PathBuf,
        is_replicated: bool,
        point: &str,
    ) -> Result<Vec<String>> {
        let this = self.clone();
        let point: Point = point.parse()?;
        in_thread(py, move || {
            if is_replicated {
                return Ok(replicated::restore(&this.target()?, path, &point)?.missing);
            }
            Ok(backup::restore(&this.target()?, path, &point).map(|_| Vec::new())?)
        })
    }
}

#[pyclass(frozen, module = "strandline._native")]
pub(crate) struct Archiver {
    /// Its calls block, so its lock is taken only without the GIL. A child of `fork` is refused
    /// before that. It is `None` once it is closed.
    archiver: Arc<Mutex<Option<backup::Archiver>>>,
    store: Arc<Shared>,
}

impl Archiver {
    fn call<T: Send + 'static>(
        &self,
        py: Python<'_>,
        work: impl FnOnce(&mut backup::Archiver, &Progress) -> backup::Result<T> + Send + 'static,
    ) -> Result<T> {
        self.store.db()?;
        let archiver = Arc::clone(&self.archiver);
        cancellable(py, move |progress| {
            Ok(work(lock(&archiver).as_mut().ok_or(Error::Closed)?, progress)?)
        })
    }
}

#[pymethods]
impl Archiver {
    #[new]
    fn new(py: Python<'_>, store: &Store, backups: &Backups) -> Result<Self> {
        let db = store.0.db()?;
        if store.0.origin.is_read_only {
            return Err(Error::ReadOnly.into());
        }
        let backups = backups.clone();
        let archiver = in_thread(py, move || Ok(db.archiver(&backups.target()?)?))?;
        Ok(Self { archiver: Arc::new(Some(archiver).into()), store: Arc::clone(&store.0) })
    }

    fn backup<'py>(&self, py: Python<'py>) -> Result<Fields<'py>> {
        let (store, backup) = self.call(py, |archiver, progress| {
            Ok((archiver.archive().group().0, archiver.backup(progress)?.backup))
        })?;
        describe(py, &backup, store, (backup.position(), backup.time_ms()))
    }

    fn archive_log(&self, py: Python<'_>) -> Result<()> {
        self.call(py, |archiver, _| {
            // A new archiver continues the log of an earlier one, as after a restart.
            if archiver.times_ms().is_none() {
                archiver.resume()?;
            }
            archiver.archive_log()
        })
    }

    /// An interrupted call may still be running. It then holds the last reference.
    fn close(&self, py: Python<'_>) {
        if !self.store.is_inherited() {
            py.detach(|| drop(self.archiver.try_lock().map(|mut archiver| archiver.take())));
        }
    }
}
