//! The data of a group in the form in which a Redis primary sends it to a replica.
//!
//! A feed starts with an RDB file of one view. It then moves from view to view, and each time sends
//! the keys that differ: `RESTORE` with the whole value, or `DEL`. The log holds rows and not
//! commands, so there are no commands to pass on.
//!
//! A receiver that [is an export](Feed::set_export) gets two more forms, which keep the cost of a large
//! value in proportion. `docs/format/export-stream.md` describes them.
//!
//! - A value that it already has is changed by a *patch* of ordinary commands.
//! - Any other large value is sent in pieces.

pub(crate) mod patch;
pub mod salvage;

use std::io::{self, Write};
use std::sync::Arc;

use strandline_engine::{Engine, Index, Read, View};
use strandline_replication::cluster::SlotSet;

use crate::commands::dump::{self, Standalone};
use crate::commands::functions;
use crate::encoding::databases::DATABASE_COUNT;
use crate::encoding::head::Head;
use crate::encoding::{DATA, key};
use crate::error::Failure;
use crate::executor::machine::Shared;
use crate::rdb::{self, Writer};
use crate::resp::{Protocol, Reply, encode_strings};
use crate::slots::{Location, Ownership};
use crate::state::changed::{CHANGED_LEN_MAX, Changed, ChangedKeys, LIBRARIES};
use crate::types::{Collection, Unmetered};
use patch::Patch;

/// Every group has all function libraries. Only the feed with this slot sends them.
const LIBRARIES_SLOT: u16 = 0;

/// A receiver must make sure that a key still exists before it patches it, if the key expires
/// within this many milliseconds. This covers its retries and the skew of the clocks.
pub const EXPIRY_MARGIN_MS: u64 = 120_000;
/// Up to this many elements cost less than that check.
const EXPIRING_LEN_MAX: u64 = 128;

