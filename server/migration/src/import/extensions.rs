//! Handles the commands in a replication stream that only a Strandline source sends.
//!
//! - *Positions* say how much of each group's log the copy contains.
//! - A *patch* changes a part of a large value that the destination already has.
//! - *Pieces* carry a whole large value in several commands.
//!
//! `docs/format/export-stream.md` describes them.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;

use serde::{Deserialize, Serialize};
use strandline_cli_common::error::{Error, Result};
use strandline_client::Reply;
use strandline_redis::feed::EXPIRY_MARGIN_MS;
use strandline_redis::rdb::Record;
use strandline_redis::resp::parse_integer;
use tempfile::NamedTempFile;

use super::destination::{Command, Destination, WAVE_LEN, command, len_of, successful};
use super::follow::Follower;
use super::spool::Spool;
use super::{Report, Snapshot, keys, now_ms, refused};

/// How much of the history of each group of the source a copy has. Only the source interprets
/// these.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Positions(BTreeMap<String, String>);

impl Positions {
    /// Adds positions that are separated by commas. Each replaces the one of its group.
    pub(super) fn update(&mut self, list: &str) {
        for position in list.split(',') {
            if let Some((group, _)) = position.split_once('/') {
                self.0.insert(group.to_owned(), position.to_owned());
            }
        }
    }

    pub(super) fn to_list(&self) -> String {
        self.0.values().map(String::as_str).collect::<Vec<_>>().join(",")
    }

    /// Returns whether a source with these groups has checked any of the `earlier` positions.
    pub(super) fn continues(&self, earlier: &Positions) -> bool {
        earlier.0.is_empty() || earlier.0.keys().any(|group| self.0.contains_key(group))
    }
}

/// The state of these commands in one stream.
#[derive(Default)]
pub(super) struct Extensions {
    patch: Option<Patch>,
    /// The start of the payload of the next `RESTORE`.
    pieces: Option<NamedTempFile>,
    /// The databases and names of the keys that the source has been asked to send whole.
    missing: BTreeSet<(u64, Vec<u8>)>,
}

/// The commands of a patch that wait for its end, so that they form one transaction.
#[derive(Default)]
struct Patch {
    commands: Vec<Command>,
    len: usize,
    is_skipped: bool,
}

impl Extensions {
    /// Whether the destination lacks a key until the source has sent it again.
    pub(super) fn has_missing_keys(&self) -> bool {
        !self.missing.is_empty()
    }

    /// Handles a command, or passes it on to `follower`.
    pub(super) fn apply(
        &mut self,
        command: Command,
        (follower, spool): (&mut Follower<'_>, &Spool),
        destination: &mut Destination,
        report: &mut Report,
    ) -> Result<()> {
        // The comparison can select another database between the commands of a patch.
        if self.patch.is_some() {
            destination.select(follower.database)?;
        }

        let words: Vec<&[u8]> = command.iter().map(Vec::as_slice).collect();

        match words[..] {
            [b"REPLCONF", b"POSITION", list] => {
                report.positions.update(&String::from_utf8_lossy(list));
            }
            [b"REPLCONF", b"PATCH", key, time] => {
                let place = (follower.database, key.to_vec());
                let is_skipped = !self.prepare(place, time, spool, destination)?;
                self.patch = Some(Patch { is_skipped, ..Patch::default() });
            }
            [b"REPLCONF", b"END"] => {
                destination.write_together(self.patch.take().unwrap_or_default().commands)?;
                report.changes += 1;
            }
            [b"REPLCONF", b"CANCEL"] => self.patch = None,
            [b"REPLCONF", b"PIECE", piece] => self.add_piece(follower, piece)?,
            [b"RESTORE", key, time, last, ..] if self.pieces.is_some() => {
                self.missing.remove(&(follower.database, key.to_vec()));
                self.add_piece(follower, last)?;
                self.restore(follower.database, key, time, destination)?;
                report.changes += 1;
            }
            [b"RESTORE" | b"DEL", key, ..] if self.has_missing_keys() => {
                self.missing.remove(&(follower.database, key.to_vec()));
                follower.apply(command, destination, report)?;
            }
            _ => match &mut self.patch {
                Some(patch) => patch.add(command, destination)?,
                None => follower.apply(command, destination, report)?,
            },
        }
        Ok(())
    }

    /// Returns whether the destination has a key that expires at `time`, and keeps it long enough
    /// for a patch. Otherwise the source is asked for the whole key, because the commands of a
    /// patch would create a part of it.
    fn prepare(
        &mut self,
        place: (u64, Vec<u8>),
        time: &[u8],
        spool: &Spool,
        destination: &mut Destination,
    ) -> Result<bool> {
        destination.select(place.0)?;
        if self.missing.contains(&place) {
            return Ok(false);
        }
        let safe_ms = now_ms().saturating_add_unsigned(EXPIRY_MARGIN_MS);
        if parse_integer(time).is_some_and(|time_ms| time_ms == 0 || time_ms >= safe_ms) {
            return Ok(true);
        }

        // The patch ends by setting the real time.
        let extend = command(&[b"PEXPIREAT", &place.1, safe_ms.to_string().as_bytes()]);
        let reply = destination.read_all(vec![extend])?.remove(0);
        if matches!(successful("PEXPIREAT", reply)?, Reply::Integer(1)) {
            return Ok(true);
        }

        spool.request(command(&[b"REPLCONF", b"RESEND", place.0.to_string().as_bytes(), &place.1]));
        self.missing.insert(place);
        Ok(false)
    }

    fn add_piece(&mut self, follower: &Follower<'_>, piece: &[u8]) -> Result<()> {
        let dir = follower.args.temp_dir.clone().unwrap_or_else(std::env::temp_dir);
        let failed = |source| Error::Path { operation: "write", path: dir.clone(), source };
        let create = || tempfile::Builder::new().prefix("strandline-value-").tempfile_in(&dir);

        let file = self.pieces.take().map_or_else(create, Ok).map_err(failed)?;
        self.pieces.insert(file).write_all(piece).map_err(failed)
    }

    /// Writes the value whose pieces have all arrived.
    fn restore(
        &mut self,
        database: u64,
        key: &[u8],
        time: &[u8],
        destination: &mut Destination,
    ) -> Result<()> {
        let file = self.pieces.take().expect("the last piece has just been added");
        let payload = Snapshot::open(file.path(), "a value")?;
        drop(file);

        let expire_ms = parse_integer(time).filter(|time_ms| *time_ms != 0);
        let record = Record::of_payload(database, key, expire_ms, &payload.bytes);
        let record = record.ok_or_else(|| refused("the source has sent a corrupt value".into()))?;
        destination.check_record(&record)?;
        keys::write(&record, destination)
    }
}

impl Patch {
    fn add(&mut self, command: Command, destination: &mut Destination) -> Result<()> {
        if self.is_skipped {
            return Ok(());
        }
        if let [name, key, ..] = &command[..]
            && name == b"HPEXPIREAT"
        {
            destination.check_field_expiry(key)?;
        }

        self.len += len_of(&command);
        self.commands.push(command);
        if self.len <= WAVE_LEN {
            return Ok(());
        }
        destination.write_together(std::mem::take(self).commands)
    }
}
