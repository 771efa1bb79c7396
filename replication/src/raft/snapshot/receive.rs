//! The follower's side of a snapshot transfer: it fetches, verifies and installs the files.
//!
//! Chunks are requested in file order, several at a time, and those that arrive early wait in
//! memory. After a timeout only the first missing chunk is requested again, so that a slow link is
//! not flooded with duplicates. [`staging`] keeps the received data on disk across restarts. When
//! all files are present, one table is verified per tick. A corrupt table is fetched again.
//!
//! Raft learns of the snapshot only when all files are verified. If Raft accepts it, a later
//! `Ready` leads to `Receiver::install`, which replaces the state and the log. A snapshot that
//! replaces a corrupt state under an intact log bypasses Raft.
//!
//! Each use of the files is an exclusive disk task, which borrows the transfer and returns it in a
//! `Done`. The replica only keeps time meanwhile, so nothing else can ask for the transfer.
//!
//! A snapshot that cannot be staged or verified is discarded. `failures` reports the cause, and
//! delays the next attempt. An error of the installation itself stops the replica, unless the disk
//! was full, because the manifest may then name either state.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use strandline_disk::Disk;
use strandline_engine::{CheckpointInstall, Engine, Error as EngineError, Index, InstallProgress};

use super::CHUNK_LEN_MAX;
use super::failures::{Cause, Failures};
use super::staging::{self, Staging, Wrote};
use crate::disk_task::Pending;
use crate::raft::applied_state::machine::SnapshotMeta;
use crate::raft::core::Core;
use crate::raft::message::{FileOffer, SnapshotBody};
use crate::raft::recovery::state::keeps_log;
use crate::{Error, Output, ReplicaId, Result, Transfer};

/// The staging directory, next to the directory of the state.
pub(crate) const INCOMING_DIR: &str = "state.incoming";
/// The largest file in an offer. It keeps the sum of all lengths from overflowing.
const FILE_LEN_MAX: u64 = 1 << 40;
/// The number of chunks that are requested or buffered at a time.
const WINDOW: usize = 16;
/// The retry interval doubles at most this many times.
const BACKOFF_MAX: u32 = 8;
/// A transfer is abandoned after this many election timeouts without a chunk.
const STALL_TIMEOUTS: u64 = 20;

/// The first value of `Receiver::leftovers_until`. The next tick lowers it to the end of the log.
const LOG_END_UNKNOWN: u64 = u64::MAX;

/// A position in a snapshot: the number of a file in the offer, and an offset in it.
type Position = (u32, u64);

/// Receives one snapshot at a time.
pub(crate) struct Receiver {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    current: Option<Incoming>,
    /// The task that has borrowed the transfer, and the progress before it.
    task: Option<Pending<Done>>,
    lent_progress: Option<Transfer>,
    /// The task that removes the staged files.
    clearing: Option<Pending<Result<()>>>,
    /// Set while an abandoned transfer may have left files. They are removed once the log grows
    /// past this index, which shows that no snapshot is needed.
    leftovers_until: Option<u64>,
    /// The offered tables that this process has already verified.
    verified: BTreeSet<String>,
    lacks_room: bool,
    failures: Failures,
}

/// The transfer in progress.
struct Incoming {
    from: ReplicaId,
    id: u64,
    index: Index,
    staging: Staging,
    /// The file and offset to request next.
    next: (usize, u64),
    /// Chunks that were requested and have not arrived.
    outstanding: BTreeSet<Position>,
    /// Chunks that arrived before an earlier one.
    early: BTreeMap<Position, Bytes>,
    /// Ticks since the last progress.
    idle_ticks: u64,
    /// The number of chunks that arrived twice, which shows that retries come too soon.
    duplicates: u32,
    /// Set once all files are present and verification has started.
    install: Option<CheckpointInstall>,
    /// Set once all files have been verified.
    meta: Option<SnapshotMeta>,
    /// Whether the verified snapshot has been passed to Raft.
    is_given_to_raft: bool,
    /// Whether the verified snapshot waits for the log to become idle.
    waits_for_log: bool,
}

