//! Writes backups and the log archive of one store.
//!
//! A backup consists of a *base*, which is a checkpoint of the tables, and the log after it. The
//! archived entries of one history form a *timeline*, whose *tip* is the object that records where
//! it ends. The archiver has no schedule of its own: its owner calls both operations.
//!
//! A backup does not pause writes. `Archiver::backup` takes these steps:
//!
//! 1. Confirm that the store is *current*: it has applied every acknowledged write.
//! 2. Choose the base: that of the previous backup, or a new checkpoint.
//! 3. Take a view. Its index is the index of the backup.
//! 4. Take a lease, which keeps pruning away.
//! 5. Upload the list of the keys that have changed, by which a restore checks its result (see
//!    `digest`). For a new base, upload the chunks of its files that the archive lacks.
//! 6. Archive the log, at least up to the index of the view.
//! 7. Check that all objects exist and are durable, and only then write the manifest.
//! 8. Name the backup in the tip.
//!
//! A small change can make compaction rewrite many tables. A backup therefore keeps the base of the
//! previous one while the log since that base is short, and then uploads only the new entries.
//!
//! Between backups, `Archiver::archive_log` uploads new entries in segments, and then replaces the
//! timeline's tip.
//!
//! Nothing locks an archive against a second writer. After a failover, two replicas may append to
//! one timeline at once, which is harmless because they have the same committed entries. Before it
//! appends, an archiver compares a *fingerprint*, a short hash of an entry, to check that the
//! timeline has the same history as its own log. If not, it leaves the timeline and reports
//! `Error::Gap`, and its next backup starts a new one. The module `owner` keeps the copy of a
//! directory out of the original's archive.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use strandline_disk::runtime;
use strandline_engine::{Checkpoint, Engine, Entry, Epochs, Index, LogHold};
use strandline_wal::Lsn;

use crate::clock::SKEW_MAX_MS;
use crate::error::unless_damaged;
use crate::format::{
    self, BACKUPS, Base, CHUNKS, Check, Election, LOG, Manifest, NO_FINGERPRINT, SEGMENT_LEN,
    Segment, SegmentName, Tip,
};
use crate::lease::{Holder, Lease};
use crate::snapshot::Snapshot;
use crate::upload::{self, Uploader};
use crate::{
    Archive, Backup, Catalog, EMBEDDED, Error, Progress, Result, Retention, digest, now_ms,
    random_id,
};

/// A base is reused while `bytes of log after it <= bytes of the base / LOG_PER_BASE_DIVISOR`, so a
/// base of 10 GiB is reused for 2.5 GiB of log. This bounds the replay in a restore.
const LOG_PER_BASE_DIVISOR: u64 = 4;
/// The most checks in a manifest. The backup after that replaces them with one, which covers all
/// changes since the base.
const CHECKS_MAX: usize = 256;
/// The log is archived before its interval has passed once the WAL has written more than
/// `Engine::reader_share / EARLY_ARCHIVE_DIVISOR` bytes since the last time.
const EARLY_ARCHIVE_DIVISOR: u64 = 4;
/// How long applied entries may take to become readable in the log.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);
/// An entry is assumed to be committed within this many milliseconds after its time.
const COMMIT_DELAY_MAX_MS: u64 = 600_000;
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How often `Archiver::read_applied` tries to finish within one millisecond of the clock.
const READ_ATTEMPTS_MAX: usize = 8;
/// A rival (see `Archiver::has_rival`) counts as gone when it has not been noticed for this long.
const RIVAL_GONE_AFTER: Duration = Duration::from_secs(300);

/// The last restorable entry while no backup is known. No log is trimmed past it, so it shows no
/// gap.
const NO_BACKUP_YET: u64 = u64::MAX;
/// The position of a hold that lets the whole log be trimmed.
const HOLD_NOTHING: Index = Index(u64::MAX);

/// A store that can be backed up.
pub trait Source: Send {
    /// The store's engine.
    fn engine(&self) -> &Engine;

    /// Names the state machine. Only the same program can restore the backup.
    fn program(&self) -> &str;

    /// Returns the *details*: facts that the restoring program needs and that are not in the log,
    /// such as a cluster's groups and users. They are saved in each manifest, and with the log when
    /// they have changed. See [`details_at`](crate::details_at).
    fn details(&self) -> serde_json::Value {
        serde_json::Value::Null
    }

    /// Waits until the store has applied every write that was acknowledged before the call.
    ///
    /// # Errors
    ///
    /// The reason why that cannot be confirmed.
    fn confirm(&self) -> std::result::Result<(), String> {
        Ok(())
    }

    /// Returns the index of the last entry in the WAL that is committed and durable. It must also
    /// make sure that all applied entries become durable soon, because the archiver waits for that.
    fn committed(&self) -> Index;

    /// Flushes the applied entries to tables, so that a new base includes them. It may give up
    /// early, in which case the backup needs more of the log.
    ///
    /// # Errors
    ///
    /// If the store fails.
    fn flush(&self) -> Result<()> {
        Ok(self.engine().flush()?)
    }

    /// The clock that stamps the entries, in milliseconds since the Unix epoch.
    fn now_ms(&self) -> u64 {
        now_ms()
    }

    /// Returns the length of the prefix of a saved machine state that a restore must remove.
    fn replication_state_len(&self, _machine_state: &[u8]) -> usize {
        0
    }

    /// Returns the positions by which users know the applied entries. By default they are the
    /// indexes.
    fn epochs(&self) -> Epochs {
        Epochs::default()
    }

    /// Returns the election of a replica's flushed entry, if it is known.
    fn election_at(&self, _index: Index) -> Option<Election> {
        None
    }

    /// Returns whether a replica's group has been rebuilt from a survivor since `term`, which gives
    /// up entries on purpose.
    fn is_rebuilt_since(&self, _term: u64) -> bool {
        false
    }

    /// Returns the time of the last recovery in which the cluster went on without the majority of
    /// its nodes, or 0 if there was none. It is `None` outside a cluster, or if it is unknown.
    fn recovery_ms(&self) -> Option<u64> {
        None
    }
}