/// Why a feed cannot continue. The receiver must start again with a new one.
#[derive(Debug, thiserror::Error)]
pub enum FeedError {
    /// Some of its slots are not open in the group.
    #[error("slots are moving to another group")]
    Moved,
    /// The replica has installed a snapshot, which names no changed keys.
    #[error("a snapshot has replaced the data of this node")]
    Replaced,
    /// The receiver is too slow.
    #[error("the names of the keys that wait to be sent take more than {CHANGED_LEN_MAX} bytes")]
    Overflow,
    /// A value cannot be encoded.
    #[error(transparent)]
    Value(#[from] Failure),
    /// The store cannot be read.
    #[error(transparent)]
    Store(#[from] strandline_engine::Error),
    /// The receiver cannot be written to.
    #[error(transparent)]
    Output(#[from] io::Error),
}

pub(crate) type Result<T = ()> = std::result::Result<T, FeedError>;

/// The data of a group at one index.
#[derive(Debug)]
struct FeedState {
    view: View,
    epochs: [u32; DATABASE_COUNT],
    ownership: Arc<Ownership>,
    /// The number of the ruled database.
    ruled: usize,
    restores: u64,
    /// See [`Feed::last_entry`].
    last_entry: (Index, Option<u64>),
}

impl FeedState {
    fn take(db: &Engine, shared: &Shared, slots: &SlotSet) -> Result<FeedState> {
        db.check_running()?;
        let (view, counters) = shared.published.snapshot(db)?;
        let ownership = counters.shard.ownership;
        if !slots.is_subset(&ownership.open) {
            return Err(FeedError::Moved);
        }

        let round = shared.listeners.last_round();
        let last_entry = if round.index >= view.index() {
            (round.index, Some(round.time_ms))
        } else {
            (view.index(), None)
        };
        let epochs = counters.databases.epochs();
        let ruled = counters.databases.ruled();
        Ok(FeedState { view, epochs, ownership, ruled, restores: counters.restores, last_entry })
    }

    /// Returns the data key of a key, and its head if it has one.
    fn find(&self, database: usize, name: &[u8]) -> Result<(Vec<u8>, Option<Head>)> {
        let Location { slot, may_be_home } = self.ownership.locate(database == self.ruled, name);
        let mut data_key = key::data_key(self.epochs[database], slot, name);
        let mut row = self.view.get(DATA, &data_key)?;
        if row.is_none() && may_be_home {
            key::set_slot(&mut data_key, 0);
            row = self.view.get(DATA, &data_key)?;
        }
        Ok((data_key, row.map(Head::decode).transpose()?))
    }

    fn head(&self, database: usize, name: &[u8]) -> Result<Option<Head>> {
        Ok(self.find(database, name)?.1)
    }

    /// Passes the name and the head of each key of a database to `visit`.
    fn scan(
        &self,
        database: usize,
        slots: &SlotSet,
        mut visit: impl FnMut(&[u8], Head) -> Result,
    ) -> Result {
        for slots in slots.ranges() {
            for row in self.view.range(DATA, key::head_range(self.epochs[database], slots)) {
                let (data_key, value) = row?;
                visit(key::user_key(&data_key), Head::decode(value)?)?;
            }
        }
        Ok(())
    }

    /// Returns the code of each function library.
    fn libraries(&self) -> Result<Vec<Vec<u8>>> {
        let names = functions::libraries(&self.view)?.into_keys();
        names.map(|name| Ok(functions::code(&self.view, &name)?)).collect()
    }
}

/// Writes one key to an RDB file, unless it has expired.
fn write_key(
    writer: &mut Writer<'_>,
    view: &View,
    (database, name): (usize, &[u8]),
    head: &Head,
    now_ms: u64,
) -> Result {
    if dump::has_expired(view, head, now_ms)? {
        return Ok(());
    }

    let mut is_first = true;
    let mut write = |piece: &mut Vec<u8>| -> Result {
        let start = usize::from(std::mem::take(&mut is_first));
        if start > 0 {
            let expire_ms = head.expire_ms().map(u64::cast_signed);
            writer.begin_key(database as u64, name, expire_ms, piece[0])?;
        }
        writer.write(&piece[start..])?;
        piece.clear();
        Ok(())
    };
    let (mut last, _) = dump::export(view, head, now_ms, &mut write)?;
    write(&mut last)
}

/// The keys of some slots of one group, and their changes. Its methods wait for the disk.
#[derive(Debug)]
pub struct Feed {
    db: Engine,
    shared: Arc<Shared>,
    slots: SlotSet,
    changed: Arc<ChangedKeys>,
    /// The state that the receiver has, or is about to get.
    sent: FeedState,
    /// The marker for patches, if the receiver is an export.
    marker: Option<Vec<u8>>,
}

/// The differences between the state that a receiver has and that of its [`Feed`].
#[derive(Debug)]
pub struct Changes {
    before: FeedState,
    changed: Changed,
}

impl Feed {
    /// Starts a feed at the group's present state. A home has all slots, apart from those that it
    /// has given away.
    ///
    /// # Errors
    ///
    /// If the store has stopped, or not all of `slots` are open in the group.
    pub fn open(db: Engine, shared: Arc<Shared>, slots: SlotSet) -> Result<Feed> {
        let (changed, unnoted) = shared.listeners.add();
        loop {
            // A round that is being installed does not know of this feed, so it must be in the view.
            let sent = FeedState::take(&db, &shared, &slots)?;
            if sent.view.index() >= unnoted {
                return Ok(Feed { db, shared, slots, changed, sent, marker: None });
            }
            std::thread::yield_now();
        }
    }

    /// Makes the feed send patches and pieces, which only an export understands. `marker` must be a
    /// string that clients cannot guess.
    pub fn set_export(&mut self, marker: &[u8]) {
        self.marker = Some(marker.to_vec());
    }

    /// Returns a committed entry after which the feed's state has no changes, and the time in its
    /// header if that is known without reading the log.
    pub fn last_entry(&self) -> (Index, Option<u64>) {
        self.sent.last_entry
    }

    /// Writes an RDB file with the states in which `feeds` were opened.
    ///
    /// # Errors
    ///
    /// If the store cannot be read or `out` fails.
    pub fn write_snapshot<'a>(
        feeds: impl IntoIterator<Item = &'a Feed>,
        now_ms: u64,
        out: &mut dyn Write,
    ) -> Result {
        let mut writer = Writer::new(out, rdb::Format::Redis7)?;
        for Feed { sent, slots, .. } in feeds {
            if slots.contains(LIBRARIES_SLOT) {
                for code in &sent.libraries()? {
                    writer.library(code)?;
                }
            }
            for database in 0..DATABASE_COUNT {
                sent.scan(database, slots, |name, head| {
                    write_key(&mut writer, &sent.view, (database, name), &head, now_ms)
                })?;
            }
        }
        Ok(writer.finish()?)
    }

    /// Makes the next changes include the whole value of a key, if the key belongs to this feed.
    ///
    /// # Errors
    ///
    /// If the store cannot be read.
    pub fn resend(&self, database: usize, name: &[u8]) -> Result {
        if database >= DATABASE_COUNT || name.len() > key::USER_KEY_LEN_MAX {
            return Ok(());
        }
        let (data_key, head) = self.sent.find(database, name)?;
        if !self.slots.contains(key::slot_in(&data_key)) {
            return Ok(());
        }

        self.changed.note(&data_key, Index(0));
        if let Some(id) = head.and_then(|head| head.elements_id()) {
            self.changed.note_row(&key::element_key(id, &[]), Index(0));
        }
        Ok(())
    }

    /// Moves on to the group's present state. The caller must [write](Feed::write_changes) the
    /// result.
    ///
    /// # Errors
    ///
    /// Any [`FeedError`].
    pub fn advance(&mut self) -> Result<Changes> {
        let state = FeedState::take(&self.db, &self.shared, &self.slots)?;
        if state.restores != self.sent.restores {
            return Err(FeedError::Replaced);
        }

        let changed = self.changed.take(state.view.index()).ok_or(FeedError::Overflow)?;
        Ok(Changes { before: std::mem::replace(&mut self.sent, state), changed })
    }

    /// Writes the commands that bring the receiver to the state to which the feed has just
    /// advanced.
    ///
    /// # Errors
    ///
    /// Any [`FeedError`].
    pub fn write_changes(&self, changes: &Changes, now_ms: u64, out: &mut dyn Write) -> Result {
        let Changes { before, changed } = changes;
        let state = &self.sent;
        let mut out = Commands { out, database: None };

        // A database with another epoch has been flushed or swapped. `FLUSHDB` would also delete
        // the keys that the receiver has from other groups.
        let is_replaced = |database: &usize| state.epochs[*database] != before.epochs[*database];
        for database in (0..DATABASE_COUNT).filter(is_replaced) {
            before.scan(database, &self.slots, |name, _| match state.head(database, name)? {
                Some(_) => Ok(()),
                None => out.send(database, &[b"DEL", name]),
            })?;
            state.scan(database, &self.slots, |name, head| {
                self.replace(&mut out, (database, name), Some(head), now_ms)
            })?;
        }

        if self.slots.contains(LIBRARIES_SLOT) && changed.heads.iter().any(|key| key == LIBRARIES) {
            let payload = functions::payload(&state.libraries()?);
            out.send(0, &[b"FUNCTION", b"RESTORE", &payload, b"FLUSH"])?;
        }

        let data_keys = changed.heads.iter().filter(|key| *key != LIBRARIES);
        for data_key in data_keys.filter(|key| self.slots.contains(key::slot_in(key))) {
            let database = state.epochs.iter().position(|epoch| *epoch == key::epoch_of(data_key));
            let Some(database) = database.filter(|number| !is_replaced(number)) else { continue };

            let place = (database, key::user_key(data_key));
            match state.find(database, place.1)? {
                // A key that has been relocated is sent when the turn of its new place comes.
                (found, Some(_)) if found != *data_key => {}
                (_, Some(head)) if self.patch(&mut out, changes, place, &head, now_ms)? => {}
                (_, head) => self.replace(&mut out, place, head, now_ms)?,
            }
        }
        Ok(())
    }

    /// Sends the changes within a large value. Returns false if the key must be replaced instead.
    fn patch(
        &self,
        out: &mut Commands<'_>,
        Changes { before, changed }: &Changes,
        (database, name): (usize, &[u8]),
        head: &Head,
        now_ms: u64,
    ) -> Result<bool> {
        let (Some(marker), Some(id)) = (&self.marker, head.elements_id()) else { return Ok(false) };
        let old = before.head(database, name)?.filter(|old| old.elements_id() == Some(id));
        let (Some(old), Some(rows)) = (old, changed.rows_of(id)) else { return Ok(false) };

        let expires_soon = old.expire_ms().is_some_and(|ms| ms < now_ms + EXPIRY_MARGIN_MS);
        if head.is_expired(now_ms)
            || expires_soon && Collection::open(Some(head), head.kind())?.len <= EXPIRING_LEN_MAX
        {
            return Ok(false);
        }

        let time = old.expire_ms().unwrap_or(0).to_string();
        out.send(database, &[b"REPLCONF", b"PATCH", name, time.as_bytes()])?;
        let is_patched = Patch {
            key: name,
            old: &Unmetered(&Standalone::new(&before.view)),
            new: &Unmetered(&Standalone::new(&self.sent.view)),
            rows: &rows,
            marker,
            send: &mut |command| out.send(database, command),
        }
        .write(&old, head)?;

        out.send(database, &[b"REPLCONF", if is_patched { b"END" } else { b"CANCEL" }])?;
        Ok(is_patched)
    }

    /// Sends the whole value of a key, or deletes the key.
    fn replace(
        &self,
        out: &mut Commands<'_>,
        (database, name): (usize, &[u8]),
        head: Option<Head>,
        now_ms: u64,
    ) -> Result {
        let head = match head {
            Some(head) if !dump::has_expired(&self.sent.view, &head, now_ms)? => head,
            _ => return out.send(database, &[b"DEL", name]),
        };

        let mut checksum = rdb::CHECKSUM.digest();
        let mut measured_len = 0;
        let mut spill = |piece: &mut Vec<u8>| -> Result {
            checksum.update(piece);
            match self.marker {
                Some(_) => out.send(database, &[b"REPLCONF", b"PIECE", piece])?,
                None => measured_len += piece.len(),
            }
            piece.clear();
            Ok(())
        };
        let (last, version) = dump::export(&self.sent.view, &head, now_ms, &mut spill)?;
        let last = rdb::seal_last(last, version, checksum);

        let time = head.expire_ms().unwrap_or(0).to_string();
        let time = time.as_bytes();
        if measured_len == 0 {
            return out.send(database, &[b"RESTORE", name, time, &last, b"REPLACE", b"ABSTTL"]);
        }

        // Redis needs the payload as one argument. Now that its length is known, it is encoded
        // again, straight into the stream.
        out.select(database)?;
        let mut start = Vec::new();
        let mut command = Reply::new(&mut start, Protocol::Resp2);
        command.array(6);
        for word in [&b"RESTORE"[..], name, time] {
            command.bulk(word);
        }
        command.begin_bulk(measured_len + last.len());
        out.out.write_all(&start)?;

        let mut write = |piece: &mut Vec<u8>| -> Result {
            out.out.write_all(piece)?;
            piece.clear();
            Ok(())
        };
        dump::export(&self.sent.view, &head, now_ms, &mut write)?;
        out.out.write_all(&last)?;
        Ok(out.out.write_all(b"\r\n$7\r\nREPLACE\r\n$6\r\nABSTTL\r\n")?)
    }
}

/// Writes commands, and selects their databases.
struct Commands<'a> {
    out: &'a mut dyn Write,
    database: Option<usize>,
}

impl Commands<'_> {
    fn send(&mut self, database: usize, arguments: &[&[u8]]) -> Result {
        self.select(database)?;
        Ok(write_command(self.out, arguments)?)
    }

    fn select(&mut self, database: usize) -> Result {
        if self.database.replace(database) != Some(database) {
            write_command(self.out, &[b"SELECT", database.to_string().as_bytes()])?;
        }
        Ok(())
    }
}

/// Writes a command as a Redis primary sends it.
///
/// # Errors
///
/// If `out` fails.
pub fn write_command(out: &mut dyn Write, arguments: &[&[u8]]) -> io::Result<()> {
    out.write_all(&encode_strings(arguments))
}