/// The result of an exclusive task.
enum Done {
    /// The staging directory is ready for the offer with this sender and id, or `None` if the disk
    /// has no room for the snapshot.
    Started((ReplicaId, u64), Result<Option<Incoming>>),
    /// Chunks were written. It is `false` if a file has failed its checksum too often.
    Wrote(Incoming, Result<bool>),
    /// The names of the files are durable, and the manifest has been read.
    Sealed(Incoming, Result<Result<(), EngineError>>),
    /// A table was verified, or was discarded as corrupt.
    Verified(Incoming, BTreeSet<String>, Result<Verified>),
    /// The snapshot has replaced the state, unless the disk was full.
    Installed(Result<Arrival>),
}

enum Verified {
    Part,
    All,
    /// The table will be fetched again.
    Discarded,
    Unusable(EngineError),
}

/// The outcome of installing a snapshot, which decides the next step of the replica.
pub(crate) enum Arrival {
    /// The snapshot has replaced the state and the log.
    Installed(Installed),
    /// It has replaced a corrupt state, and the log was kept. Raft must be restarted.
    InstalledUnderLog(Installed),
    /// The disk was full, and the store is unchanged. Raft must be restarted so that it forgets the
    /// snapshot, and the leader will offer it again.
    NoRoom,
}

/// A snapshot that has replaced the state. Pass it to [`Receiver::finish`].
#[must_use]
pub(crate) struct Installed {
    from: ReplicaId,
    id: u64,
    pub(crate) index: Index,
}

/// Whether the disk could hold those of the offered files that it does not have yet.
fn has_room_for(db: &Engine, disk: &dyn Disk, dir: &Path, files: &[FileOffer]) -> Result<bool> {
    let Some(reserve) = db.reserve() else { return Ok(true) };

    let mut present: BTreeSet<String> = db.files().into_keys().collect();
    if disk.exists(dir)? {
        present.extend(disk.list(dir)?);
    }
    let missing = files.iter().filter(|file| !present.contains(&file.name));

    reserve.measure();
    Ok(missing.map(|file| file.len).sum::<u64>() <= reserve.spare())
}

/// Whether the disk could hold the rest of the snapshot and, on a file system without hard links,
/// the copy that installs it. [`has_room_for`] must have measured the disk.
fn has_room_for_copies(db: &Engine, staging: &Staging) -> Result<bool> {
    let Some(reserve) = db.reserve() else { return Ok(true) };
    let Transfer { bytes, bytes_total, .. } = staging.transfer();
    let needed = (bytes_total - bytes).saturating_add(bytes_total);
    if needed <= reserve.spare() || staging.has_hard_links()? {
        return Ok(true);
    }

    // The files of an earlier snapshot may have been removed since the last measurement.
    reserve.measure();
    Ok(needed <= reserve.spare())
}

/// Whether a peer may create a file of this name, at this position in its offer.
fn is_valid_name(position: usize, name: &str) -> bool {
    let is_name_byte = |byte: u8| byte.is_ascii_hexdigit() || byte == b'-';
    match position {
        0 => name == "manifest",
        _ => name
            .strip_suffix(".table")
            .is_some_and(|stem| (1..=64).contains(&stem.len()) && stem.bytes().all(is_name_byte)),
    }
}

/// The last committed entry that the log holds. During a stall, Raft counts later ones too.
fn committed_in_log(core: &Core) -> Index {
    core.consensus.committed().min(Index(core.log().last()))
}

fn validate_files(files: &[FileOffer]) -> Result<()> {
    let is_valid = |(position, file): (usize, &FileOffer)| {
        is_valid_name(position, &file.name) && (1..=FILE_LEN_MAX).contains(&file.len)
    };
    let names: BTreeSet<&String> = files.iter().map(|file| &file.name).collect();
    if files.is_empty() || names.len() < files.len() || !files.iter().enumerate().all(is_valid) {
        return Err(Error::invalid_message("snapshot offer has an invalid list of files"));
    }
    Ok(())
}

