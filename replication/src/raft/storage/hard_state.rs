//! The file that holds a replica's identity, term, vote and recovery status.
//!
//! The file has two slots, which share no sector. A save writes the state to one slot, syncs it,
//! and then does the same with the other. A crash can therefore tear only one slot. Once the save
//! has returned, either slot alone holds the state, so a corrupt slot loses no vote.
//!
//! ```text
//! 0                       4096                    8192
//! +-----------------------+-----------------------+
//! | slot 0, sequence 2k   | slot 1, sequence 2k+1 |
//! +-----------------------+-----------------------+
//!
//! slot: | SLHS | version (2) | recovery status (1) | flags (1) | sequence | cluster | id | term |
//!       | vote | open count | committed | committed in | lost in | directory | crc32 (4) |
//! ```
//!
//! Numbers are little-endian, and have 8 bytes unless a size is given. The valid slot with the
//! higher sequence number is current.
//!
//! After a failed write or sync the content of the file is unknown, and the replica stops. It
//! resumes only once both slots have been written again.
//!
//! Each save also raises a [watermark](crate::watermark), which reveals an older copy of the file.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use strandline_disk::{Disk, File, OpenMode, canary, replace_file, twice};
use strandline_engine::Index;

use crate::ids::DirectoryId;
use crate::watermark::Watermark;
use crate::{Error, ReplicaId, Result, Term};

/// The name of the file in the group's directory.
pub const HARD_STATE_FILE: &str = "hard-state";

/// The value of [`HardState::vote`] in a term in which the replica has not voted.
pub(crate) const NO_VOTE: ReplicaId = ReplicaId(0);

const MAGIC: [u8; 4] = *b"SLHS";
const VERSION: u16 = 2;
/// A slot is one page and is always written whole, because a partial write to an unreadable page
/// would fail.
const SLOT_LEN: u64 = 4096;
/// The used bytes of a slot.
const LEN: usize = 92;
const CHECKSUM_AT: usize = LEN - 4;

/// The start of the reason why a slot of another version is invalid.
const UNSUPPORTED: &str = "unsupported format version";

/// The flags in byte 7.
const HAS_LOST_LOG: u8 = 1;
const IS_DORMANT: u8 = 2;
const MUST_SEED: u8 = 4;

/// Whether a replica may have lost data that it had synced.
///
/// A vote from a recovering replica is conditional. It counts if all voters vote for the same
/// candidate, or if the candidate is known to have everything that the voter may have lost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RecoveryStatus {
    /// Nothing was lost.
    #[default]
    Normal,
    /// Acknowledged entries may be lost. The replica acknowledges new entries and votes
    /// conditionally.
    RecoveringTail,
}

/// The durable state of a replica apart from its log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    /// The cluster to which the directory belongs.
    pub cluster: u64,
    /// The replica to which the directory belongs.
    pub id: ReplicaId,
    /// The directory's random id, or 0 until the directory is first opened.
    pub directory: DirectoryId,
    /// Whether the directory waits for a replica id. Until then `id` only names its node.
    pub is_dormant: bool,
    /// Whether the replica must still make itself the only member of a group that is being rebuilt.
    pub must_seed: bool,
    /// The latest term that the replica has seen.
    pub term: Term,
    /// The candidate that it voted for in that term, or 0.
    pub vote: ReplicaId,
    /// Whether it may have lost data.
    pub recovery_status: RecoveryStatus,
    /// While it is recovering, the latest term in which it may have acknowledged a lost entry.
    /// Otherwise 0.
    pub lost_in: Term,
    /// Whether the log or its end was certainly lost, and recovery has not finished since.
    pub has_lost_log: bool,
    /// The number of times that the replica has been opened.
    pub open_count: u64,
    /// A committed index at or after every membership change that the replica has acted on, or 0.
    pub committed: Index,
    /// The term of that entry, to recognize it after a restart.
    pub committed_in: Term,
}

