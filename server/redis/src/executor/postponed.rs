//! Restores the expiry times that an import has postponed, after that import has died.
//!
//! While `strandline import` follows its source, it moves expiry times far into the future. It holds
//! a *lease* on them: its marker key has an expiry time in [`LEASES_MS`], which it raises every few
//! seconds. That time is only a counter, so no clocks are compared. It also puts the marker into the
//! expiry keyspace, where one seek finds it.
//!
//! 1. If the leader of the marker's group sees no renewal for a while, it sets the marker's time to
//!    [`REVOKED_MS`]. No renewal undoes that, and an import that still runs stops when it sees it.
//! 2. It passes over the expiry keyspaces of all groups of the database, and restores the times,
//!    until a pass finds nothing to do. A new leader starts again.
//! 3. It removes the marker's expiry time. The marker stays, so that the import can be resumed.
//!
//! This module has the requests, and the server proposes them.

use std::ops::Range;

use serde::{Deserialize, Serialize};
use strandline_engine::{self as engine, Error, Read};
use strandline_replication::cluster::SlotSet;

use super::expiry::may_expire;
use super::machine::Shared;
use super::{OPCODE_COMMAND, malformed_request};
use crate::commands::keys::expire::set_expiry;
use crate::encoding::databases::Database;
use crate::encoding::head::{FIELD_EXPIRE_MS_MAX, Head, Kind};
use crate::encoding::slot::slot_of;
use crate::encoding::{DATA, EXPIRY, key};
use crate::error::Result;
use crate::request;
use crate::resp::{Args, Reply};
use crate::state::apply::{Apply, KeyState};
use crate::state::budget::Slice;
use crate::types::Hash;

/// The opcode that restores a slice of the times. Its argument is a [`Pass`], and its reply is `+`
/// and that pass after the slice.
pub(super) const OPCODE_RESTORE_TIMES: u16 = 1030;

/// The name of the marker key in database 0. That of an import with `--merge` has a suffix.
pub const MARKER: &str = "strandline-import:unfinished";

/// The times of keys are postponed up to this one, which is in the year 5138.
pub const DISTANT_MS: i64 = 100_000_000_000_000;
/// The postponed times of keys, about 240 million years ahead. The range avoids the round numbers
/// that applications use for "never", and has room for the present to be added to a relative time.
/// Its ends are whole seconds, because some commands count in seconds.
pub const POSTPONED_MS: Range<i64> =
    7_654_300_000_000_000_000..7_654_300_000_000_000_000 + 2 * DISTANT_MS;
/// About 1,100 years. The times of hash fields have a smaller range.
pub const FIELDS_POSTPONED_BY_MS: u64 = FIELD_EXPIRE_MS_MAX / 2;

/// The expiry times of a marker whose import holds its lease.
pub const LEASES_MS: Range<i64> = POSTPONED_MS.end..POSTPONED_MS.end + DISTANT_MS;
/// The expiry time of a marker whose lease is revoked, while the times are being restored.
pub const REVOKED_MS: i64 = LEASES_MS.end;

/// Returns the real expiry time of a key if this one has been postponed.
pub fn original(expire_ms: i64) -> Option<i64> {
    POSTPONED_MS.contains(&expire_ms).then(|| expire_ms - POSTPONED_MS.start)
}

/// The keys whose times an import postpones.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Postponed {
    /// The hash slots of their names.
    pub slots: SlotSet,
    /// Whether they can be hashes with expiring fields.
    pub has_fields: bool,
}

/// A marker whose lease is held or revoked.
#[derive(Debug)]
pub struct Lease {
    /// The name of the marker.
    pub name: Vec<u8>,
    /// Its expiry time, which each renewal changes.
    pub expire_ms: i64,
    /// Its value.
    pub value: Vec<u8>,
}

impl Lease {
    /// Returns the leases of the markers in the open slots of one group.
    ///
    /// # Errors
    ///
    /// If the store cannot be read.
    pub fn all(view: &dyn Read, shared: &Shared) -> Result<Vec<Lease>, Error> {
        let Database { epoch, expires: 1.., .. } = shared.directory.get(0) else {
            return Ok(Vec::new());
        };
        let ownership = shared.slots.ownership();
        let end = first_row_at(REVOKED_MS + 1);
        let rows = engine::Range::half_open(&first_row_at(LEASES_MS.start), Some(&end));

        let mut leases = Vec::new();
        for row in view.range(EXPIRY, rows) {
            let (expiry_key, _) = row?;
            let (expire_ms, data_key) = key::split_expiry_key(&expiry_key);
            let name = key::user_key(data_key);
            if key::epoch_of(data_key) == epoch
                && name.starts_with(MARKER.as_bytes())
                && may_expire(ownership.as_deref(), &expiry_key)
                && let Some(head) = view.get(DATA, data_key)?.map(Head::decode).transpose()?
            {
                let value = head.payload().to_vec();
                leases.push(Lease { name: name.into(), expire_ms: expire_ms.cast_signed(), value });
            }
        }
        Ok(leases)
    }

    /// Returns whether the times must be restored.
    pub fn is_revoked(&self) -> bool {
        self.expire_ms == REVOKED_MS
    }

    /// Returns the request that revokes the lease.
    pub fn revocation(&self) -> Vec<u8> {
        let time = REVOKED_MS.to_string();
        let arguments = [&b""[..], b"pexpireat", &self.name, time.as_bytes(), b"xx"];
        request::internal(OPCODE_COMMAND, &arguments, 0)
    }