impl Incoming {
    fn new(from: ReplicaId, id: u64, index: Index, staging: Staging) -> Self {
        Self {
            from,
            id,
            index,
            staging,
            next: (0, 0),
            outstanding: BTreeSet::new(),
            early: BTreeMap::new(),
            idle_ticks: 0,
            duplicates: 0,
            install: None,
            meta: None,
            is_given_to_raft: false,
            waits_for_log: false,
        }
    }

    /// Verifies one more table.
    fn verify_next(&mut self, db: &Engine, verified: &mut BTreeSet<String>) -> Result<Verified> {
        let install = self.install.as_mut().expect("verification has begun");
        Ok(match db.continue_install(install, verified) {
            Ok(InstallProgress::Part) => Verified::Part,
            Ok(InstallProgress::All) => Verified::All,
            Ok(InstallProgress::Corrupt { name, .. }) if self.staging.reject(&name)? => {
                Verified::Discarded
            }
            Ok(InstallProgress::Corrupt { error, .. }) => Verified::Unusable(error),
            // Without hard links, the tables are copied. The next offer checks that they fit.
            Err(error) if error.is_full() => return Err(error.into()),
            // This need not stop the replica. A failing disk will also fail another operation.
            Err(error) => Verified::Unusable(error),
        })
    }

    /// Buffers a chunk. Returns `false` if it was not outstanding.
    fn accept(&mut self, position: Position, bytes: Bytes) -> Result<bool> {
        let at = usize::try_from(position.0).unwrap_or(usize::MAX);
        let Some((len, _)) = self.staging.extent(at) else { return Ok(false) };
        let expected = len.saturating_sub(position.1).min(u64::from(CHUNK_LEN_MAX));
        if u64::try_from(bytes.len()) != Ok(expected) {
            let reason = format!("snapshot chunk has {} bytes, expected {expected}", bytes.len());
            return Err(Error::invalid_message(reason));
        }
        if !self.outstanding.remove(&position) {
            self.duplicates += 1;
            return Ok(false);
        }
        self.idle_ticks = 0;
        self.early.insert(position, bytes);
        Ok(true)
    }

    /// Writes the buffered chunks that continue the staged data. Returns `false` if a file has
    /// failed its checksum too often.
    fn write(&mut self) -> Result<bool> {
        while let Some(at) = self.staging.incomplete_from(0) {
            let (_, staged) = self.staging.extent(at).expect("it is one of the files");
            let position = (u32::try_from(at).expect("files are bounded"), staged);
            let Some(bytes) = self.early.remove(&position) else { break };
            if self.staging.write(at, &bytes)? == Wrote::Mismatch {
                self.reset_window();
                return Ok(!self.staging.is_hopeless(at));
            }
        }
        Ok(true)
    }

    /// Forgets the chunks in flight, because a file must be fetched again from its start.
    fn reset_window(&mut self) {
        self.outstanding.clear();
        self.early.clear();
        self.next = (0, 0);
    }

    /// Requests chunks until the window is full. While the disk's I/O budget asks for a pause, that
    /// is left to a later tick.
    fn fill_window(&mut self, core: &Core, output: &mut Output) {
        while self.outstanding.len() + self.early.len() < WINDOW
            && self.staging.pause().is_none()
            && let Some(at) = self.staging.incomplete_from(self.next.0)
        {
            let (len, staged) = self.staging.extent(at).expect("it is one of the files");
            let offset = if at == self.next.0 { self.next.1.max(staged) } else { staged };
            if offset >= len && len > 0 {
                self.next = (at + 1, 0);
                continue;
            }
            let position = (u32::try_from(at).expect("files are bounded"), offset);
            self.next = (at, offset + u64::from(CHUNK_LEN_MAX));
            self.outstanding.insert(position);
            self.request(core, position, output);
        }
    }