/// A standalone store without a state machine.
#[derive(Debug)]
pub struct Embedded(pub Engine);

impl Source for Embedded {
    fn engine(&self) -> &Engine {
        &self.0
    }

    fn program(&self) -> &str {
        EMBEDDED
    }

    fn committed(&self) -> Index {
        // If the sync fails, the entries never become durable, and the caller reports that.
        let _ = self.0.log().sync();
        self.0.applied().min(self.0.durable())
    }
}

/// A backup that has just been completed.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Created {
    /// The backup.
    pub backup: Backup,
    /// The bytes of tables and log that were uploaded for it.
    pub uploaded_bytes: u64,
}

/// The timeline that an archiver appends to.
#[derive(Clone)]
struct Timeline {
    id: String,
    tip: Tip,
    /// The time of its newest backup. Without one, the timeline cannot be restored.
    backup_time_ms: Option<u64>,
    /// The tip that this archiver last wrote or checked while its store was current. As long as the
    /// target has the same one, no other archiver has added to the timeline.
    written: Option<Tip>,
}

/// The base and the checks that a backup takes over from the previous one.
struct Inherited {
    base: Base,
    checks: Vec<Check>,
    /// The digest of the base and the checks.
    digest: u64,
}

impl Inherited {
    fn unchecked(base: Base) -> Inherited {
        Inherited { digest: digest::of_base(&base), base, checks: Vec::new() }
    }

    /// Returns the index up to which the digest covers the data.
    fn index(&self) -> Index {
        Index(self.checks.last().map_or(self.base.index, |check| check.index))
    }

    /// Adds a check with its result, unless the last one is at the same index.
    fn add(&mut self, check: Check, state: u64) {
        assert!(check.index >= self.index().0, "a restore makes the checks in order");
        if self.checks.last().is_none_or(|last| last.index < check.index) {
            self.digest = digest::extend(self.digest, check.index, state);
            self.checks.push(check);
        }
    }
}

/// The last applied entry, and the times between which it was read.
struct Applied {
    index: u64,
    /// If the store `is_current`, every write that was acknowledged before this time is included.
    started_ms: u64,
    /// All entries up to `index` had been committed by this time.
    ended_ms: u64,
    is_current: bool,
}

/// Whether archiving ends with writing the tip.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TipWrite {
    Now,
    /// The caller is taking a backup, which ends with writing the tip.
    Later,
}

/// Shows a gap in the archive to another thread, even while the [`Archiver`] hangs in its target.
/// After a gap, newer writes cannot be restored until the next backup.
#[derive(Clone, Debug)]
pub struct GapMonitor {
    /// The last entry that can be restored, or `NO_BACKUP_YET`.
    restorable: Arc<AtomicU64>,
    /// The last entry that was found to name ingested tables, or 0.
    ingestion: Arc<AtomicU64>,
}

impl GapMonitor {
    /// Returns the last entry that can be restored, if the next one cannot be archived. That
    /// happens if the log of `db` has been trimmed past it, or if it is an ingestion, whose data is
    /// in tables and not in the log. The next complete backup ends the gap.
    pub fn gap(&self, db: &Engine) -> Option<Index> {
        // Read the start of the log first. In the other order, entries could be archived and
        // trimmed between the two reads, which would look like a gap.
        let first = db.log().first().0;
        let last = self.restorable.load(Ordering::Acquire);
        let needs_tables = last < self.ingestion.load(Ordering::Acquire);
        (needs_tables || first > last.saturating_add(1)).then_some(Index(last))
    }
}

/// Backs up one store to one archive.
///
/// While it exists, the store keeps the log entries that are not archived yet, up to 4 GiB or about
/// half of the free disk space. Call [`archive_log`](Archiver::archive_log) regularly to allow
/// restores to any point.
pub struct Archiver {
    source: Box<dyn Source>,
    archive: Archive,
    timeline: Option<Timeline>,
    /// The details that this archiver has last saved with the log. Setting this to `Null` makes it
    /// save them again.
    details: serde_json::Value,
    /// The epochs that it has last saved, and their timeline.
    epochs: Option<(String, Epochs)>,
    /// Keeps the WAL from being trimmed past the last archived entry.
    hold: LogHold,
    monitor: GapMonitor,
    /// When the last attempt to archive the log began.
    archived_at: Instant,
    /// The bytes that the WAL had written at that time.
    written_at_archive: u64,
    /// The highest time that the store's clock has shown in the timeline's current era. The module
    /// `clock` explains eras.
    clock_ms: u64,
    /// The highest time of an archived entry in that era.
    entry_ms: u64,
    /// The names of the manifests when `review_archive` last checked the archive.
    listed: Vec<String>,
    /// When a rival was last noticed.
    rival_seen: Option<Instant>,
    on_archived: Box<dyn Fn() + Send>,
    /// The retention that the next backups record.
    retention: Option<Retention>,
    uploaded_bytes: u64,
}

impl Archiver {
    /// The interval at which the log should be archived. A long backup also archives the log at
    /// this interval.
    pub const LOG_INTERVAL: Duration = Duration::from_secs(10);

    /// Creates an archiver. It does no I/O yet.
    pub fn new(source: impl Source + 'static, archive: Archive) -> Archiver {
        let hold = source.engine().hold_log(Index(0));
        let written_at_archive = source.engine().log().stats().device_bytes;
        let mut archiver = Archiver {
            source: Box::new(source),
            archive,
            timeline: None,
            details: serde_json::Value::Null,
            epochs: None,
            hold,
            monitor: GapMonitor {
                restorable: Arc::new(AtomicU64::new(NO_BACKUP_YET)),
                ingestion: Arc::default(),
            },
            archived_at: runtime::now(),
            written_at_archive,
            clock_ms: 0,
            entry_ms: 0,
            listed: Vec::new(),
            rival_seen: None,
            on_archived: Box::new(|| {}),
            retention: None,
            uploaded_bytes: 0,
        };
        archiver.follow_recovery();
        archiver
    }

