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
//! An intact snapshot can be unreadable for this build, because it has a newer format or needs
//! zstd. The sender's next snapshots will have the same problem, so its offers are declined for 1,
//! 2, 4 and up to 1,024 election timeouts.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use strandline_disk::Disk;
use strandline_engine::{CheckpointInstall, Error as EngineError, Index, InstallProgress};

use super::CHUNK_LEN_MAX;
use super::staging::{self, Staging, Wrote};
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
/// The most election timeouts for which the offers of an incompatible sender are declined.
const DECLINE_TIMEOUTS_MAX: u64 = 1024;

/// The first value of `Receiver::leftovers_until`. The next tick lowers it to the end of the log.
const LOG_END_UNKNOWN: u64 = u64::MAX;

/// A position in a snapshot: the number of a file in the offer, and an offset in it.
type Position = (u32, u64);

/// Receives one snapshot at a time.
pub(crate) struct Receiver {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    current: Option<Incoming>,
    /// Set while an abandoned transfer may have left files. They are removed once the log grows
    /// past this index, which shows that no snapshot is needed.
    leftovers_until: Option<u64>,
    /// The offered tables that this process has already verified.
    verified: BTreeSet<String>,
    lacks_room: bool,
    /// Why the last snapshot could not be used, and the applied index at that time.
    unusable: Option<(String, Index)>,
    incompatible: Option<IncompatibleSender>,
}

/// A replica whose last snapshot this build cannot read.
struct IncompatibleSender {
    id: ReplicaId,
    /// The election timeouts for which its offers are declined, and the ticks that are left of
    /// them.
    timeouts: u64,
    ticks_left: u64,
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
    /// Whether all files have been verified.
    is_verified: bool,
    /// Whether the verified snapshot has been passed to Raft.
    is_given_to_raft: bool,
    /// Whether the verified snapshot waits for the log to become idle.
    waits_for_log: bool,
}