    fn request(&self, core: &Core, (file, offset): Position, output: &mut Output) {
        let at = usize::try_from(file).expect("files are bounded");
        let (len, _) = self.staging.extent(at).expect("it is one of the files");
        let len = u32::try_from(len - offset).unwrap_or(CHUNK_LEN_MAX).min(CHUNK_LEN_MAX);
        core.send(self.from, SnapshotBody::Fetch { id: self.id, file, offset, len }, output);
    }

    /// Requests the first missing chunk again, with exponential backoff.
    ///
    /// The retries come after 1, 2, 4, 8 and so on intervals without progress. The interval is
    /// `(retry_ticks + 2) * 2^duplicates`, and at most five election timeouts. With the default
    /// options and no duplicate chunks, that is after 6, 12, 24 and 48 ticks.
    fn retry(&self, core: &Core, output: &mut Output) {
        let interval = (core.retry_ticks() + 2) << self.duplicates.min(BACKOFF_MAX);
        let interval = interval.min(core.election_timeouts(STALL_TIMEOUTS) / 4);
        let ticks = self.idle_ticks;
        let is_due = ticks.is_multiple_of(interval) && (ticks / interval).is_power_of_two();
        if let Some(first) = self.outstanding.first()
            && is_due
        {
            self.request(core, *first, output);
        }
    }
}

impl Receiver {
    pub(crate) fn new(disk: Arc<dyn Disk>, group_dir: &Path) -> Self {
        Self {
            disk,
            dir: group_dir.join(INCOMING_DIR),
            current: None,
            task: None,
            lent_progress: None,
            clearing: None,
            leftovers_until: Some(LOG_END_UNKNOWN),
            verified: BTreeSet::new(),
            lacks_room: false,
            failures: Failures::default(),
        }
    }

    /// Forgets the transfer and its tasks. Dropping the result uses the disk.
    pub(crate) fn take(&mut self) -> Self {
        let group_dir = self.dir.parent().expect("it is in the directory of the group");
        let new = Self::new(Arc::clone(&self.disk), group_dir);
        std::mem::replace(self, new)
    }

    /// Whether appends must stop so that the log becomes idle.
    pub(crate) fn waits_for_log(&self) -> bool {
        self.current.as_ref().is_some_and(|incoming| incoming.waits_for_log)
    }

    /// Whether a snapshot has been verified and waits to be installed.
    pub(crate) fn is_verified(&self) -> bool {
        self.current.as_ref().is_some_and(|incoming| incoming.meta.is_some())
    }

    /// The replica from which a snapshot is being received.
    pub(crate) fn sender(&self) -> Option<ReplicaId> {
        self.current.as_ref().map(|incoming| incoming.from)
    }

    /// Whether the last transfer ended because the disk was full.
    pub(crate) fn lacks_room(&self) -> bool {
        self.lacks_room
    }

    /// Why the last snapshot could not be installed, unless the replica has made progress since.
    pub(crate) fn failure(&self) -> Option<String> {
        self.failures.description()
    }

    pub(crate) fn progress(&self) -> Option<Transfer> {
        self.current.as_ref().map(|incoming| incoming.staging.transfer()).or(self.lent_progress)
    }

