//! Repairing a corrupt segment of an open log with records from elsewhere.
//!
//! The records come from whoever has them: a peer, a backup. What is still known of the place says
//! whether they are right (`judge.rs`): a group's header that is whole has the checksum of its body; where the
//! header is gone too, the next group's chain covers what stood there, if it was one group. Where several
//! groups are gone with their headers nothing here can judge, and the caller is trusted, as long as what is
//! offered for the sound groups around is what they hold.
//!
//! Nothing is written over what is there. The segment is written anew beside the old file, synced, and
//! takes its name; a crash leaves the one or the other. Readers that hold the old one finish with it.

use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError};

use super::judge::{agrees, judge};
use crate::disk::{Buffer, Disk, File, OpenMode};
use crate::format::frame::{GROUP_HEADER_LEN, GroupHeader};
use crate::format::group::{Framed, Group, Pending, Place};
use crate::format::record::Record;
use crate::format::segment::{GROUPS_START, REPLACEMENT, Segment};
use crate::recovery::walk::{Step, Walk};
use crate::recovery::window::Window;
use crate::segments::create;
use crate::wal::{Shared, Wal};
use crate::write::core::{Core, InUse};
use crate::{Error, Lsn, Result};

/// What a repair did.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Repaired {
    /// Corrupt places that are whole again.
    pub places: u64,
    /// Records that were put back.
    pub records: u64,
    /// How many of them were proven to be those that had been there. The others are taken on trust.
    pub proven: u64,
}

/// What a segment is to hold, in order.
enum Piece {
    /// A sound group, as it is.
    Sound(GroupHeader),
    /// The records of positions `first` to before `end`.
    New { first: Lsn, end: Lsn, compress: bool },
}

impl Wal {
    /// Repairs the log with `records`, which belong at the positions from `first` on. They must cover each
    /// [`Corruption`](crate::Corruption) that they touch and all others in its segment; those that are not corrupt are
    /// left. If they reach into the segment that is being written, or nothing was appended since a truncation, the next one is
    /// begun first.
    ///
    /// # Errors
    ///
    /// [`Error::Mismatch`] if they cannot be what was there, or are not what is there, [`Error::OutOfRange`] if
    /// they reach beyond what is durable or cover a corruption in part, [`Error::RemovedFeature`] if that cannot be
    /// told: nothing has changed. [`Error::Full`], [`Error::Io`], [`Error::Closed`]: what was repaired before the
    /// error stays repaired.
    pub fn repair(&self, first: Lsn, records: &[Record<'_>]) -> Result<Repaired> {
        self.shared.repair(first, records)
    }
}

/// Records offered, and where they belong.
pub(super) struct Offer<'a> {
    pub first: Lsn,
    records: &'a [Record<'a>],
}

impl Offer<'_> {
    pub(super) fn end(&self) -> Lsn {
        Lsn(self.first.0 + u64::try_from(self.records.len()).expect("they are in memory"))
    }

    /// The record that is offered for this position, which must lie within.
    pub(super) fn record(&self, lsn: Lsn) -> &Record<'_> {
        &self.records[usize::try_from(lsn.0 - self.first.0).expect("they are in memory")]
    }

    /// The records from `first` to before `end`, framed as they stand on disk.
    fn framed(&self, first: Lsn, end: Lsn) -> Vec<Framed<'_>> {
        let from = usize::try_from(first.0 - self.first.0).expect("they are in memory");
        let to = usize::try_from(end.0 - self.first.0).expect("they are in memory");
        let records = self.records[from..to].iter();
        records.map(|record| Framed::new(record.kind, record.payload)).collect()
    }

    /// The same records as a group. It claims nothing: that is always true.
    pub(super) fn group(
        &self,
        (first, end): (Lsn, Lsn),
        log_id: u64,
        place: Place,
        compress: bool,
    ) -> Group {
        let mut pending = Pending::new(Buffer::with_capacity(1 << 16), first, false);
        self.framed(first, end).iter().for_each(|record| pending.push(record));
        let buffer = Buffer::with_capacity(0);
        match compress {
            true => pending.seal_compressed(log_id, place, buffer),
            false => pending.seal(log_id, place),
        }
    }
}