impl HardState {
    /// The state after the end of the log may have been lost. In term 0 it is unchanged, because
    /// the replica cannot have acknowledged any entry yet.
    pub fn without_tail(self) -> Self {
        match self.term {
            Term(0) => self,
            lost_in => Self { recovery_status: RecoveryStatus::RecoveringTail, lost_in, ..self },
        }
    }

    /// The state after the log, or its end, was certainly lost.
    pub(crate) fn without_log(self) -> Self {
        Self { has_lost_log: self.term > Term(0), ..self.without_tail() }
    }

    /// The state after the log has been restored.
    pub(crate) fn recovered(self) -> Self {
        let recovery_status = RecoveryStatus::Normal;
        Self { recovery_status, lost_in: Term(0), has_lost_log: false, ..self }
    }
}

/// The open file and its current content.
#[derive(Debug)]
pub(crate) struct HardStateFile {
    file: Arc<dyn File>,
    path: PathBuf,
    state: HardState,
    sequence: u64,
    /// The lower sequence number of the last save, which either slot reaches, and its term.
    watermark: Watermark<2>,
    /// The term in the watermark, if that proves the file outdated.
    later_term: Option<Term>,
    /// Whether a write has failed, and may have torn its slot.
    has_failed: bool,
}

/// The number of slots that a save writes.
pub(super) fn slots_per_save() -> usize {
    if canary!("raft/hard-state-written-once") { 1 } else { 2 }
}

/// Encodes a whole slot.
fn encode(state: &HardState, sequence: u64) -> Vec<u8> {
    let mut bytes = vec![0; usize::try_from(SLOT_LEN).expect("a page")];
    bytes[0..4].copy_from_slice(&MAGIC);
    bytes[4..6].copy_from_slice(&VERSION.to_le_bytes());

    bytes[6] = match state.recovery_status {
        RecoveryStatus::Normal => 0,
        RecoveryStatus::RecoveringTail => 1,
    };
    let flag = |is_set, flag| if is_set { flag } else { 0 };
    bytes[7] = flag(state.has_lost_log, HAS_LOST_LOG)
        | flag(state.is_dormant, IS_DORMANT)
        | flag(state.must_seed, MUST_SEED);

    let words = [
        sequence,
        state.cluster,
        state.id.0,
        state.term.0,
        state.vote.0,
        state.open_count,
        state.committed.0,
        state.committed_in.0,
        state.lost_in.0,
        state.directory.0,
    ];
    for (place, word) in bytes[8..CHECKSUM_AT].as_chunks_mut::<8>().0.iter_mut().zip(words) {
        *place = word.to_le_bytes();
    }

    let checksum = crc32fast::hash(&bytes[..CHECKSUM_AT]);
    bytes[CHECKSUM_AT..LEN].copy_from_slice(&checksum.to_le_bytes());
    bytes
}

/// Decodes a slot into its state and sequence number, or describes why it is invalid.
fn decode(bytes: &[u8]) -> Result<(HardState, u64), String> {
    let Some(bytes) = bytes.first_chunk::<LEN>() else {
        return Err(format!("slot has {} bytes, expected {LEN}", bytes.len()));
    };
    let word = |at: usize| u64::from_le_bytes(std::array::from_fn(|byte| bytes[at + byte]));

    let version = u16::from_le_bytes([bytes[4], bytes[5]]);
    if bytes[0..4] == MAGIC && version != VERSION {
        return Err(format!("{UNSUPPORTED} {version}, expected {VERSION}"));
    }
    let checksum = crc32fast::hash(&bytes[..CHECKSUM_AT]);
    if bytes[0..4] != MAGIC || bytes[CHECKSUM_AT..] != checksum.to_le_bytes() {
        return Err("wrong magic bytes or checksum".into());
    }

    let recovery_status = match bytes[6] {
        0 => RecoveryStatus::Normal,
        1 => RecoveryStatus::RecoveringTail,
        other => return Err(format!("unknown recovery status {other}")),
    };
    let state = HardState {
        has_lost_log: bytes[7] & HAS_LOST_LOG != 0,
        is_dormant: bytes[7] & IS_DORMANT != 0,
        must_seed: bytes[7] & MUST_SEED != 0,
        cluster: word(16),
        id: ReplicaId(word(24)),
        term: Term(word(32)),
        vote: ReplicaId(word(40)),
        recovery_status,
        open_count: word(48),
        committed: Index(word(56)),
        committed_in: Term(word(64)),
        lost_in: Term(word(72)),
        directory: DirectoryId(word(80)),
    };
    Ok((state, word(8)))
}