    /// Sets a function that is called whenever all acknowledged writes have been archived, which
    /// also happens during a long backup. Another thread can use it to notice that archiving has
    /// stalled.
    pub fn on_archived(&mut self, call: impl Fn() + Send + 'static) {
        self.on_archived = Box::new(call);
    }

    /// Makes the next backups record `retention` among their details, if those are a JSON object.
    /// [`Retention::or_longer_recorded`] reads it.
    #[doc(hidden)]
    pub fn record_retention(&mut self, retention: Retention) {
        self.retention = Some(retention);
    }

    /// Returns a monitor for gaps in this archiver's log.
    pub fn gap_monitor(&self) -> GapMonitor {
        self.monitor.clone()
    }

    /// Returns whether the log grows so fast that it should be archived before the
    /// [interval](Archiver::LOG_INTERVAL) has passed. The disk may have no room to keep it.
    pub fn is_log_urgent(&self) -> bool {
        let db = self.source.engine();
        let written = db.log().stats().device_bytes.saturating_sub(self.written_at_archive);
        written > db.reader_share() / EARLY_ARCHIVE_DIVISOR
    }

    /// The archive to which this archiver writes. A standalone store changes to a new one when it
    /// finds another history there, such as that of a copy of its directory. A cluster does so
    /// after its recovery from a lost majority.
    pub fn archive(&self) -> &Archive {
        &self.archive
    }

    /// Returns the time of the newest backup that this archiver's log continues, and the time up to
    /// which the log is archived, in milliseconds since the Unix epoch. `None` means that a backup
    /// is needed.
    pub fn times_ms(&self) -> Option<(u64, u64)> {
        let timeline = self.timeline.as_ref()?;
        Some((timeline.backup_time_ms?, timeline.tip.time_ms))
    }

    /// Returns whether a *rival*, a store with another history, was found writing to the archive in
    /// the last five minutes. That can happen among replicas. A standalone store has then changed
    /// to a new [archive](Archiver::archive).
    pub fn has_rival(&self) -> bool {
        self.rival_seen.is_some_and(|seen| runtime::since(seen) < RIVAL_GONE_AFTER)
    }

    /// Continues the archive's most recent timeline, if this store's log contains its last entry.
    /// [`times_ms`](Archiver::times_ms) tells whether it does.
    ///
    /// # Errors
    ///
    /// If the target cannot be read, or the store cannot confirm that it is current.
    pub fn resume(&mut self) -> Result<()> {
        self.source.confirm().map_err(Error::Unavailable)?;
        let catalog = self.own_catalog()?;
        self.resume_from(&catalog)
    }

    /// Reads the newest backups of an archive that this store may write. If the present archive
    /// holds another history, a standalone store changes to a new one, and a node fails.
    fn own_catalog(&mut self) -> Result<Catalog> {
        self.follow_recovery();
        let mut catalog = self.archive.catalog_of_newest()?;
        let Some(owner) = self.archive.owner.clone() else { return Ok(catalog) };

        if !owner.is_standalone() {
            owner.set_diverged(self.contradicts(&catalog)?);
            if !owner.owns(&self.archive, &catalog)? {
                return Err(owner.other_history(&self.archive));
            }
        } else if !owner.owns(&self.archive, &catalog)? || self.contradicts(&catalog)? {
            owner.leave(&self.archive)?;
            self.change_to(owner.archive(self.archive.group())?);
            self.rival_seen = Some(runtime::now());
            catalog = self.archive.catalog_of_newest()?;
        }

        if catalog.backups.is_empty() {
            owner.check_may_begin(&self.archive)?;
        } else {
            self.archive.note_backup()?;
        }
        Ok(catalog)
    }

    /// Changes to the archive that belongs to the cluster's last recovery, and returns whether that
    /// is another one.
    fn follow_recovery(&mut self) -> bool {
        let owner = self.archive.owner.as_ref().zip(self.source.recovery_ms());
        let archive = owner.and_then(|(owner, ms)| owner.archive_after(ms, self.archive.group()));
        let Some(archive) = archive.filter(|archive| archive.url() != self.archive.url()) else {
            return false;
        };
        self.change_to(archive);
        true
    }

    fn change_to(&mut self, archive: Archive) {
        self.archive = archive;
        self.timeline = None;
        self.details = serde_json::Value::Null;
    }

    /// Returns whether the store lacks the most recent archived entry. Its files have then been
    /// cloned or replaced, or have lost commits, which only the archive may still have.
    fn contradicts(&self, catalog: &Catalog) -> Result<bool> {
        let Some(latest) = catalog.latest() else { return Ok(false) };
        let tip = catalog.tips.get(&latest.0.timeline);
        let election = tip.and_then(|tip| tip.election);
        let is_behind = || self.source.engine().applied() < catalog.archived_until(latest).0;
        // Another replica may have archived more since this one was last confirmed.
        if is_behind() {
            self.source.confirm().map_err(Error::Unavailable)?;
        }
        if self.source.is_rebuilt_since(election.map_or(0, |election| election.term)) {
            return Ok(false);
        } else if is_behind() {
            return Ok(true);
        }

        let Some(tip) = tip else { return Ok(false) };
        let elections = election.zip(self.source.election_at(Index(tip.index)));
        Ok(self.has_other_entry(tip)? || elections.is_some_and(|(one, own)| one.differs_from(own)))
    }

    /// Returns whether the log has another entry at the end of a timeline than its `tip` says. An
    /// unknown fingerprint proves nothing.
    fn has_other_entry(&self, tip: &Tip) -> Result<bool> {
        let own = self.fingerprint(tip.index)?;
        Ok(own != NO_FINGERPRINT && tip.fingerprint != NO_FINGERPRINT && own != tip.fingerprint)
    }