    /// Handles the leader's offer of the snapshot `id`, whose last entry is `index`.
    pub(crate) fn receive_offer(
        &mut self,
        core: &Core,
        (from, id): (ReplicaId, u64),
        index: Index,
        files: Vec<FileOffer>,
        output: &mut Output,
    ) -> Result<()> {
        if core.consensus.leader() != Some(from) || core.consensus.is_leader() {
            return Ok(());
        }

        // A replica that already has the committed entries needs no snapshot, unless its state is
        // corrupt.
        let repairs_state =
            core.apply_tracker.is_corrupt() && index >= core.apply_tracker.applied();
        if index <= committed_in_log(core) && !repairs_state {
            core.send(from, SnapshotBody::Done { id, installed: true }, output);
            return Ok(());
        }
        if let Some(incoming) =
            self.current.as_ref().filter(|incoming| (incoming.from, incoming.id) == (from, id))
        {
            if incoming.staging.is_complete() {
                // Verification can take longer than the leader waits for a silent peer. A request
                // for 0 bytes keeps the transfer alive.
                core.send(from, SnapshotBody::Fetch { id, file: 0, offset: 0, len: 0 }, output);
            }
            return Ok(());
        }

        if self.failures.declines(from) {
            // Without an answer, the leader would keep its log and slow its writers for the
            // transfer.
            core.send(from, SnapshotBody::Done { id, installed: false }, output);
            return Ok(());
        }

        // The names come from a peer and become paths, so they are checked before any is used.
        validate_files(&files)?;
        self.start(core, (from, id), index, files);
        Ok(())
    }

    /// Prepares the staging directory, keeping the offered files that it already holds.
    fn start(
        &mut self,
        core: &Core,
        (from, id): (ReplicaId, u64),
        index: Index,
        files: Vec<FileOffer>,
    ) {
        let offered: BTreeSet<&String> = files.iter().map(|file| &file.name).collect();
        self.verified.retain(|name| offered.contains(name));

        let earlier = self.current.take();
        let db = core.engine().clone();
        let disk = Arc::clone(&self.disk);
        let dir = self.dir.clone();
        let start = move || {
            drop(earlier);
            if !has_room_for(&db, &*disk, &dir, &files)? {
                return Ok(None);
            }
            let staging = Staging::begin(disk, &dir, files, &db.files())?;
            let has_room = has_room_for_copies(&db, &staging)?;
            Ok(has_room.then(|| Incoming::new(from, id, index, staging)))
        };
        self.task = Some(core.tasks.run_exclusive(move || Done::Started((from, id), start())));
    }

    /// Lends the transfer to an exclusive task.
    fn lend(&mut self, core: &Core, work: impl FnOnce(Incoming, &Engine) -> Done + Send + 'static) {
        self.lent_progress = self.progress();
        let incoming = self.current.take().expect("a transfer is in progress");
        let db = core.engine().clone();
        self.task = Some(core.tasks.run_exclusive(move || work(incoming, &db)));
    }

    pub(crate) fn receive_chunk(
        &mut self,
        core: &Core,
        (from, id): (ReplicaId, u64),
        position: Position,
        bytes: Bytes,
    ) -> Result<()> {
        let Some(incoming) = &mut self.current else { return Ok(()) };
        if (incoming.from, incoming.id) == (from, id) && incoming.accept(position, bytes)? {
            self.lend(core, |mut incoming, _| {
                let written = incoming.write();
                Done::Wrote(incoming, written)
            });
        }
        Ok(())
    }

    /// Handles the leader's notice that it has dropped the checkpoint.
    pub(crate) fn receive_gone(&mut self, core: &Core, from: ReplicaId, id: u64) {
        let needs_it = |incoming: &Incoming| {
            (incoming.from, incoming.id) == (from, id) && !incoming.staging.is_complete()
        };
        if self.current.as_ref().is_some_and(needs_it) {
            self.failures.note(core, from, Cause::Stall, &"the leader has withdrawn the snapshot");
            self.abandon(core);
        }
    }