/// The result of decoding each slot.
type Slots = [Result<(HardState, u64), String>; 2];

/// Reads the slots separately. An unreadable slot is treated like a corrupt one.
fn read_slots(file: &dyn File) -> Result<Slots> {
    let read = |slot: u64| {
        let mut bytes = [0; LEN];
        match twice(|| file.read_at(&mut bytes, slot * SLOT_LEN)) {
            Ok(count) => Ok(decode(&bytes[..count])),
            Err(error) if error.is_unreadable() => Ok(Err(error.to_string())),
            Err(error) => Err(error),
        }
    };
    Ok([read(0)?, read(1)?])
}

fn both_invalid(path: PathBuf, slots: Slots) -> Error {
    let [first, second] = slots.map(|slot| slot.err().unwrap_or_default());
    if first == second && first.starts_with(UNSUPPORTED) {
        return Error::Identity { reason: format!("{} has {first}", path.display()) };
    }
    Error::Corruption { path, reason: format!("{first}; {second}") }
}

fn newest(slots: &Slots) -> Option<(HardState, u64)> {
    slots.iter().flatten().max_by_key(|(_, sequence)| *sequence).copied()
}

impl HardStateFile {
    /// Opens the file in `dir`, if it exists, and increments the open count. A file that is
    /// [outdated](Self::later_term) is left as it is.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Corruption`] if neither slot is valid.
    pub(crate) fn open(disk: &dyn Disk, dir: &Path) -> Result<Option<Self>> {
        let path = dir.join(HARD_STATE_FILE);
        if !disk.exists(&path)? {
            return Ok(None);
        }
        let file = disk.open(&path, OpenMode::Write)?;
        let slots = read_slots(&*file)?;
        let Some((mut state, sequence)) = newest(&slots) else {
            return Err(both_invalid(path, slots));
        };
        let watermark = Watermark::open(disk, &path);
        let later_term = watermark
            .read()
            .filter(|[saved, _]| *saved > sequence && !canary!("raft/forgotten-vote-unnoticed"))
            .map(|[_, term]| Term(term));
        let mut opened =
            Self { file, path, state, sequence, watermark, later_term, has_failed: false };
        if later_term.is_some() {
            return Ok(Some(opened));
        }

        // After a process crash the file's name and content may exist only in the page cache. The
        // directory sync and the save make both durable.
        disk.sync_dir(dir)?;
        state.open_count += 1;
        opened.save(state)?;
        Ok(Some(opened))
    }

    /// Creates the file in `dir` atomically.
    pub(crate) fn create(disk: &dyn Disk, dir: &Path, state: HardState) -> Result<Self> {
        let path = dir.join(HARD_STATE_FILE);

        // Slot 0 holds the even sequence numbers, so the first save starts with slot 1. A file that
        // replaces another starts above the watermark of that one.
        let watermark = Watermark::open(disk, &path);
        let sequence = watermark.read().map_or(2, |[saved, _]| (saved + 3).next_multiple_of(2));
        let slots = [encode(&state, sequence), encode(&state, sequence - 1)];
        replace_file(disk, &path, &slots.concat())?;
        watermark.write([sequence - 1, state.term.0]);

        let file = disk.open(&path, OpenMode::Write)?;
        Ok(Self { file, path, state, sequence, watermark, later_term: None, has_failed: false })
    }