    fn resume_from(&mut self, catalog: &Catalog) -> Result<()> {
        if self.times_ms().is_none() {
            self.archive.check_key_of_other_groups()?;
        }

        let Some(Backup(latest)) = catalog.latest() else { return Ok(()) };
        let Some(tip) = catalog.tips.get(&latest.timeline) else { return Ok(()) };
        let id = latest.timeline.clone();
        let backup_time_ms = Some(latest.time_ms);
        if let Some(timeline) = self.timeline.as_mut().filter(|timeline| timeline.id == id) {
            timeline.backup_time_ms = backup_time_ms;
        } else if self.continues(tip)? {
            self.timeline = Some(Timeline { id, tip: *tip, backup_time_ms, written: None });
            self.clock_ms = tip.time_ms;
            // The next entry may have been stamped before the tip's time and committed after it.
            // That must not look like a clock that has gone back.
            self.entry_ms = tip.time_ms.saturating_sub(COMMIT_DELAY_MAX_MS);
            self.set_tip(*tip);
        }
        Ok(())
    }

    /// Returns whether this store's log is known to continue the timeline that ends at `tip`.
    fn continues(&self, tip: &Tip) -> Result<bool> {
        // The timeline of a new store has no entry to compare, but every first entry follows the
        // empty state. Another timeline would leave out the entries that are in the log by now.
        // A rival, however, may be about to append its own first entry.
        if tip.index == 0 && !self.has_rival() {
            return Ok(self.fingerprint(1)? != NO_FINGERPRINT);
        }
        Ok(tip.fingerprint != NO_FINGERPRINT && self.fingerprint(tip.index)? == tip.fingerprint)
    }

    /// Notes the present time, and starts a new era if the clock has gone back.
    fn observe(&mut self, tip: &mut Tip, now_ms: u64) {
        if now_ms.saturating_add(SKEW_MAX_MS) < self.clock_ms.max(self.entry_ms) {
            self.begin_era(tip, now_ms);
        }
        self.clock_ms = self.clock_ms.max(now_ms);
    }

    /// Notes the times of entries, and starts a new era if they go back. They reveal a clock that
    /// was wrong only between two calls of `observe`. An entry can take long to commit, so its time
    /// is compared only with those of earlier entries, and not with the clock.
    fn observe_entries(&mut self, tip: &mut Tip, entries: &[Vec<u8>]) {
        if self.source.program() == EMBEDDED {
            return;
        }

        let decoded = entries.iter().filter_map(|entry| Entry::decode(Index(0), entry).ok());
        for time_ms in decoded.map(|entry| entry.header.time_ms).filter(|time_ms| *time_ms != 0) {
            if time_ms.saturating_add(SKEW_MAX_MS) < self.entry_ms {
                self.begin_era(tip, time_ms);
            }
            self.entry_ms = self.entry_ms.max(time_ms);
        }
    }

    fn begin_era(&mut self, tip: &mut Tip, time_ms: u64) {
        tip.era += 1;
        tip.time_ms = tip.time_ms.min(time_ms);
        self.clock_ms = time_ms;
        self.entry_ms = self.entry_ms.min(time_ms);

        // The archived details may now seem to be from the future.
        self.details = serde_json::Value::Null;
    }

    /// Returns the era of a backup that is taken at `time_ms`. Backups are ordered by era and then
    /// by time, and the era is chosen so that this one comes after the earlier ones even if the
    /// clock has gone back.
    fn era_of_backup(&mut self, catalog: &Catalog, time_ms: u64) -> u64 {
        let Some(mut tip) = self.timeline.as_ref().map(|timeline| timeline.tip) else { return 0 };
        // The archive has a later time than this archiver has seen. Continue from there, so that
        // `observe` starts a new era if the clock is behind it.
        let present = catalog.lost.iter().map(|lost| lost.reach).fold(catalog.present(), Ord::max);
        if present > (tip.era, self.clock_ms) {
            (tip.era, self.clock_ms) = present;
            tip.time_ms = tip.time_ms.min(time_ms);
        }

        self.observe(&mut tip, time_ms);
        if let Some(timeline) = &mut self.timeline {
            timeline.tip = tip;
        }
        tip.era
    }

    /// Takes a backup that includes every write that was acknowledged before the call.
    ///
    /// # Errors
    ///
    /// If the target or the store fails, or with [`Error::TooSlow`]. [`Error::Vanished`] if the
    /// target has lost this store's backups, and [`Error::OtherHistory`] on the copy or clone of a
    /// node. Earlier backups are not affected.
    pub fn backup(&mut self, progress: &Progress) -> Result<Created> {
        self.source.confirm().map_err(Error::Unavailable)?;
        let uploaded_before = self.uploaded_bytes;
        let catalog = self.own_catalog()?;
        self.leave_pruned_timeline(&catalog);
        self.resume_from(&catalog)?;
        match self.archive_entries(TipWrite::Later, &mut || Ok(())) {
            Ok(()) | Err(Error::Gap(_)) => {}
            Err(error) => return Err(error),
        }

        let chunks = self.archive.chunks()?;
        let inherited = self.reusable_base(&catalog, &chunks)?;
        let has_new_base = inherited.is_none();
        let (since, checkpoint) = match &inherited {
            Some(inherited) => (inherited.index(), None),
            None => {
                self.new_checkpoint().map(|checkpoint| (checkpoint.index(), Some(checkpoint)))?
            }
        };
        // The view is taken after the checkpoint, so its index is not before the base.
        let view = self.source.engine().view();
        let index = view.index().0;
        let time_ms = self.source.now_ms();
        let era = self.era_of_backup(&catalog, time_ms);

        // Read the details now, because a restore takes them for those at `time_ms`, however long
        // the backup runs. If they differ from the archived ones, the next details must be archived
        // in any case. Otherwise a change that is undone meanwhile would live on in this manifest.
        let mut details = self.source.details();
        if details != self.details {
            self.details = serde_json::Value::Null;
        }
        if let Some(retention) = self.retention {
            retention.record_in(&mut details);
        }

        let snapshot = Snapshot::new(self.source.engine(), view, since, checkpoint)?;
        let mut lease = Lease::take(&self.archive, Holder::Backup, progress)?;
        // A new base may adopt chunks that no backup uses, and only the lease protects those.
        let chunks = if has_new_base { self.archive.chunks()? } else { chunks };
        let uploader = Uploader::new(self.source.engine(), &self.archive, chunks);
        let mut keys = Vec::new();
        let state = snapshot.check(|list| {
            self.keep_up(&mut lease, progress, 0)?;
            keys.extend(list.map(|list| uploader.chunk(list.into())).transpose()?);
            Ok(())
        })?;
        let mut contents = match inherited {
            Some(inherited) => inherited,
            None => self.upload_base(&uploader, &snapshot, &catalog, &mut lease, progress)?,
        };
        contents.add(Check { index, keys }, state);
        self.uploaded_bytes += uploader.uploaded_bytes();
        // Release the checkpoint's tables before the target is used again, which may take long.
        drop(snapshot);

        // A new base needs its tip first. A restore reads it, and once the log before the base is
        // pruned, only the tip shows other nodes how far the timeline goes.
        let tip_write = if has_new_base { TipWrite::Now } else { TipWrite::Later };
        self.archive_entries(tip_write, &mut || lease.keep(progress))?;
        let timeline = self.timeline.as_ref().ok_or(Error::Gap(Index(index)))?.id.clone();
        let program = self.source.program().to_owned();
        let position =
            Some(self.source.epochs().position(Index(index))).filter(|position| *position != index);
        let Inherited { base, checks, digest } = contents;
        let manifest = Manifest {
            program,
            details,
            timeline,
            era,
            time_ms,
            index,
            position,
            digest,
            base,
            checks,
        };
        lease.keep(progress)?;
        self.publish(&manifest)?;
        let uploaded_bytes = self.uploaded_bytes - uploaded_before;
        Ok(Created { backup: Backup(manifest), uploaded_bytes })
    }