    /// Returns the request that records that all times are restored.
    pub fn end(&self) -> Vec<u8> {
        request::internal(OPCODE_COMMAND, &[b"", b"persist", &self.name], 0)
    }
}

fn first_row_at(expire_ms: i64) -> Vec<u8> {
    key::expiry_key(expire_ms.cast_unsigned(), &[])
}

/// One pass over the expiry keyspace of a group.
#[derive(Debug, Deserialize, Serialize)]
pub struct Pass {
    postponed: Postponed,
    /// The expiry key at which the next slice starts, until the pass has ended.
    from: Option<Vec<u8>>,
    /// The data key of a hash of which the last slice has left some fields.
    unfinished: Option<Vec<u8>>,
    has_found_work: bool,
}

impl Pass {
    /// Returns a pass that has not begun.
    pub fn new(postponed: Postponed) -> Self {
        // The row of a hash is at its earliest time, which need not be a postponed one.
        let from = first_row_at(if postponed.has_fields { 0 } else { POSTPONED_MS.start });
        Self { postponed, from: Some(from), unfinished: None, has_found_work: false }
    }

    /// Returns the request for the next slice, unless the pass has ended.
    pub fn request(&self) -> Option<Vec<u8>> {
        self.from.as_ref().map(|_| request::internal(OPCODE_RESTORE_TIMES, &[&self.encode()], 0))
    }

    /// Returns the pass after a slice, unless `reply` is an error.
    pub fn after(reply: &[u8]) -> Option<Self> {
        postcard::from_bytes(reply.strip_prefix(b"+")?).ok()
    }

    /// Returns whether it has restored a time, or has had to leave out a slot that is being moved.
    pub fn has_found_work(&self) -> bool {
        self.has_found_work
    }

    fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("a vector can grow")
    }

    fn advance(&mut self, apply: &mut Apply<'_>) -> Result {
        let slice = &mut apply.start_slice();
        if let Some(data_key) = self.unfinished.take() {
            self.visit(apply, &data_key, slice)?;
        }

        let end = first_row_at(POSTPONED_MS.end);
        while self.unfinished.is_none()
            && slice.has_room()
            && let Some(from) = self.from.take()
        {
            let rest = engine::Range::half_open(&from, Some(&end));
            let Some((expiry_key, _)) = apply.changes.range(EXPIRY, rest).next().transpose()?
            else {
                break;
            };
            self.from = Some([&expiry_key[..], &[0]].concat());
            slice.count(1, 3 * expiry_key.len());
            self.visit(apply, key::split_expiry_key(&expiry_key).1, slice)?;
        }
        Ok(())
    }

    fn visit(&mut self, apply: &mut Apply<'_>, data_key: &[u8], slice: &mut Slice) -> Result {
        if data_key.len() < key::PREFIX_LEN {
            return Err(malformed_request());
        }
        let name = key::user_key(data_key);
        let database = apply.state.databases.with_epoch(key::epoch_of(data_key));
        let Some(database) = database.filter(|_| self.postponed.slots.contains(slot_of(name)))
        else {
            return Ok(());
        };
        if apply.ownership().is_some_and(|slots| !slots.open.contains(key::slot_in(data_key))) {
            self.has_found_work = true;
            return Ok(());
        }

        apply.start_request();
        let mut key = apply.find_in(database, name)?;
        slice.count(0, key.stored().map_or(0, |head| head.payload().len()));
        if self.postponed.has_fields && has_postponed_fields(&key) {
            self.has_found_work = true;
            restore_fields(apply, &key, slice)?;
            key = apply.find_in(database, name)?;
            self.unfinished = has_postponed_fields(&key).then(|| data_key.to_vec());
        }

        if let Some(real_ms) = key.expire_ms().and_then(|time| original(time.cast_signed())) {
            self.has_found_work = true;
            let real_ms = apply.time().check_deadline(real_ms.cast_unsigned())?;
            set_expiry(apply, &key, Some(real_ms))?;
        }
        Ok(())
    }
}

fn has_postponed_fields(key: &KeyState) -> bool {
    key.live().and_then(Head::last_field_ms).is_some_and(|time| time >= FIELDS_POSTPONED_BY_MS)
}

/// Restores the times of at least one field, and of more until the slice is full.
fn restore_fields(apply: &mut Apply<'_>, key: &KeyState, slice: &mut Slice) -> Result {
    let mut hash = Hash::open(apply, key.collection(Kind::Hash)?, apply.time_ms)?;
    while let Some((expire_ms, name)) = hash.last_expiring(apply)?
        && let Some(real_ms) = expire_ms.checked_sub(FIELDS_POSTPONED_BY_MS)
    {
        let before = apply.changes.overlay.round_len();
        // The latest time that a field can have would otherwise count as postponed again.
        let real_ms = apply.time().check_deadline(real_ms.min(FIELDS_POSTPONED_BY_MS - 1))?;
        hash.expire(apply, &name, real_ms)?;
        if !slice.takes(apply.changes.overlay.round_len().saturating_sub(before)) {
            break;
        }
    }
    hash.save(apply, key, &["hexpire"])
}

/// Executes [`OPCODE_RESTORE_TIMES`].
pub(super) fn restore(apply: &mut Apply<'_>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    let pass = args.get(1).and_then(|pass| postcard::from_bytes::<Pass>(pass).ok());
    let mut pass = pass.ok_or_else(malformed_request)?;
    pass.advance(apply)?;
    reply.raw(b"+");
    reply.raw(&pass.encode());
    Ok(())
}