    /// If the file is older than its watermark, the term of a save that it lacks. Such a file must
    /// be replaced before it is used.
    pub(crate) fn later_term(&self) -> Option<Term> {
        self.later_term
    }

    pub(crate) fn get(&self) -> HardState {
        self.state
    }

    /// Writes and syncs a new state. After an error the replica must stop.
    pub(crate) fn save(&mut self, state: HardState) -> Result<()> {
        for _ in 0..slots_per_save() {
            self.write_slot(state)?;
        }
        self.raise_watermark();
        Ok(())
    }

    /// Saves `state` after a write that may have failed. That write has not used up its sequence
    /// number, so the slot that it may have torn is written first.
    pub(super) fn resume(&mut self, state: HardState, disk: &dyn Disk) -> Result<()> {
        self.has_failed = false;
        self.save(state)?;

        // The failure may have come while a lost file was being created again.
        self.scrub(disk).map(drop)
    }

    /// Ends a save whose slots are durable.
    pub(super) fn raise_watermark(&self) {
        self.watermark.write([self.sequence - 1, self.state.term.0]);
    }

    /// Writes and syncs the older or invalid slot. The other one is not touched meanwhile, so it
    /// holds a valid state if a crash tears this write.
    pub(super) fn write_slot(&mut self, state: HardState) -> Result<()> {
        assert!(state.term >= self.state.term, "the term never decreases");
        assert_eq!(
            (state.cluster, state.directory),
            (self.state.cluster, self.state.directory),
            "a directory keeps its cluster and its id"
        );
        if std::mem::replace(&mut self.has_failed, true) {
            let reason = format!("an earlier write to {} has failed", self.path.display());
            return Err(Error::Stopped { reason });
        }

        let sequence = self.sequence + 1;
        self.file.write_at(&encode(&state, sequence), SLOT_LEN * (sequence % 2))?;
        self.file.sync()?;
        self.state = state;
        self.sequence = sequence;
        self.has_failed = false;
        Ok(())
    }

    /// Reads the file again, and restores it from memory if it is missing or a slot is corrupt.
    /// Returns whether it did. After an error the replica must stop.
    pub(crate) fn scrub(&mut self, disk: &dyn Disk) -> Result<bool> {
        let opened = disk.open(&self.path, OpenMode::Write);
        if opened.as_ref().is_err_and(strandline_wal::Error::is_not_found) {
            let dir = self.path.parent().expect("the file is in a directory");
            *self = Self::create(disk, dir, self.state)?;
            return Ok(true);
        }

        // Other errors, such as a lack of descriptors, say nothing about the file.
        let Ok(file) = opened else { return Ok(false) };
        let Ok(slots) = read_slots(&*file) else { return Ok(false) };
        if slots.iter().all(|slot| slot.is_ok())
            && newest(&slots) == Some((self.state, self.sequence))
        {
            return Ok(false);
        }

        // A crash must not tear the only valid slot. If the slot that `save` would write first is
        // valid, skip a sequence number so that it starts with the other one.
        if slots[usize::from(self.sequence.is_multiple_of(2))].is_ok() {
            self.sequence += 1;
        }
        self.file = file;
        self.save(self.state)?;
        Ok(true)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }
}