    /// Continues after the disk tasks that have ended.
    pub(crate) fn take_results(
        &mut self,
        core: &mut Core,
        output: &mut Output,
    ) -> Result<Option<Arrival>> {
        match Pending::take_from(&mut self.clearing) {
            // If even the removal fails on a full disk, it is retried later.
            Some(Err(error)) if error.is_full() => self.leftovers_until = Some(LOG_END_UNKNOWN),
            // So is one of a file that another program holds.
            Some(Err(Error::Wal(error))) if error.is_in_use() => {
                self.leftovers_until = Some(LOG_END_UNKNOWN);
            }
            cleared => cleared.unwrap_or(Ok(()))?,
        }

        let Some(done) = Pending::take_from(&mut self.task) else { return Ok(None) };
        self.lent_progress = None;
        let offer = match &done {
            Done::Installed(_) => None,
            Done::Started(offer, _) => Some(*offer),
            Done::Wrote(one, _) | Done::Sealed(one, _) | Done::Verified(one, ..) => {
                Some((one.from, one.id))
            }
        };
        let staged = match done {
            Done::Installed(arrival) => return Ok(Some(self.finish_install(core, arrival?))),
            Done::Started(_, started) => {
                started.map(|incoming| self.finish_start(core, incoming, output))
            }
            Done::Wrote(incoming, written) => {
                self.current = Some(incoming);
                written.map(|is_usable| {
                    if is_usable {
                        self.proceed(core, output);
                    } else {
                        let reason = "a file does not match its offered checksum";
                        self.reject(core, Cause::Content, &reason, output);
                    }
                })
            }
            Done::Sealed(incoming, sealed) => {
                self.current = Some(incoming);
                sealed.map(|read| {
                    if let Err(error) = read {
                        self.reject(core, Cause::of(&error), &error, output);
                    }
                })
            }
            Done::Verified(incoming, names, verified) => {
                self.current = Some(incoming);
                self.verified = names;
                match verified {
                    Ok(found) => return self.finish_verifying(core, found, output).map(|()| None),
                    Err(error) => Err(error),
                }
            }
        };

        match staged.err().zip(offer) {
            None => {}
            // A full disk ends the transfer but not the replica. The leader repeats its offer, and
            // the transfer resumes from the staged files if the rest fits by then.
            Some((error, _)) if error.is_full() => self.wait_for_room(core),
            // The error has touched only the staged files. If the disk fails to remove them too,
            // that stops the replica.
            Some((error, offer)) => self.reject_offer(core, offer, Cause::Disk, &error, output),
        }
        Ok(None)
    }

    fn finish_start(&mut self, core: &Core, incoming: Option<Incoming>, output: &mut Output) {
        if incoming.is_some() {
            self.current = incoming;
            self.proceed(core, output);
        } else {
            // A partial snapshot is useless, and would take the reserved space that the other
            // groups on this disk need.
            self.clear(core);
            self.wait_for_room(core);
        }
    }

    /// Requests more chunks, or starts verification if all files are present.
    fn proceed(&mut self, core: &Core, output: &mut Output) {
        let Some(incoming) = &mut self.current else { return };
        incoming.fill_window(core, output);
        if !incoming.staging.is_complete() || incoming.install.is_some() {
            return;
        }

        let dir = self.dir.clone();
        self.lend(core, move |mut incoming, db| {
            let sealed = incoming.staging.seal().map_err(Error::from).map(|()| {
                incoming.install = Some(db.begin_install(&dir)?);
                Ok(())
            });
            Done::Sealed(incoming, sealed)
        });
    }

    /// Retries a request, verifies a table or uses a verified snapshot.
    pub(crate) fn tick(&mut self, core: &mut Core, output: &mut Output) -> Result<()> {
        self.failures.tick(core);
        self.remove_leftovers(core);
        let Some(incoming) = &mut self.current else { return Ok(()) };
        incoming.idle_ticks += 1;

        if incoming.is_given_to_raft {
            // Raft ignored the snapshot, because the log had caught up in the meantime.
            self.clear(core);
        } else if incoming.meta.is_some() {
            self.use_snapshot(core)?;
        } else if incoming.install.is_some() && incoming.staging.is_complete() {
            let mut names = std::mem::take(&mut self.verified);
            self.lend(core, move |mut incoming, db| {
                let verified = incoming.verify_next(db, &mut names);
                Done::Verified(incoming, names, verified)
            });
        } else if incoming.outstanding.is_empty() && incoming.staging.pause().is_some() {
            // This replica has paused its own requests, so the wait must not count as a stall.
            incoming.idle_ticks = 0;
        } else if incoming.idle_ticks > core.election_timeouts(STALL_TIMEOUTS) {
            self.failures.note(core, incoming.from, Cause::Stall, &"the transfer has stalled");
            self.abandon(core);
        } else {
            incoming.retry(core, output);
            incoming.fill_window(core, output);
        }
        Ok(())
    }