    /// Completes a backup whose objects have been uploaded.
    fn publish(&mut self, manifest: &Manifest) -> Result<()> {
        // The objects may have been pruned before the lease was taken, or while it had expired.
        self.check_complete(manifest).inspect_err(|_| self.timeline = None)?;
        // The backup exists from the moment that its manifest does, so that follows its objects.
        self.archive.target.put(&manifest.id().key(), format::encode_json(manifest))?;
        self.archive.note_backup()?;
        self.name_in_tip(manifest)?;

        // Check the key again after the write. If two groups take their first backups at once with
        // different keys, at least one of them then sees the other.
        if self.times_ms().is_none() {
            self.archive.check_key_of_other_groups()?;
        }
        if let Some(timeline) = &mut self.timeline {
            timeline.backup_time_ms = Some(manifest.time_ms);
        }
        self.note_restorable();
        Ok(())
    }

    /// Names a complete backup in its timeline's tip, so that a lost manifest is noticed.
    fn name_in_tip(&mut self, manifest: &Manifest) -> Result<()> {
        let Some(timeline) = &mut self.timeline else { return Ok(()) };
        timeline.tip.backup = timeline.tip.backup.max(Some(manifest.id()));

        // Another node may have advanced the tip, which must not go back.
        let stored = unless_damaged(self.archive.read_tip(&timeline.id))?.unwrap_or(timeline.tip);
        let is_alone = timeline.written == Some(stored);
        let tip = if is_alone { timeline.tip } else { stored };
        let tip = Tip { backup: stored.backup.max(timeline.tip.backup), ..tip };
        self.archive.target.put(&format::tip_key(&timeline.id), format::encode_json(&tip))?;
        timeline.written = is_alone.then_some(tip);
        Ok(())
    }

    /// Returns the checkpoint for a new base. Starts a timeline if there is none to continue.
    fn new_checkpoint(&mut self) -> Result<Checkpoint> {
        // The damaged table may be in the archive already, and would then not be read.
        if let Some(corruption) = self.source.engine().corruption() {
            return Err(corruption.into());
        }

        // A new timeline needs the log after its base, but the hold may have been released. Set it
        // before the flush, which would otherwise let that log be trimmed.
        if self.timeline.is_none() {
            self.hold.set(self.source.engine().flushed());
        }
        self.source.flush()?;
        let checkpoint = self.source.engine().checkpoint();
        if self.timeline.is_none() {
            let index = checkpoint.index().0;
            let fingerprint = self.fingerprint(index)?;
            let election = self.source.election_at(Index(index));
            let tip = Tip { index, fingerprint, election, ..Tip::default() };
            self.clock_ms = 0;
            self.entry_ms = 0;
            self.timeline =
                Some(Timeline { id: random_id(), tip, backup_time_ms: None, written: None });
            self.set_tip(tip);
        }
        Ok(checkpoint)
    }

    /// Returns the base of the timeline's newest backup, if the log after it is complete and short
    /// and all its chunks are among `chunks`.
    fn reusable_base(
        &self,
        catalog: &Catalog,
        chunks: &BTreeSet<String>,
    ) -> Result<Option<Inherited>> {
        let Some(Timeline { id, tip, .. }) = &self.timeline else { return Ok(None) };
        let previous = catalog.backups.iter().rfind(|backup| backup.0.timeline == *id);
        let Some(Backup(previous)) = previous else { return Ok(None) };
        let segments = self.archive.segments()?;
        let (run, last) = segments.after_base(previous);
        let log_len: u64 = run.iter().map(|segment| segment.len).sum();
        // Another node may have taken the previous backup just now, ahead of this one.
        let is_reusable = last >= tip.index
            && previous.index <= self.source.engine().applied().0
            && log_len <= previous.base.len() / LOG_PER_BASE_DIVISOR
            && previous.base.chunks().all(|chunk| chunks.contains(chunk));
        if !is_reusable {
            return Ok(None);
        }

        let base = previous.base.clone();
        let has_lists = previous.key_lists().all(|chunk| chunks.contains(chunk));
        Ok(Some(if has_lists && (1..CHECKS_MAX).contains(&previous.checks.len()) {
            Inherited { base, checks: previous.checks.clone(), digest: previous.digest }
        } else {
            Inherited::unchecked(base)
        }))
    }