/// Describes both slots of the hard state file at `path`, for an operator.
///
/// # Errors
///
/// Fails if the file cannot be opened or read. Corruption is described in the text instead.
pub fn inspect_hard_state(disk: &dyn Disk, path: &Path) -> Result<String> {
    let slots = read_slots(&*disk.open(path, OpenMode::Read)?)?;
    let mut text = String::new();
    let current = newest(&slots).map(|(_, sequence)| sequence);
    for (slot, content) in slots.iter().enumerate() {
        let line = match content {
            Ok((state, sequence)) => format!(
                "slot {slot}  sequence {sequence}  cluster {}  replica {}  directory {}  term {}  \
                 vote {}  recovery_status {}  open_count {}  committed {}{}\n",
                state.cluster,
                if state.is_dormant { "none".into() } else { state.id.to_string() },
                state.directory,
                state.term,
                state.vote,
                match state.recovery_status {
                    RecoveryStatus::Normal => "normal",
                    RecoveryStatus::RecoveringTail => "recovering_tail",
                },
                state.open_count,
                state.committed,
                if Some(*sequence) == current { "  (current)" } else { "" }
            ),
            Err(reason) => format!("slot {slot}  not valid: {reason}\n"),
        };
        text.push_str(&line);
    }
    Ok(text)
}

/// Returns the cluster and the replica to which a group's directory inside `dir` belongs, if any.
///
/// # Errors
///
/// Returns [`Error::Corruption`] if the hard state is corrupt. Also fails if the disk fails.
pub fn stored_replica(
    disk: &dyn Disk,
    dir: &Path,
    group: strandline_engine::GroupId,
) -> Result<Option<(u64, ReplicaId)>> {
    let path = group.dir(dir).join(HARD_STATE_FILE);
    if !disk.exists(&path)? {
        return Ok(None);
    }
    let slots = read_slots(&*disk.open(&path, OpenMode::Read)?)?;
    let (state, _) = newest(&slots).ok_or_else(|| both_invalid(path, slots))?;
    Ok(Some((state.cluster, state.id)))
}

#[cfg(test)]
mod tests {
    use strandline_disk::SimulatedDisk;
    use strandline_disk::simulated::{Fault, Survival};

    use super::*;

    const DIR: &str = "/group";

    fn state(term: u64, vote: u64) -> HardState {
        HardState {
            cluster: 1,
            id: ReplicaId(7),
            term: Term(term),
            vote: ReplicaId(vote),
            committed: Index(term * 10),
            committed_in: Term(7),
            ..HardState::default()
        }
    }

    /// Opens or creates the file and saves terms 1 to 6. Sets `saved` to the last that succeeded.
    fn work(disk: &SimulatedDisk, saved: &mut u64) -> Result<()> {
        disk.create_dir_all(Path::new(DIR))?;
        let mut file = match HardStateFile::open(disk, Path::new(DIR))? {
            Some(file) => file,
            None => HardStateFile::create(disk, Path::new(DIR), state(0, 0))?,
        };
        for term in 1..=6 {
            file.save(state(term, term % 3))?;
            *saved = term;
        }
        Ok(())
    }

    #[test]
    fn a_saved_state_survives_every_fault_at_every_operation() {
        let operations = {
            let disk = SimulatedDisk::new(1);
            work(&disk, &mut 0).unwrap();
            disk.operations()
        };
        for fault in Fault::ALL {
            for at in 1..=operations {
                for survival in [Survival::NOTHING, Survival::of(500), Survival::EVERYTHING] {
                    let disk = SimulatedDisk::new(at);
                    disk.set_survival(survival);
                    disk.fail_at(at, fault);
                    let mut saved = 0;
                    let _ = work(&disk, &mut saved);
                    disk.clear_faults();
                    if disk.restart().is_none() {
                        disk.power_cut();
                    }
                    check(&disk, saved, &format!("{fault:?} at {at}"));
                }
            }
        }
    }

    fn check(disk: &SimulatedDisk, saved: u64, context: &str) {
        let Some(file) = HardStateFile::open(disk, Path::new(DIR)).unwrap() else {
            assert_eq!(saved, 0, "{context}: the file is gone");
            return;
        };
        let found = file.get();
        let term = found.term.0;
        assert!(term == saved || term == saved + 1, "{context}: term {term} after {saved}");
        assert_eq!(found.vote.0, term % 3, "{context}");
        assert_eq!(found.committed.0, term * 10, "{context}");
        // The state that an open has returned must survive a power cut.
        drop(file);
        disk.power_cut();
        let again = HardStateFile::open(disk, Path::new(DIR)).unwrap().unwrap().get();
        assert_eq!((again.term, again.vote), (found.term, found.vote), "{context}");
        assert_eq!(again.open_count, found.open_count + 1, "{context}");
    }