/// A snapshot that has replaced the state. Pass it to [`Receiver::finish`].
#[must_use]
pub(crate) struct Installed {
    from: ReplicaId,
    id: u64,
    pub(crate) index: Index,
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
            leftovers_until: Some(LOG_END_UNKNOWN),
            verified: BTreeSet::new(),
            lacks_room: false,
            unusable: None,
            incompatible: None,
        }
    }

    /// Whether appends must stop so that the log becomes idle.
    pub(crate) fn waits_for_log(&self) -> bool {
        self.current.as_ref().is_some_and(|incoming| incoming.waits_for_log)
    }

    /// Whether a snapshot has been verified and waits to be installed.
    pub(crate) fn is_verified(&self) -> bool {
        self.current.as_ref().is_some_and(|incoming| incoming.is_verified)
    }

    /// The replica from which a snapshot is being received.
    pub(crate) fn sender(&self) -> Option<ReplicaId> {
        self.current.as_ref().map(|incoming| incoming.from)
    }

    /// Whether the last transfer ended because the disk was full.
    pub(crate) fn lacks_room(&self) -> bool {
        self.lacks_room
    }

    /// Why the last snapshot could not be used, unless the replica has made progress since.
    pub(crate) fn unusable(&self, applied: Index) -> Option<String> {
        self.unusable
            .as_ref()
            .filter(|(_, then)| *then == applied)
            .map(|(reason, _)| reason.clone())
    }

    pub(crate) fn progress(&self) -> Option<Transfer> {
        self.current.as_ref().map(|incoming| incoming.staging.transfer())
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

        if self
            .incompatible
            .as_ref()
            .is_some_and(|sender| sender.id == from && sender.ticks_left > 0)
        {
            // Without an answer, the leader would keep its log and slow its writers for the
            // transfer.
            core.send(from, SnapshotBody::Done { id, installed: false }, output);
            return Ok(());
        }

        // The names come from a peer and become paths, so they are checked before any is used.
        validate_files(&files)?;
        if !self.has_room_for(core, &files)? {
            // A partial snapshot is useless, and would take the reserved space that the other
            // groups on this disk need.
            self.clear()?;
            self.wait_for_room();
            return Ok(());
        }

        let started =
            self.start(core, (from, id), index, files).and_then(|()| self.proceed(core, output));
        self.tolerate_full_disk(started)
    }

    /// Whether the disk could hold those of the offered files that it does not have yet.
    fn has_room_for(&self, core: &Core, files: &[FileOffer]) -> Result<bool> {
        let Some(reserve) = core.engine().reserve() else { return Ok(true) };

        let mut present: BTreeSet<String> = core.engine().files().into_keys().collect();
        if self.disk.exists(&self.dir)? {
            present.extend(self.disk.list(&self.dir)?);
        }
        let missing = files.iter().filter(|file| !present.contains(&file.name));

        reserve.measure();
        Ok(missing.map(|file| file.len).sum::<u64>() <= reserve.spare())
    }

    /// Prepares the staging directory, keeping the offered files that it already holds.
    fn start(
        &mut self,
        core: &Core,
        (from, id): (ReplicaId, u64),
        index: Index,
        files: Vec<FileOffer>,
    ) -> Result<()> {
        self.current = None;
        let offered: BTreeSet<&String> = files.iter().map(|file| &file.name).collect();
        self.verified.retain(|name| offered.contains(name));
        let staging =
            Staging::begin(Arc::clone(&self.disk), &self.dir, files, &core.engine().files())?;
        self.current = Some(Incoming {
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
            is_verified: false,
            is_given_to_raft: false,
            waits_for_log: false,
        });
        Ok(())
    }

    pub(crate) fn receive_chunk(
        &mut self,
        core: &Core,
        (from, id): (ReplicaId, u64),
        position: Position,
        bytes: Bytes,
        output: &mut Output,
    ) -> Result<()> {
        let Some(incoming) = &mut self.current else { return Ok(()) };
        if (incoming.from, incoming.id) != (from, id) || !incoming.accept(position, bytes)? {
            return Ok(());
        }
        let written = incoming.write().and_then(|is_usable| {
            if is_usable {
                self.proceed(core, output)
            } else {
                self.reject(core, &"a file does not match its offered checksum", output)
            }
        });
        self.tolerate_full_disk(written)
    }

    /// Handles the leader's notice that it has dropped the checkpoint.
    pub(crate) fn receive_gone(&mut self, from: ReplicaId, id: u64) {
        let needs_it = |incoming: &Incoming| {
            (incoming.from, incoming.id) == (from, id) && !incoming.staging.is_complete()
        };
        if self.current.as_ref().is_some_and(needs_it) {
            self.abandon();
        }
    }

    /// Requests more chunks, or starts verification if all files are present.
    fn proceed(&mut self, core: &Core, output: &mut Output) -> Result<()> {
        let Some(incoming) = &mut self.current else { return Ok(()) };
        incoming.fill_window(core, output);
        if !incoming.staging.is_complete() || incoming.install.is_some() {
            return Ok(());
        }
        incoming.staging.seal()?;
        match core.engine().begin_install(&self.dir) {
            Ok(install) => incoming.install = Some(install),
            Err(error) => {
                self.back_off_if_incompatible(core, &error);
                self.reject(core, &error, output)?;
            }
        }
        Ok(())
    }

    /// Retries a request or verifies a table. Returns the snapshot if it has replaced a corrupt
    /// state and the log was kept; Raft must then be restarted.
    pub(crate) fn tick(
        &mut self,
        core: &mut Core,
        output: &mut Output,
    ) -> Result<Option<Installed>> {
        if let Some(sender) = &mut self.incompatible {
            sender.ticks_left = sender.ticks_left.saturating_sub(1);
        }

        let result = self.advance(core, output);
        self.tolerate_full_disk(result)
    }

    fn advance(&mut self, core: &mut Core, output: &mut Output) -> Result<Option<Installed>> {
        self.remove_leftovers(core.log().last())?;
        let Some(incoming) = &mut self.current else { return Ok(None) };
        incoming.idle_ticks += 1;
        if incoming.install.is_some() && incoming.staging.is_complete() {
            let Some(meta) = self.verify_next(core, output)? else { return Ok(None) };
            return self.use_snapshot(core, &meta);
        }
        if incoming.outstanding.is_empty() && incoming.staging.pause().is_some() {
            // This replica has paused its own requests, so the wait must not count as a stall.
            incoming.idle_ticks = 0;
        } else if incoming.idle_ticks > core.election_timeouts(STALL_TIMEOUTS) {
            self.abandon();
        } else {
            incoming.retry(core, output);
            incoming.fill_window(core, output);
        }
        Ok(None)
    }

    /// Verifies one more table. Returns the snapshot's metadata once all are verified.
    fn verify_next(&mut self, core: &Core, output: &mut Output) -> Result<Option<SnapshotMeta>> {
        let Some(incoming) = &mut self.current else { return Ok(None) };
        let Some(install) = &mut incoming.install else { return Ok(None) };
        if incoming.is_given_to_raft {
            // Raft ignored the snapshot, because the log had caught up in the meantime.
            return self.clear().map(|()| None);
        }

        let reason = match core.engine().continue_install(install, &mut self.verified) {
            Ok(InstallProgress::Part) => {
                incoming.idle_ticks = 0;
                return Ok(None);
            }
            Ok(InstallProgress::All) => {
                match SnapshotMeta::decode(install.index(), install.machine_state()) {
                    Ok(meta) if meta.index >= incoming.index => {
                        incoming.is_verified = true;
                        self.unusable = None;
                        self.incompatible = None;
                        return Ok(Some(meta));
                    }
                    Ok(_) => "the snapshot is older than its offer".to_owned(),
                    Err(error) => error.to_string(),
                }
            }
            Ok(InstallProgress::Corrupt { name, error }) => {
                if incoming.staging.reject(&name)? {
                    incoming.idle_ticks = 0;
                    incoming.reset_window();
                    incoming.fill_window(core, output);
                    return Ok(None);
                }
                error.to_string()
            }
            // This need not stop the replica. A failing disk will also fail another operation.
            Err(error) => {
                self.back_off_if_incompatible(core, &error);
                error.to_string()
            }
        };

        self.reject(core, &reason, output).map(|()| None)
    }

    /// Uses a verified snapshot. If it replaces a corrupt state and matches the log, it is
    /// installed here and the log is kept. Otherwise it is passed to Raft. If neither is possible
    /// yet, the next tick tries again.
    fn use_snapshot(&mut self, core: &mut Core, meta: &SnapshotMeta) -> Result<Option<Installed>> {
        // Raft adopts a snapshot's membership at once, so no apply task may report older changes
        // afterwards. An obsolete snapshot need not wait, because Raft ignores it.
        let is_obsolete = meta.index < committed_in_log(core) && !core.apply_tracker.is_corrupt();
        if !core.apply_tracker.is_idle() && !is_obsolete {
            return Ok(None);
        }

        let Some(incoming) = &mut self.current else { return Ok(None) };
        if keeps_log(core, meta.index, meta.term) {
            // Raft restarts after the installation, and reads only the durable part of the log.
            // Appends are dropped until all entries are durable.
            if !core.log().is_idle() || core.consensus.is_leader() {
                incoming.waits_for_log = true;
                incoming.idle_ticks = 0;
                return Ok(None);
            }
            let (installed, install) = self.take_verified(meta.index)?;
            assert!(
                core.apply_tracker.is_idle(),
                "no task applies entries while the state is replaced"
            );
            core.engine().install_under_log(&install)?;
            return Ok(Some(installed));
        }

        // Raft accepts a snapshot only from its leader, and the sender may have been deposed during
        // the transfer. A snapshot holds only committed entries, so it can be attributed to the
        // current leader.
        if let Some(leader) = core.consensus.leader()
            && !core.consensus.is_leader()
            && !core.pipeline.is_stalled()
        {
            incoming.is_given_to_raft = true;
            core.consensus.receive_snapshot(leader, meta)?;
        }
        Ok(None)
    }

    /// Replaces the state and the log with the snapshot that Raft has accepted.
    ///
    /// Returns `None` if the disk is full. The store is then unchanged, Raft must be restarted so
    /// that it forgets the snapshot, and the leader will offer it again.
    pub(crate) fn install(&mut self, core: &mut Core, index: Index) -> Result<Option<Installed>> {
        let (installed, install) = self.take_verified(index)?;

        // The installation discards the whole log and the old state.
        let committed = core.apply_tracker.committed();
        assert!(index >= committed, "snapshot {index} lacks the committed entry {committed}");
        assert!(
            core.apply_tracker.is_idle(),
            "no task applies entries while the state is replaced"
        );

        match core.engine().install(&install) {
            Err(error) if error.is_full() && core.engine().applied() < index => {
                drop(install);
                self.wait_for_room();
                // The caller restarts Raft, which reads only the durable part of the log.
                core.engine().log().sync().map_err(strandline_engine::Error::from)?;
                return Ok(None);
            }
            result => result?,
        }

        // The applied index, the terms and the cached entries in memory still describe the old
        // state and the discarded log.
        core.apply_tracker.reload();
        core.apply_tracker.commit(index);
        let terms = core.apply_tracker.terms();
        core.consensus.log_mut().reset_after_snapshot(terms);
        core.pipeline.snapshot_installed(index);
        Ok(Some(installed))
    }

    fn take_verified(&mut self, index: Index) -> Result<(Installed, CheckpointInstall)> {
        let is_verified = self.is_verified();
        let Some(Incoming { from, id, index: offered, install: Some(install), .. }) =
            self.current.take()
        else {
            let reason =
                format!("cannot install the snapshot at index {index}: it was not received");
            return Err(Error::Stopped { reason });
        };
        assert!(is_verified, "every table of a snapshot is verified before it is installed");
        assert!(install.index() == index && offered <= index, "this is the verified snapshot");
        Ok((Installed { from, id, index }, install))
    }

    /// Removes the staged files of an installed snapshot and notifies its sender.
    pub(crate) fn finish(
        &mut self,
        core: &Core,
        installed: &Installed,
        output: &mut Output,
    ) -> Result<()> {
        self.clear()?;
        core.send(installed.from, SnapshotBody::Done { id: installed.id, installed: true }, output);
        Ok(())
    }

    /// Declines the next offers of the current sender if `error` says that only another build could
    /// read its snapshot.
    fn back_off_if_incompatible(&mut self, core: &Core, error: &EngineError) {
        let is_incompatible = matches!(
            error,
            EngineError::NeedsZstd { .. }
                | EngineError::Wal(strandline_wal::Error::FormatVersion { .. })
        );
        let Some(id) = self.sender() else { return };
        if !is_incompatible {
            return;
        }

        let timeouts = match &self.incompatible {
            Some(sender) if sender.id == id => DECLINE_TIMEOUTS_MAX.min(2 * sender.timeouts),
            _ => 1,
        };
        let ticks_left = timeouts * u64::from(core.options.election_ticks);
        self.incompatible = Some(IncompatibleSender { id, timeouts, ticks_left });
    }

    /// Discards a snapshot that is corrupt or has a newer format, and notifies its sender.
    fn reject(&mut self, core: &Core, reason: &dyn Display, output: &mut Output) -> Result<()> {
        let Some(&Incoming { from, id, .. }) = self.current.as_ref() else { return Ok(()) };
        self.unusable = Some((reason.to_string(), core.apply_tracker.applied()));
        self.clear()?;
        core.send(from, SnapshotBody::Done { id, installed: false }, output);
        Ok(())
    }

    /// Ends the transfer and leaves its files for the next one.
    pub(crate) fn abandon(&mut self) {
        self.current = None;
        self.leftovers_until = Some(LOG_END_UNKNOWN);
    }

    fn wait_for_room(&mut self) {
        self.abandon();
        self.lacks_room = true;
    }

    /// A full disk ends the transfer but not the replica. The leader repeats its offer, and the
    /// transfer resumes from the staged files if the rest fits by then.
    fn tolerate_full_disk<T: Default>(&mut self, result: Result<T>) -> Result<T> {
        match result {
            Err(error) if error.is_full() => {
                self.wait_for_room();
                Ok(T::default())
            }
            result => result,
        }
    }

    /// Removes all staged files. If even that fails on a full disk, it is retried later.
    fn clear(&mut self) -> Result<()> {
        self.current = None;
        self.leftovers_until = None;
        self.lacks_room = false;
        if !self.disk.exists(&self.dir)? {
            return Ok(());
        }
        match staging::clear(&*self.disk, &self.dir) {
            Err(error) if error.is_full() => {
                self.abandon();
                Ok(())
            }
            cleared => Ok(cleared?),
        }
    }

    /// Removes the files of an abandoned transfer once the log grows again. `last` is the log's
    /// last index.
    fn remove_leftovers(&mut self, last: u64) -> Result<()> {
        match self.leftovers_until {
            Some(until) if self.current.is_none() && last > until => return self.clear(),
            Some(until) => self.leftovers_until = Some(until.min(last)),
            None => {}
        }
        Ok(())
    }
}