impl Shared {
    fn repair(self: &Arc<Self>, first: Lsn, records: &[Record<'_>]) -> Result<Repaired> {
        let _layout = self.layout.lock().unwrap_or_else(PoisonError::into_inner);
        let offer = Offer { first, records };
        let mut done = Repaired::default();
        self.seal_before(offer.end())?;
        let compress;
        let sealed: Vec<Arc<InUse>> = {
            let state = self.lock();
            if let Some(Error::Closed) = state.core.failure() {
                return Err(Error::Closed);
            }
            compress = state.core.options.compress;
            let active = state.core.active.header.first;
            if first < state.core.first() || offer.end() > active {
                return Err(Error::OutOfRange {
                    lsn: if first < state.core.first() { first.0 } else { offer.end().0 - 1 },
                    first: state.core.first().0,
                    last: active.0 - 1,
                });
            }
            let touches = |in_use: &&Arc<InUse>| {
                let end = in_use.end.expect("a sealed segment has an end");
                in_use.header.first <= offer.end() && end >= first
            };
            state.core.sealed.iter().filter(touches).cloned().collect()
        };
        let mut plans = Vec::new();
        for in_use in &sealed {
            plans.push(plan(in_use, &offer, compress, &mut done)?);
        }
        for (in_use, pieces) in sealed.iter().zip(plans) {
            if let Some(pieces) = pieces {
                self.replace(in_use, &pieces, &offer)?;
            }
        }
        self.scrubber().forget(first, offer.end());
        Ok(done)
    }

    /// Ends the active segment if it holds positions before `end`: what is written to is not replaced. And makes a truncation
    /// durable: a segment that is written anew lacks what was dropped.
    fn seal_before(self: &Arc<Self>, end: Lsn) -> Result<()> {
        let holds = |core: &Core| core.active.header.first < end && end <= core.durable().next();
        match self.seal_while(|core| holds(core) || core.truncated.is_some()) {
            // What was sealed before it stopped can be repaired.
            Err(Error::Poisoned { .. }) if self.lock().core.truncated.is_none() => Ok(()),
            sealed => sealed,
        }
    }

    /// Writes the segment anew and lets it take the place of the old one.
    fn replace(&self, in_use: &Arc<InUse>, pieces: &[Piece], offer: &Offer<'_>) -> Result<()> {
        let old = &in_use.segment;
        let write = |path: &Path| self.write_anew(path, in_use, pieces, offer);
        let (new, offsets) = write_and_rename(&*self.disk, &old.path, write)?;
        // From here on the name may stand for either file, and a power cut may bring the old one back:
        // neither must be put to use for something else before the name is durable.
        if let Err(error) = self.disk.sync_dir(old.path.parent().unwrap_or(&self.dir)) {
            self.unsure.lock().unwrap_or_else(PoisonError::into_inner).push(in_use.clone());
            return Err(error);
        }
        // Its file is open already: nothing may fail between the name and this.
        let mut state = self.lock();
        state.core.exchange(&Segment { path: old.path.clone(), ..new }, &offsets);
        state.tell_what_is_due();
        Ok(())
    }

    /// Writes a segment that holds the pieces; returns it, and where its groups stand.
    fn write_anew(
        &self,
        path: &Path,
        in_use: &InUse,
        pieces: &[Piece],
        offer: &Offer<'_>,
    ) -> Result<(Segment, Vec<(Lsn, u64)>)> {
        let header = in_use.header;
        let (old, log_id) = (&in_use.segment, header.log_id);
        let created = self.disk.open(path, OpenMode::CreateLog);
        let new = created
            .and_then(|file| create::fill(file, path, old.id, old.len, log_id))
            .map_err(|error| self.or_full(error))?;
        let mut window = Window::new();
        let mut offsets = Vec::new();
        let (mut offset, mut chain) = (GROUPS_START, header.chain);
        for piece in pieces {
            let (group, bytes) = match piece {
                Piece::Sound(group) => again(old, *group, log_id, offset, chain, &mut window)?,
                Piece::New { first, end, compress } => {
                    let sequence = header.sequence;
                    let place = Place { flags: 0, sequence, offset, durable: Lsn(0), chain };
                    let range = (*first, *end);
                    let group = offer.group(range, log_id, place, *compress);
                    (group.header, group.on_disk().to_vec())
                }
            };
            if offset + group.len_on_disk() > new.groups_end() {
                return Err(Error::Mismatch {
                    lsn: group.first.0,
                    expected: format!("records that fit into a segment of {} bytes", new.len),
                    found: format!("{} bytes at {offset}", group.len_on_disk()),
                });
            }
            write_aligned(&*new.file, &bytes, offset)?;
            if group.count > 0 {
                offsets.push((group.first, offset));
            }
            chain = group.chain_after();
            offset += group.len_on_disk();
        }
        new.file.write_at(&header.encode(), 0)?;
        new.file.sync()?;
        Ok((new, offsets))
    }

    fn or_full(&self, error: Error) -> Error {
        match error.is_full() {
            true => Error::Full { path: self.dir.clone() },
            false => error,
        }
    }
}

/// What a segment is to hold when it is repaired with what is offered; none if nothing in it is corrupt. What
/// is put back is compressed if the log is, or what stands there: it has to fit again. It is encrypted if what stood
/// there was, or where that is not known, if the log is, or what stands before it.
fn plan(
    in_use: &InUse,
    offer: &Offer<'_>,
    mut compress: bool,
    done: &mut Repaired,
) -> Result<Option<Vec<Piece>>> {
    let (segment, header) = (&in_use.segment, &in_use.header);
    let end = in_use.end.expect("a sealed segment has an end");
    let mut window = Window::new();
    let mut walk = Walk::new(header);
    let mut pieces = Vec::new();
    let mut is_corrupt = false;
    let mut left = None;
    let mut chain = header.chain;
    while let Some(step) = walk.step(segment, header, end, &mut window) {
        match step {
            Step::Group(group) => {
                agrees(&group, offer, in_use, &mut window)?;
                compress |= group.is_compressed();
                pieces.push(Piece::Sound(group));
            }
            Step::Gap(gap) => {
                if gap.refusal == crate::format::frame::GroupDecodeError::Encrypted {
                    let path = segment.path.clone();
                    return Err(Error::RemovedFeature { path, feature: "encryption" });
                }
                let (first, behind) = (gap.first, gap.end);
                if first < offer.first || behind > offer.end() {
                    let lsn = if first < offer.first { first.0 } else { behind.0 - 1 };
                    let last = offer.end().0.saturating_sub(1);
                    let error = Error::OutOfRange { lsn, first: offer.first.0, last };
                    if first < offer.end() && behind > offer.first {
                        return Err(error);
                    }
                    // None of it is offered: it stays, unless its segment is to be written anew.
                    left = left.or(Some(error));
                    chain = walk.chain;
                    continue;
                }
                let proven = judge(&gap, chain, offer, in_use)?;
                is_corrupt = true;
                done.places += 1;
                done.records += behind.0 - first.0;
                done.proven += if proven { behind.0 - first.0 } else { 0 };
                if first < behind {
                    compress |= gap.group.is_some_and(|group| group.is_compressed());
                    pieces.push(Piece::New { first, end: behind, compress });
                }
            }
        }
        chain = walk.chain;
    }
    match (is_corrupt, left) {
        (true, Some(error)) => Err(error),
        (true, None) => Ok(Some(pieces)),
        (false, _) => Ok(None),
    }
}

/// A sound group at another place: its header and its bytes, padded.
///
/// # Errors
///
/// [`Error::Corruption`] if it is not sound any more: a sector may fail between two reads.
pub(crate) fn again(
    segment: &Segment,
    group: GroupHeader,
    log_id: u64,
    offset: u64,
    chain: u64,
    window: &mut Window,
) -> Result<(GroupHeader, Vec<u8>)> {
    let len = usize::try_from(group.len_on_disk()).expect("a group was in memory");
    let mut bytes = window.bytes(segment, group.offset, len).to_vec();
    bytes.resize(len, 0);
    let body_len = usize::try_from(group.body_len).expect("a group was in memory");
    let body = &bytes[GROUP_HEADER_LEN..GROUP_HEADER_LEN + body_len];
    group.check_body(body).map_err(|refusal| Error::Corruption {
        path: segment.path.clone(),
        offset: group.offset,
        expected: format!("the group of position {}, which was sound a moment ago", group.first),
        found: refusal.to_string(),
    })?;
    let moved = GroupHeader { offset, chain, ..group };
    bytes[..GROUP_HEADER_LEN].copy_from_slice(&moved.encode(log_id));
    Ok((moved, bytes))
}

/// Writes whole blocks from aligned memory, as files for durable writes ask for.
pub(crate) fn write_aligned(file: &dyn File, bytes: &[u8], offset: u64) -> Result<()> {
    let mut buffer = Buffer::with_capacity(bytes.len());
    buffer.extend(bytes);
    file.write_at(&buffer, offset)
}

fn replacement_of(path: &Path) -> PathBuf {
    path.with_extension(REPLACEMENT)
}

/// Has `write` make a durable file under another name, which then becomes `name`; to sync the directory is left to the caller. What an
/// earlier attempt left is removed, and so is what this one leaves if it fails: it would keep a full disk full.
pub(crate) fn write_and_rename<T>(
    disk: &dyn Disk,
    name: &Path,
    write: impl FnOnce(&Path) -> Result<T>,
) -> Result<T> {
    let path = replacement_of(name);
    match disk.remove(&path) {
        Err(error) if !error.is_not_found() => return Err(error),
        _ => {}
    }
    let written = write(&path).and_then(|written| disk.rename(&path, name).map(|()| written));
    // If that fails, too, it is removed when the log is opened.
    written.inspect_err(|_| drop(disk.remove(&path)))
}

impl Core {
    /// A segment has been written anew: from now on the new file is used.
    fn exchange(&mut self, segment: &Segment, offsets: &[(Lsn, u64)]) {
        let exchanged =
            |in_use: &Arc<InUse>| Arc::new(in_use.in_file(segment.clone(), offsets.to_vec()));
        for in_use in self.sealed.iter_mut().chain(&mut self.held).chain(&mut self.dropped) {
            if in_use.segment.id == segment.id {
                *in_use = exchanged(in_use);
            }
        }
        self.lacks_footer_anew(segment.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::SimulatedDisk;
    use crate::{Options, Wal};

    /// A sector failed between two reads: ones stood in the segment that was written anew, in place of a sound record.
    #[test]
    fn what_is_not_sound_any_more_is_not_written_anew() {
        let disk = SimulatedDisk::new(1);
        let dir = Path::new("/log");
        let (wal, _) = Wal::open(disk.clone(), dir, Options::default()).unwrap();
        let lsn = wal.append(&[7; 9000]).unwrap();
        wal.wait(lsn).unwrap();
        let state = wal.shared.lock();
        let (segment, header) = (&state.core.active.segment, &state.core.active.header);
        let Some(Step::Group(group)) =
            Walk::new(header).step(segment, header, lsn.next(), &mut Window::new())
        else {
            panic!("it is sound")
        };
        let again = || again(segment, group, header.log_id, 8192, 5, &mut Window::new());
        assert_eq!(again().unwrap().0.offset, 8192);
        disk.make_unreadable(&segment.path, GROUPS_START + 4096);
        assert!(matches!(again(), Err(Error::Corruption { .. })));
    }
}
