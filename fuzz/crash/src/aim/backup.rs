//! Aimed crashes during backups, log archiving and pruning. After a crash of the archive's disk,
//! every backup that the archive lists must be restorable, and so must the last commit that was
//! reported as archived.
//!
//! A replay needs the same sequence of disk operations in every run, but a backup has two sources
//! of variation. It reads the store on one thread while another writes the archive, so the archive
//! gets a disk of its own. It also names some objects at random, so the archive is kept to one
//! *timeline*, which is one unbroken run of archived entries. Only the names then differ between
//! runs.
//!
//! `aim::maintain` calls this module after a program's last step. A `Recorder` copies the disk
//! before syncs, and each copy is later crashed and checked against its `Promise`.

use std::path::Path;
use std::sync::Arc;

use strandline_backup::{Archive, Archiver, Embedded, Point, Progress, Retention, Target};
use strandline_disk::SimulatedDisk;
use strandline_engine::GroupId;

use super::copy::{COPY, empty_disk, restore, restore_to};
use super::recorder::{Moment, Promise, Recorder};
use super::store::{ExpectedStore, open_engine};
use crate::outcome::{OrFail, Result};

struct Backups {
    store: ExpectedStore,
    /// The last commit that was reported as archived.
    archived: Option<u64>,
}

impl Promise for Backups {
    fn check(&self, disk: &Arc<SimulatedDisk>) -> Result {
        let archive = archive_on(disk);
        let backups = archive.catalog().or_fail("list the backups")?.backups;
        let listed = backups.iter().map(|backup| (Point::Backup(backup.name()), backup.index().0));

        for (point, position) in listed.chain(self.archived.map(|last| (Point::Latest, last))) {
            let destination = empty_disk(disk);
            restore_to(&destination, &archive, &point)?;
            self.store.durable_to(position).check_at(&destination, COPY)?;
        }
        Ok(())
    }

    /// Another backup could start a second timeline, so the archive is only read.
    fn resume(&self, disk: &Arc<SimulatedDisk>, recorder: &mut Recorder) -> Result {
        self.check(disk)?;
        let same = || Backups { store: self.store.clone(), archived: self.archived };
        recorder.end_call(same(), same());
        Ok(())
    }
}

/// Takes two backups with some log after each, prunes the first, and restores the store.
pub(super) fn back_up_and_restore(
    mut store: ExpectedStore,
    disk: &Arc<SimulatedDisk>,
) -> Result<Vec<Moment>> {
    let target = empty_disk(disk);
    let destination = empty_disk(disk);
    let db = open_engine(disk)?;
    let mut archiver = Archiver::new(Embedded(db.clone()), archive_on(&target));
    let progress = Progress::default();

    let mut recorder = Recorder::of_all(&target, "a backup");
    let mut archived = None;

    // A crash during a call must keep what was archived before it. Once the call has returned, the
    // store's current position must be restorable.
    let mut end_call = |recorder: &mut Recorder, store: &ExpectedStore| {
        let during = Backups { store: store.clone(), archived: archived.replace(store.position()) };
        recorder.end_call(during, Backups { store: store.clone(), archived });
    };

    for _ in 0..2 {
        store.write(&db)?;
        archiver.backup(&progress).or_fail("take a backup")?;
        end_call(&mut recorder, &store);

        store.write(&db)?;
        archiver.archive_log().or_fail("archive the log")?;
        end_call(&mut recorder, &store);
    }
    let mut moments = recorder.finish();

    let mut recorder = Recorder::of_all(&target, "the pruning of backups");

    // `false` means that this is not a dry run.
    archiver
        .archive()
        .prune(Retention::only_newest(1), false, &progress)
        .or_fail("prune the backups")?;
    end_call(&mut recorder, &store);
    moments.extend(recorder.finish());

    moments.extend(restore(store, archive_on(&target), &destination)?);
    Ok(moments)
}

fn archive_on(disk: &SimulatedDisk) -> Archive {
    Target::on_disk(disk.mount(), Path::new("/backups")).archive("store", GroupId::FIRST)
}