    #[test]
    fn one_corrupt_slot_loses_nothing_and_two_are_an_error() {
        let disk = SimulatedDisk::new(1);
        work(&disk, &mut 0).unwrap();
        let path = Path::new(DIR).join(HARD_STATE_FILE);
        let text = inspect_hard_state(&*disk, &path).unwrap();
        assert!(text.contains("term 6") && text.contains("(current)"), "{text}");

        // Byte 33 of a slot is part of the term. `flip_bit` counts bits.
        for slot in [0, 1] {
            let fork = disk.fork(2);
            fork.flip_bit(&path, 8 * (4096 * slot + 33));
            let file = HardStateFile::open(&*fork, Path::new(DIR)).unwrap().unwrap();
            assert_eq!(file.get(), HardState { open_count: 1, ..state(6, 0) });
        }
        disk.flip_bit(&path, 8 * 33);
        disk.flip_bit(&path, 8 * (4096 + 33));
        let refused = HardStateFile::open(&*disk, Path::new(DIR)).unwrap_err();
        assert!(matches!(refused, Error::Corruption { .. }));
        assert!(inspect_hard_state(&*disk, &path).unwrap().contains("not valid"));
    }

    #[test]
    fn a_crash_while_a_scrub_restores_one_slot_loses_nothing() {
        let path = Path::new(DIR).join(HARD_STATE_FILE);
        for (slot, at) in [0, 1].into_iter().flat_map(|slot| (1..10).map(move |at| (slot, at))) {
            let disk = SimulatedDisk::new(at);
            work(&disk, &mut 0).unwrap();
            let mut file = HardStateFile::open(&*disk, Path::new(DIR)).unwrap().unwrap();
            assert!(!file.scrub(&*disk).unwrap());

            disk.flip_bit(&path, 8 * (SLOT_LEN * slot + 33));
            let intact = |disk: &SimulatedDisk| {
                let other = usize::try_from(SLOT_LEN * (1 - slot)).unwrap();
                disk.visible_content(&path).unwrap()[other..other + LEN].to_vec()
            };
            let before = intact(&disk);
            disk.fail_at(disk.operations() + at, Fault::PowerCut);
            let _ = file.scrub(&*disk);
            disk.clear_faults();
            disk.restart();

            let is_restored = !inspect_hard_state(&*disk, &path).unwrap().contains("not valid");
            assert!(is_restored || intact(&disk) == before, "the valid slot was written first");

            // The last power cut comes too late to interrupt the scrub, which must then succeed.
            assert!(is_restored || at < 9);
            check(&disk, 6, &format!("slot {slot}, power cut at {at}"));
        }
    }

    #[test]
    fn slots_match_the_golden_file() {
        let base = HardState { directory: DirectoryId(11), open_count: 12, ..state(3, 4) };
        let states = [
            base,
            base.without_tail(),
            base.without_log(),
            HardState { is_dormant: true, ..base },
            HardState { must_seed: true, ..base },
        ];
        let samples = states.map(|state| encode(&state, 13)[..LEN].to_vec());
        crate::golden::assert_matches(VERSION, "hard-state.txt", &samples);
    }

    #[test]
    fn every_flipped_bit_of_a_slot_is_refused() {
        let bytes = encode(&state(3, 1), 9);
        assert_eq!(decode(&bytes).unwrap(), (state(3, 1), 9));
        for bit in 0..LEN * 8 {
            let mut corrupt = bytes.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert!(decode(&corrupt).is_err(), "bit {bit}");
        }
    }
}
