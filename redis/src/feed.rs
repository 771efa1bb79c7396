//! The data of a group in the form in which a Redis primary sends it to a replica.
//!
//! A feed starts with an RDB file of one view. It then moves from view to view, and each time sends
//! the keys that differ: `RESTORE` with the whole value, or `DEL`. The log holds rows and not
//! commands, so there are no commands to pass on. This has three consequences:
//!
//! - The receiver needs none of the commands that clients have used.
//! - A key may expire in the receiver at any time, because its next change brings all of it again.
//! - A small change to a large collection costs as much as copying it. The changes between two
//!   views share that cost.

use std::io::{self, Write};
use std::sync::Arc;

use strandline_engine::{Db, Read, View};
use strandline_replication::cluster::SlotSet;

use crate::commands::{dump, functions};
use crate::encoding::databases::DATABASE_COUNT;
use crate::encoding::head::Head;
use crate::encoding::{DATA, key};
use crate::error::Failure;
use crate::executor::machine::Shared;
use crate::rdb::{self, Value, Writer};
use crate::resp::{Protocol, Reply};
use crate::state::changed::{CHANGED_LEN_MAX, ChangedKeys, LIBRARIES};

/// Every group has all function libraries. Only the feed with this slot sends them.
const LIBRARIES_SLOT: u16 = 0;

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

type Result<T = ()> = std::result::Result<T, FeedError>;

/// The data of a group at one index.
#[derive(Debug)]
struct State {
    view: View,
    epochs: [u32; DATABASE_COUNT],
    restores: u64,
}

impl State {
    fn take(db: &Db, shared: &Shared, slots: &SlotSet) -> Result<State> {
        db.check_running()?;
        let (view, counters) = shared.published.snapshot(db)?;
        if counters.shard.is_some_and(|shard| !slots.is_subset(&shard.ownership.open)) {
            return Err(FeedError::Moved);
        }
        Ok(State { view, epochs: counters.databases.epochs(), restores: counters.restores })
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

    /// Returns the payload of `DUMP`, or `None` if the key has expired.
    fn payload(&self, head: &Head, now_ms: u64) -> Result<Option<Vec<u8>>> {
        if head.is_expired(now_ms) {
            return Ok(None);
        }
        Ok(dump::export(&self.view, head, now_ms)?)
    }
}

/// The keys of some slots of one group, and their changes. Its methods wait for the disk.
#[derive(Debug)]
pub struct Feed {
    db: Db,
    shared: Arc<Shared>,
    slots: SlotSet,
    changed: Arc<ChangedKeys>,
    /// The state that the receiver has.
    sent: State,
}

impl Feed {
    /// Starts a feed at the group's present state. An unsharded group has all slots.
    ///
    /// # Errors
    ///
    /// If the store has stopped, or not all of `slots` are open in the group.
    pub fn open(db: Db, shared: Arc<Shared>, slots: SlotSet) -> Result<Feed> {
        let (changed, unnoted) = shared.listeners.add();
        loop {
            // A round that is being installed does not know of this feed, so it must be in the view.
            let sent = State::take(&db, &shared, &slots)?;
            if sent.view.index() >= unnoted {
                return Ok(Feed { db, shared, slots, changed, sent });
            }
            std::thread::yield_now();
        }
    }

    /// Writes an RDB file with the states in which `feeds` were opened.
    ///
    /// # Errors
    ///
    /// If the store cannot be read or `out` fails.
    pub fn write_snapshot(feeds: &[Feed], now_ms: u64, out: &mut dyn Write) -> Result {
        let mut writer = Writer::new(out, rdb::Format::Redis7)?;
        for Feed { sent, slots, .. } in feeds {
            if slots.contains(LIBRARIES_SLOT) {
                sent.libraries()?.iter().try_for_each(|code| writer.library(code))?;
            }
            for database in 0..DATABASE_COUNT {
                sent.scan(database, slots, |name, head| {
                    let Some(payload) = sent.payload(&head, now_ms)? else { return Ok(()) };
                    let value = Value::from_payload(&payload).expect("it has just been encoded");
                    let expire_ms = head.expire_ms().map(u64::cast_signed);
                    Ok(writer.key(database as u64, name, expire_ms, value)?)
                })?;
            }
        }
        Ok(writer.finish()?)
    }

    /// Writes the commands that bring the receiver to the group's present state.
    ///
    /// # Errors
    ///
    /// Any [`FeedError`].
    pub fn write_changes(&mut self, now_ms: u64, out: &mut dyn Write) -> Result {
        let state = State::take(&self.db, &self.shared, &self.slots)?;
        if state.restores != self.sent.restores {
            return Err(FeedError::Replaced);
        }
        let changed = self.changed.take(state.view.index()).ok_or(FeedError::Overflow)?;
        let mut out = Commands { out, database: None };

        // A database with another epoch has been flushed or swapped. `FLUSHDB` would also delete
        // the keys that the receiver has from other groups.
        let is_replaced = |database: &usize| state.epochs[*database] != self.sent.epochs[*database];
        for database in (0..DATABASE_COUNT).filter(is_replaced) {
            self.sent.scan(database, &self.slots, |name, _| out.send(database, &[b"DEL", name]))?;
            state.scan(database, &self.slots, |name, head| {
                out.replace(&state, database, name, Some(head), now_ms)
            })?;
        }

        if self.slots.contains(LIBRARIES_SLOT) && changed.iter().any(|key| key == LIBRARIES) {
            let payload = functions::payload(&state.libraries()?);
            out.send(0, &[b"FUNCTION", b"RESTORE", &payload, b"FLUSH"])?;
        }

        let data_keys = changed.iter().filter(|key| *key != LIBRARIES);
        for data_key in data_keys.filter(|it| self.slots.contains(key::slot_in(it))) {
            let database = state.epochs.iter().position(|it| *it == key::epoch_of(data_key));
            let Some(database) = database.filter(|it| !is_replaced(it)) else { continue };
            let head = state.view.get(DATA, data_key)?.map(Head::decode).transpose()?;
            out.replace(&state, database, key::user_key(data_key), head, now_ms)?;
        }
        self.sent = state;
        Ok(())
    }
}

/// Writes commands, and selects their databases.
struct Commands<'a> {
    out: &'a mut dyn Write,
    database: Option<usize>,
}

impl Commands<'_> {
    fn replace(
        &mut self,
        state: &State,
        database: usize,
        name: &[u8],
        head: Option<Head>,
        now_ms: u64,
    ) -> Result {
        let payload = head.as_ref().map(|head| state.payload(head, now_ms)).transpose()?;
        let Some(payload) = payload.flatten() else { return self.send(database, &[b"DEL", name]) };

        let time = head.and_then(|head| head.expire_ms()).unwrap_or(0).to_string();
        self.send(database, &[b"RESTORE", name, time.as_bytes(), &payload, b"REPLACE", b"ABSTTL"])
    }

    fn send(&mut self, database: usize, arguments: &[&[u8]]) -> Result {
        if self.database.replace(database) != Some(database) {
            self.send(database, &[b"SELECT", database.to_string().as_bytes()])?;
        }

        let mut bytes = Vec::new();
        let mut command = Reply::new(&mut bytes, Protocol::default());
        command.array(arguments.len());
        arguments.iter().for_each(|argument| command.bulk(argument));
        Ok(self.out.write_all(&bytes)?)
    }
}