    /// Uploads the snapshot's checkpoint.
    fn upload_base(
        &mut self,
        uploader: &Uploader,
        snapshot: &Snapshot,
        catalog: &Catalog,
        lease: &mut Lease,
        progress: &Progress,
    ) -> Result<Inherited> {
        let (index, replication_state_len) = snapshot.with_checkpoint(|checkpoint| {
            (checkpoint.index().0, self.source.replication_state_len(checkpoint.machine_state()))
        })?;
        let keep_up = |done| self.keep_up(lease, progress, done);
        let files = uploader.files(snapshot, catalog, progress, keep_up)?;
        Ok(Inherited::unchecked(Base { index, replication_state_len, files }))
    }

    /// Reports `done` more bytes of a long backup, renews its lease, and archives the log if that
    /// is due.
    fn keep_up(&mut self, lease: &mut Lease, progress: &Progress, done: u64) -> Result<()> {
        progress.advance(done)?;
        lease.keep(progress)?;
        if runtime::since(self.archived_at) >= Self::LOG_INTERVAL || self.is_log_urgent() {
            self.archive_entries(TipWrite::Now, &mut || lease.keep(progress))?;
        }
        Ok(())
    }

    /// Checks that every object of a backup exists and is durable.
    fn check_complete(&self, manifest: &Manifest) -> Result<()> {
        self.check_listed(manifest, manifest.index)?;
        // New chunks are only staged. The backup may also reuse objects of a writer that was killed
        // before it synced their directory.
        for dir in [CHUNKS, LOG] {
            self.archive.target.sync(dir)?;
        }
        Ok(())
    }

    /// Checks that the tables of the newest backup and the log after it are still in the target.
    /// It reads only the manifest, and returns the number of objects that it has listed.
    ///
    /// # Errors
    ///
    /// [`Error::NoBackup`] if there is no backup to check, or if the target cannot be read. After
    /// [damage](Error::is_damage), take a new backup.
    pub fn check_objects(&self) -> Result<usize> {
        let Some(Timeline { tip, backup_time_ms: Some(time_ms), .. }) = &self.timeline else {
            return Err(self.archive.no_backup());
        };
        // The name of a backup starts with its time, in 13 digits.
        let prefix = format!("{time_ms:013}-");
        let find = || -> Result<Option<String>> {
            let mut names = self.archive.target.list(BACKUPS)?.into_iter();
            Ok(names.find(|name| name.starts_with(&prefix) && name.ends_with(".json")))
        };
        let Some(name) = find()? else { return Err(self.archive.no_backup()) };

        let manifest = self.archive.read_json::<Manifest>(&format!("{BACKUPS}/{name}"));
        match manifest.and_then(|manifest| self.check_listed(&manifest, tip.index)) {
            // The backup has been pruned meanwhile, which `archive_log` deals with.
            Err(error) if error.is_damage() && find()?.is_none() => Err(self.archive.no_backup()),
            checked => checked,
        }
    }

    /// Checks that the target lists the tables of a backup, and its log up to `index`. Returns the
    /// number of listed objects.
    fn check_listed(&self, manifest: &Manifest, index: u64) -> Result<usize> {
        let chunks = self.archive.chunks()?;
        if let Some(hash) = manifest.chunks().find(|hash| !chunks.contains(*hash)) {
            let url = self.archive.target.url_of(&format!("{CHUNKS}/{hash}"));
            return Err(Error::Missing { url });
        }

        let segments = self.archive.segments()?;
        let last = segments.after_base(manifest).1;
        if last < index {
            return Err(self.archive.missing_log(last));
        }
        Ok(chunks.len() + segments.0.len())
    }

    /// Archives the entries that were applied since the last call.
    ///
    /// # Errors
    ///
    /// [`Error::Gap`] if a [backup](Archiver::backup) must be taken first. After any other error
    /// the call can be repeated.
    pub fn archive_log(&mut self) -> Result<()> {
        self.review_archive()?;
        self.archive_entries(TipWrite::Now, &mut || Ok(()))
    }

    /// Checks the archive again if its manifests have changed.
    fn review_archive(&mut self) -> Result<()> {
        let Some((backup_time_ms, _)) = self.times_ms() else { return Ok(()) };
        // One listing is much cheaper than reading every manifest.
        let prefix = format!("{backup_time_ms:013}-");
        let listed = self.archive.target.list(BACKUPS)?;
        let is_listed = listed.iter().any(|name| name.starts_with(&prefix));
        if is_listed && listed == self.listed {
            return Ok(());
        }
        let catalog = self.own_catalog()?;
        self.listed = listed;
        if is_listed {
            return Ok(());
        }

        self.leave_pruned_timeline(&catalog);
        self.resume_from(&catalog)
    }

    /// Stops appending to a timeline whose backups have all been deleted, because its log cannot be
    /// restored. That happens when another archiver of this store starts a timeline and prunes.
    fn leave_pruned_timeline(&mut self, catalog: &Catalog) {
        let Some((backup_time_ms, _)) = self.times_ms() else { return };
        let has_backup = |id: &str| catalog.backups.iter().any(|backup| backup.0.timeline == id);
        let has_left = self.timeline.take_if(|timeline| !has_backup(&timeline.id)).is_some();
        if has_left && catalog.backups.iter().any(|backup| backup.time_ms() > backup_time_ms) {
            self.rival_seen = Some(runtime::now());
        }
    }