    fn finish_verifying(
        &mut self,
        core: &mut Core,
        verified: Verified,
        output: &mut Output,
    ) -> Result<()> {
        let incoming = self.current.as_mut().expect("the task has returned the transfer");
        let install = incoming.install.as_ref().expect("verification has begun");
        incoming.idle_ticks = 0;

        match verified {
            Verified::Part => {}
            Verified::Discarded => {
                incoming.reset_window();
                incoming.fill_window(core, output);
            }
            Verified::All => match SnapshotMeta::decode(install.index(), install.machine_state()) {
                Ok(meta) if meta.index >= incoming.index => {
                    incoming.meta = Some(meta);
                    self.failures = Failures::default();
                    self.use_snapshot(core)?;
                }
                Ok(_) => {
                    let reason = "the snapshot is older than its offer";
                    self.reject(core, Cause::Content, &reason, output);
                }
                Err(error) => self.reject(core, Cause::Content, &error, output),
            },
            Verified::Unusable(error) => self.reject(core, Cause::of(&error), &error, output),
        }
        Ok(())
    }

    /// Uses a verified snapshot. If it replaces a corrupt state and matches the log, it is
    /// installed here and the log is kept. Otherwise it is passed to Raft. If neither is possible
    /// yet, the next tick tries again.
    fn use_snapshot(&mut self, core: &mut Core) -> Result<()> {
        let Some(incoming) = &mut self.current else { return Ok(()) };
        let Some(meta) = &incoming.meta else { return Ok(()) };

        // Raft adopts a snapshot's membership at once, so no apply task may report older changes
        // afterwards. An obsolete snapshot need not wait, because Raft ignores it.
        let is_obsolete = meta.index < committed_in_log(core) && !core.apply_tracker.is_corrupt();
        if !core.apply_tracker.is_idle() && !is_obsolete {
            return Ok(());
        }

        if keeps_log(core, meta.index, meta.term) {
            // Raft restarts after the installation, and reads only the durable part of the log.
            // Appends are dropped until all entries are durable.
            if !core.log().is_idle() || core.consensus.is_leader() {
                incoming.waits_for_log = true;
                incoming.idle_ticks = 0;
                return Ok(());
            }

            let index = meta.index;
            self.start_install(core, index, |db, install, installed| {
                db.install_under_log(&install)?;
                Ok(Arrival::InstalledUnderLog(installed))
            });
            return Ok(());
        }

        // Raft accepts a snapshot only from its leader, and the sender may have been deposed during
        // the transfer. A snapshot holds only committed entries, so it can be attributed to the
        // current leader.
        if let Some(leader) = core.consensus.leader()
            && !core.consensus.is_leader()
            && !core.is_stalled()
        {
            incoming.is_given_to_raft = true;
            core.consensus.receive_snapshot(leader, meta)?;
        }
        Ok(())
    }

    /// Starts to replace the state and the log with the snapshot that Raft has accepted.
    pub(crate) fn install(&mut self, core: &Core, index: Index) -> Result<()> {
        if !self.is_verified() {
            let reason =
                format!("cannot install the snapshot at index {index}: it was not received");
            return Err(Error::Stopped { reason });
        }

        // The installation discards the whole log and the old state.
        let committed = core.apply_tracker.committed();
        assert!(index >= committed, "snapshot {index} lacks the committed entry {committed}");

        self.start_install(core, index, move |db, install, installed| match db.install(&install) {
            Err(error) if error.is_full() && db.applied() < index => {
                drop(install);
                // Raft will restart, and reads only the durable part of the log.
                db.log().sync().map_err(EngineError::from)?;
                Ok(Arrival::NoRoom)
            }
            result => Ok(result.map(|()| Arrival::Installed(installed))?),
        });
        Ok(())
    }

