//! Hashes whose fields can expire. Redis and Valkey encode them differently, and neither reads the
//! other's encoding.
//!
//! | type       | value                                                                           |
//! |------------|---------------------------------------------------------------------------------|
//! | 22, Valkey | count; for each: field, value, time or -1                                       |
//! | 24, Redis  | earliest time, count; for each: 0 or (time - earliest + 1), field, value        |
//! | 25, Redis  | earliest time, a listpack; for each: field, value, time or 0                    |
//!
//! A time outside a listpack is a Unix time in milliseconds, in 8 little-endian bytes.

use super::input::{Input, push_len, push_string};
use super::packed::Packed;
use super::value::{EXPIRING_HASH, PACKED_EXPIRING_HASH, VALKEY_EXPIRING_HASH, Visit};
use super::{Element, MALFORMED, VALKEY_VERSION, Value, seal};
use crate::encoding::head::FIELD_EXPIRE_MS_MAX;
use crate::error::CommandError;

/// The version of Redis 7.4, which added hash field expiry.
const REDIS_VERSION: u16 = 12;

/// The project whose encodings a server reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Family {
    /// Redis reads expiring fields from version 7.4 on, in RDB version 12.
    Redis,
    /// Valkey reads them from version 9 on, in RDB version 80.
    Valkey,
}

pub(super) fn has_times(type_byte: u8) -> bool {
    matches!(type_byte, VALKEY_EXPIRING_HASH | EXPIRING_HASH | PACKED_EXPIRING_HASH)
}

impl Value<'_> {
    /// Returns whether this is a hash in an encoding that has expiry times.
    pub fn has_field_times(&self) -> bool {
        has_times(self.type_byte)
    }

    /// Returns the value as a payload that `family` can restore, if it is in the other's encoding.
    ///
    /// # Errors
    ///
    /// If the value is malformed.
    pub fn converted_for(&self, family: Family) -> Result<Option<Vec<u8>>, CommandError> {
        let own =
            if self.type_byte == VALKEY_EXPIRING_HASH { Family::Valkey } else { Family::Redis };
        let converted = || self.with_field_times(family, |time_ms| time_ms);
        (self.has_field_times() && own != family).then(converted).transpose()
    }

    /// Returns a hash as a payload for `family`, after passing each expiry time through `change`.
    ///
    /// # Errors
    ///
    /// If the value is malformed or is no hash.
    pub fn with_field_times(
        &self,
        family: Family,
        change: impl Fn(u64) -> u64,
    ) -> Result<Vec<u8>, CommandError> {
        let mut len = 0;
        let mut earliest_ms = FIELD_EXPIRE_MS_MAX;
        self.decode(|element| -> Result<(), CommandError> {
            let Element::HashField(_, _, expire_ms) = element else { return Err(MALFORMED) };
            len += 1;
            earliest_ms = earliest_ms.min(expire_ms.map_or(u64::MAX, &change));
            Ok(())
        })?;

        let mut out = Vec::new();
        let layout = Layout::begin(&mut out, family, len, earliest_ms);
        self.decode(|element| -> Result<(), CommandError> {
            if let Element::HashField(field, value, expire_ms) = element {
                layout.push(&mut out, field, value, expire_ms.map(&change));
            }
            Ok(())
        })?;
        Ok(seal(out, layout.version()))
    }
}

/// The way in which the fields of a hash are written with their expiry times.
#[derive(Clone, Copy)]
pub(crate) struct Layout {
    family: Family,
    earliest_ms: u64,
}

impl Layout {
    /// Starts a hash of `len` fields, of which none expires before `earliest_ms`.
    pub(crate) fn begin(out: &mut Vec<u8>, family: Family, len: u64, earliest_ms: u64) -> Self {
        match family {
            Family::Redis => out.extend([EXPIRING_HASH].iter().chain(&earliest_ms.to_le_bytes())),
            Family::Valkey => out.push(VALKEY_EXPIRING_HASH),
        }
        push_len(out, len);
        Self { family, earliest_ms }
    }

    pub(crate) fn push(self, out: &mut Vec<u8>, field: &[u8], value: &[u8], time_ms: Option<u64>) {
        if self.family == Family::Redis {
            push_len(out, time_ms.map_or(0, |time_ms| time_ms - self.earliest_ms + 1));
        }
        push_string(out, field);
        push_string(out, value);
        if self.family == Family::Valkey {
            out.extend(time_ms.unwrap_or(u64::MAX).to_le_bytes());
        }
    }

    /// Returns the version of the payload.
    pub(crate) fn version(self) -> u16 {
        if self.family == Family::Redis { REDIS_VERSION } else { VALKEY_VERSION }
    }
}

/// Converts a stored time. Valkey allows times after the year 4199, and Redis does not.
fn time(stored: i64) -> Result<u64, CommandError> {
    u64::try_from(stored).map(|time_ms| time_ms.min(FIELD_EXPIRE_MS_MAX)).map_err(|_| MALFORMED)
}

pub(super) fn decode<E: From<CommandError>>(
    type_byte: u8,
    input: &mut Input<'_>,
    visit: Visit<'_, E>,
) -> Result<(), E> {
    if type_byte == VALKEY_EXPIRING_HASH {
        for _ in 0..input.number()? {
            let field = input.string()?;
            let value = input.string()?;
            let stored = input.signed(8)?;
            let expire_ms = (stored != -1).then(|| time(stored)).transpose()?;
            visit(Element::HashField(&field, &value, expire_ms))?;
        }
        return Ok(());
    }

    let earliest_ms = input.signed(8)?;
    if type_byte == EXPIRING_HASH {
        for _ in 0..input.number()? {
            let offset = input.number()?.checked_sub(1);
            let expire_ms = offset.map(|offset| time(earliest_ms.saturating_add_unsigned(offset)));
            let expire_ms = expire_ms.transpose()?;
            visit(Element::HashField(&input.string()?, &input.string()?, expire_ms))?;
        }
        return Ok(());
    }

    let bytes = input.string()?;
    let mut triples = Packed::listpack(&bytes)?;
    while !triples.is_empty() {
        let field = triples.string()?;
        let value = triples.string()?;
        let stored = triples.integer()?;
        let expire_ms = (stored != 0).then(|| time(stored)).transpose()?;
        visit(Element::HashField(&field, &value, expire_ms))?;
    }
    Ok(())
}