    /// Uploads the applied entries after the timeline's tip, and then writes the new tip.
    /// `before_upload` is called before each segment.
    ///
    /// Another node may have appended to the same timeline since the last call. The steps are:
    ///
    /// 1. Find the last entry that another archiver has added, if any.
    /// 2. Confirm that this store is current.
    /// 3. Check that this store's log has that same entry, and leave the timeline if not.
    /// 4. Upload the segments, and the details if they have changed.
    /// 5. Replace the tip. Its time advances only if step 2 has succeeded.
    fn archive_entries(
        &mut self,
        tip_write: TipWrite,
        before_upload: &mut dyn FnMut() -> Result<()>,
    ) -> Result<()> {
        self.archived_at = runtime::now();
        self.written_at_archive = self.source.engine().log().stats().device_bytes;
        let Some(Timeline { id, mut tip, written, .. }) = self.timeline.clone() else {
            return Err(Error::Gap(self.source.engine().applied()));
        };

        // Read the target before the store is confirmed. A store that is current has then applied
        // every entry of its own history that was found there.
        let mut stored = unless_damaged(self.archive.read_tip(&id))?;
        let owner = self.archive.owner.clone();
        // The target's volume may have gone in the middle of a backup.
        if let Some(owner) = owner.as_ref().filter(|_| stored.is_none()) {
            owner.check_not_vanished(&self.archive)?;
        }
        // If the tip is still the one that this archiver wrote, the listing can be skipped.
        let is_alone = stored.is_some() && stored == written;
        let in_segment = if is_alone { None } else { self.last_entry_after(&id, tip.index)? };

        // If the other archiver has pruned its segments, only its tip names their last entry.
        let in_tip = stored.filter(|stored| stored.index > tip.index);
        let foreign = in_segment.or(in_tip.map(|stored| (stored.index, Some(stored.fingerprint))));

        // A node that is cut off still archives what it has, but it must not advance the tip's
        // time.
        let Applied { index: applied, started_ms, ended_ms, is_current } = self.read_applied();
        // This follows the reading of `applied`, so that no entry from after a recovery gets into
        // the archive from before it.
        if self.follow_recovery() {
            return Err(Error::Gap(Index(tip.index)));
        }
        // If a step below fails, the next call must look for other archivers' segments.
        self.set_written(None);

        // A node that is cut off and has nothing new must not replace the tip of the node that has
        // taken over.
        let reached = foreign.map(|(index, _)| index).max(stored.map(|stored| stored.index));
        if !is_current && reached >= Some(applied) {
            return Ok(());
        }

        // After the recovery from a lost majority, the store can lack entries that another node has
        // archived. Appending its own would leave two histories, and neither could be restored.
        if let Some((index, fingerprint)) = foreign {
            self.await_committed(tip.index + 1, applied)?;
            // The entries of a standalone store have no term, so a copy can have an equal one.
            let is_own = owner.as_ref().map_or(Ok(true), |owner| owner.has_archived(&id, index))?;
            if !is_own || Some(self.fingerprint(index)?) != fingerprint {
                // Without a fingerprint, the segment was unreadable. It may be this store's own, so
                // it is no evidence of a rival.
                if fingerprint.is_some() {
                    self.rival_seen = Some(runtime::now());
                }
                self.timeline = None;
                return Err(Error::Gap(Index(tip.index)));
            }
        }

        // The record comes first, or a crash would make these entries look like a copy's.
        if let Some(owner) = &owner {
            owner.note_entries(&id, applied)?;
        }
        self.archive_epochs(&id)?;
        // Another node may have taken a backup, or seen the clock go back.
        tip.backup = tip.backup.max(stored.and_then(|stored| stored.backup));
        if let Some(stored) = stored.filter(|stored| stored.era > tip.era) {
            tip.era = stored.era;
            tip.time_ms = tip.time_ms.min(stored.time_ms);
        }
        while tip.index != applied {
            let entries = self.read_entries(tip, applied);
            let entries = entries.inspect_err(|error| {
                self.timeline.take_if(|_| matches!(error, Error::Gap(_)));
            })?;
            before_upload()?;
            tip = self.put_segment(&id, tip, &entries, ended_ms)?;
            assert!(tip.index <= applied, "only applied entries are archived and then trimmed");
            self.observe_entries(&mut tip, &entries);
            self.set_tip(tip);
        }

        let now_ms = self.source.now_ms();
        self.observe(&mut tip, now_ms);
        self.set_tip(tip);

        if is_current {
            tip.time_ms = tip.time_ms.max(started_ms.min(now_ms));
            let details = self.source.details();
            let time_ms = self.source.now_ms();
            if details != self.details {
                self.put(&format::details_key(time_ms), format::encode_json(&details))?;
                self.details = details;
                tip.details_ms = time_ms;
            }
        }
        // The tip comes last, so that it never promises an entry or details that a crash has kept
        // from being uploaded.
        if tip_write == TipWrite::Now {
            self.archive.target.put(&format::tip_key(&id), format::encode_json(&tip))?;
            stored = Some(tip);
        }
        self.set_tip(tip);
        self.set_written(stored.filter(|_| is_current));
        if is_current {
            (self.on_archived)();
        }
        Ok(())
    }

    /// Saves the positions of the applied entries, before any of those is archived.
    fn archive_epochs(&mut self, timeline: &str) -> Result<()> {
        let current = (timeline.to_owned(), self.source.epochs());
        if !current.1.is_empty() && self.epochs.as_ref() != Some(&current) {
            self.archive.add_epochs(timeline, &current.1)?;
            self.epochs = Some(current);
        }
        Ok(())
    }

    /// Confirms that the store is current, and reads its last applied entry.
    ///
    /// The tip gets the time before that, and the segments get the time after it. An embedded store
    /// is restored by the times of its segments. The two must therefore be equal, or a restore to
    /// the tip's time would leave out the last segments.
    fn read_applied(&self) -> Applied {
        let read = || {
            let started_ms = self.source.now_ms();
            let is_current = self.source.confirm().is_ok();
            let index = self.source.engine().applied().0;
            Applied { index, started_ms, ended_ms: self.source.now_ms(), is_current }
        };
        let retries = if self.source.program() == EMBEDDED { READ_ATTEMPTS_MAX - 1 } else { 0 };
        let mut attempts = std::iter::repeat_with(read).take(retries);
        attempts.find(|applied| applied.started_ms == applied.ended_ms).unwrap_or_else(read)
    }