    fn start_install(
        &mut self,
        core: &Core,
        index: Index,
        work: impl FnOnce(&Engine, CheckpointInstall, Installed) -> Result<Arrival> + Send + 'static,
    ) {
        assert!(self.is_verified(), "every table of a snapshot is verified before it is installed");
        assert!(
            core.apply_tracker.is_idle(),
            "no task applies entries while the state is replaced"
        );

        self.lend(core, move |Incoming { from, id, index: offered, install, .. }, db| {
            let install = install.expect("it was verified");
            assert!(install.index() == index && offered <= index, "this is the verified snapshot");
            Done::Installed(work(db, install, Installed { from, id, index }))
        });
    }

    fn finish_install(&mut self, core: &mut Core, arrival: Arrival) -> Arrival {
        match &arrival {
            // The applied index, the terms and the cached entries in memory still describe the old
            // state and the discarded log.
            Arrival::Installed(Installed { index, .. }) => {
                core.apply_tracker.reload();
                core.apply_tracker.commit(*index);
                let terms = core.apply_tracker.terms();
                core.consensus.log_mut().reset_after_snapshot(terms);
                core.pipeline.snapshot_installed(*index);
            }
            Arrival::InstalledUnderLog(_) => {}
            Arrival::NoRoom => self.wait_for_room(core),
        }
        arrival
    }

    /// Removes the staged files of an installed snapshot and notifies its sender.
    pub(crate) fn finish(&mut self, core: &Core, installed: &Installed, output: &mut Output) {
        self.clear(core);
        core.send(installed.from, SnapshotBody::Done { id: installed.id, installed: true }, output);
    }

    /// Discards the current snapshot, which cannot be used, and notifies its sender.
    fn reject(&mut self, core: &Core, cause: Cause, error: &dyn Display, output: &mut Output) {
        let Some(&Incoming { from, id, .. }) = self.current.as_ref() else { return };
        self.reject_offer(core, (from, id), cause, error, output);
    }

    fn reject_offer(
        &mut self,
        core: &Core,
        (from, id): (ReplicaId, u64),
        cause: Cause,
        error: &dyn Display,
        output: &mut Output,
    ) {
        self.failures.note(core, from, cause, error);
        self.clear(core);
        core.send(from, SnapshotBody::Done { id, installed: false }, output);
    }

    /// Ends the transfer and leaves its files for the next one.
    pub(crate) fn abandon(&mut self, core: &Core) {
        // Dropping an installation removes the tables that it has linked.
        if let Some(incoming) = self.current.take() {
            core.tasks.run(move || drop(incoming));
        }
        self.leftovers_until = Some(LOG_END_UNKNOWN);
    }

    fn wait_for_room(&mut self, core: &Core) {
        self.abandon(core);
        self.lacks_room = true;
    }

    /// Ends the transfer, and starts to remove all staged files.
    fn clear(&mut self, core: &Core) {
        self.abandon(core);
        self.leftovers_until = None;
        self.lacks_room = false;

        let disk = Arc::clone(&self.disk);
        let dir = self.dir.clone();
        self.clearing = Some(core.tasks.run(move || {
            if disk.exists(&dir)? {
                staging::clear(&*disk, &dir)?;
            }
            Ok(())
        }));
    }

    /// Removes the files of an abandoned transfer once the log grows again, or for an erasure.
    fn remove_leftovers(&mut self, core: &Core) {
        let last = core.log().last();
        let is_due = |until| last > until || core.engine().trim_for_erasure().is_some();
        match self.leftovers_until {
            Some(until) if self.current.is_none() && is_due(until) => self.clear(core),
            Some(until) => self.leftovers_until = Some(until.min(last)),
            None => {}
        }
    }
}