    /// Returns the index of a timeline's last entry if that is after `index`, and its fingerprint
    /// if it is readable. The tip does not tell, because it is written after the segments.
    fn last_entry_after(&self, timeline: &str, index: u64) -> Result<Option<(u64, Option<u64>)>> {
        let segments = self.archive.segments()?.0.into_iter();
        let later = segments.filter(|name| name.timeline == timeline && name.last > index);
        let Some(name) = later.max_by_key(|name| name.last) else { return Ok(None) };

        let mut buffer = Vec::new();
        let segment = unless_damaged(self.archive.read_segment(&name, &mut buffer))?;
        Ok(Some((name.last, segment.and_then(|segment| segment.fingerprint_at(name.last)))))
    }

    fn set_written(&mut self, written: Option<Tip>) {
        if let Some(timeline) = &mut self.timeline {
            timeline.written = written;
        }
    }

    /// Records the timeline's tip in memory, and lets the WAL be trimmed up to it.
    fn set_tip(&mut self, tip: Tip) {
        if let Some(timeline) = &mut self.timeline {
            timeline.tip = tip;
        }
        self.note_restorable();
        // The last archived entry is kept too, because it proves that the log continues the
        // archive. Only an erasure trims it, and this archiver can go on without that proof.
        self.hold.set(Index(tip.index));
    }

    fn note_restorable(&self) {
        if let Some(Timeline { tip, backup_time_ms: Some(_), .. }) = &self.timeline {
            self.monitor.restorable.store(tip.index, Ordering::Release);
        }
    }

    /// Reads one segment's worth of the entries after `tip`, at least one and at most up to
    /// `last`.
    fn read_entries(&self, tip: Tip, last: u64) -> Result<Vec<Vec<u8>>> {
        let gap = || Error::Gap(Index(tip.index));
        self.await_committed(tip.index + 1, last)?;

        // Check that the log still has the archived history. On a standalone store, a full sync
        // from a `REPLICAOF` primary replaces it.
        if last < tip.index || self.has_other_entry(&tip)? {
            return Err(gap());
        }

        // An ingestion entry only names tables, which the log archive does not have. Archive the
        // entries before it, and then report a gap, which a new base closes.
        let mut entries = read_log(self.source.engine(), tip.index + 1, last)?;
        let needs_tables = |entry: &Vec<u8>| {
            Entry::decode(Index(0), entry).is_ok_and(|entry| entry.ingested_tables().is_some())
        };
        let ingestion = entries.iter().position(needs_tables);
        if ingestion == Some(0) {
            self.monitor.ingestion.store(tip.index + 1, Ordering::Release);
            // Release the hold. The log is of no use until the next backup, which sets it again.
            self.hold.set(HOLD_NOTHING);
        }

        entries.truncate(ingestion.unwrap_or(entries.len()));
        if entries.is_empty() { Err(gap()) } else { Ok(entries) }
    }

    /// Waits until the applied entries `first..=last` can be read, or `first` has been trimmed.
    fn await_committed(&self, first: u64, last: u64) -> Result<()> {
        let log = self.source.engine().log();
        let started = runtime::now();
        while self.source.committed().0 < last && log.first().0 <= first {
            if runtime::since(started) > COMMIT_TIMEOUT {
                return Err(Error::Unavailable("its log does not become durable".into()));
            }
            runtime::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    fn put_segment(
        &mut self,
        timeline: &str,
        tip: Tip,
        entries: &[Vec<u8>],
        time_ms: u64,
    ) -> Result<Tip> {
        assert!(!entries.is_empty(), "an empty segment would erase the tip's fingerprint");
        let first = tip.index + 1;
        let last = tip.index + entries.len() as u64;
        let fingerprint = entries.last().map_or(NO_FINGERPRINT, |entry| format::fingerprint(entry));
        let decoded = entries.iter().filter_map(|entry| Entry::decode(Index(0), entry).ok());
        let election = decoded.fold(tip.election, |last, entry| Election::of(&entry.header, last));
        let previous = tip.fingerprint;
        let entries = entries.iter().map(Vec::as_slice).collect();
        let bytes = Segment { first, previous, time_ms, entries }.encode();
        let name = SegmentName { timeline: timeline.into(), first, last, len: bytes.len() as u64 };
        self.put(&name.key(), bytes)?;
        Ok(Tip { index: last, fingerprint, election, ..tip })
    }

    fn put(&mut self, key: &str, bytes: Vec<u8>) -> Result<()> {
        self.uploaded_bytes += bytes.len() as u64;
        upload::check_room(self.source.engine(), &self.archive, key, bytes.len())?;
        self.archive.target.put(key, bytes)
    }

    /// Returns the fingerprint of a committed entry, or `NO_FINGERPRINT` if the log lacks it.
    fn fingerprint(&self, index: u64) -> Result<u64> {
        if index == 0 || index > self.source.committed().0 {
            return Ok(NO_FINGERPRINT);
        }
        let entries = read_log(self.source.engine(), index, index)?;
        Ok(entries.first().map_or(NO_FINGERPRINT, |entry| format::fingerprint(entry)))
    }
}

impl std::fmt::Debug for Archiver {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Archiver").field("archive", &self.archive.url()).finish_non_exhaustive()
    }
}

/// Reads up to one segment of the committed entries `first..=last`. Returns none if `first` has
/// been trimmed.
fn read_log(db: &Engine, first: u64, last: u64) -> Result<Vec<Vec<u8>>> {
    let mut reader = db.log().reader(Lsn(first));
    let mut entries = Vec::new();
    let mut len = 0;
    loop {
        let records = match reader.next_records() {
            Ok(Some(records)) => records,
            Ok(None) | Err(strandline_wal::Error::OutOfRange { .. }) => return Ok(entries),
            Err(error) => return Err(error.into()),
        };
        for record in records.iter() {
            let (lsn, record) = record.map_err(|error| {
                let reason = error.to_string();
                strandline_engine::Error::Malformed { what: "log record", offset: 0, reason }
            })?;
            if lsn.0 == first + entries.len() as u64 {
                entries.push(record.payload.to_vec());
                len += record.payload.len();
            }
            if lsn.0 >= last || len >= SEGMENT_LEN {
                return Ok(entries);
            }
        }
    }
}
