//! The time by which keys expire, while the clocks disagree or after they were set back.
//!
//! **Clocks that disagree.** The group's time may then be ahead of the right one. A command that
//! depends on a deadline within that span gets `TRYAGAIN`, because either answer could be wrong.
//!
//! **A clock that is set back.** A command normally deletes the expired keys that it finds, before
//! it replies. If it cannot, as on a replica or during a pause, it raises the store's *mark* to
//! their deadline instead (see [`SeenExpired`]). While the clock is behind the mark:
//!
//! 1. The store's time stands at the mark, so those keys stay expired.
//! 2. The leader or primary deletes all keys up to the mark. A follower has told it its own mark.
//! 3. Each node drops its mark once those keys are durably deleted, and follows the clock again.
//!
//! A writer that does not know the mark can write a key with an earlier deadline, which must not be
//! hidden. The mark is *void* from then on, and a replica relies on its [seen keys](super::seen_keys).

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use strandline_engine::{Error, Index, SeenExpired};
use strandline_replication::group::TimeUncertainty;

use crate::encoding::head::{self, Head};
use crate::error::{CommandError, refuse};

const MAY_BE_AHEAD: &str = "TRYAGAIN no majority of the nodes agrees on the time, and their clocks \
                            differ on whether an expiry time has passed; correct the wrong clock, \
                            or start the missing node";
const SET_BACK: &str = "TRYAGAIN the clock was set back, and the keys that had expired before that \
                        must be deleted first; the command was not executed";

/// Undoes the whole request, or a transaction could leave its key without a time.
fn abort<T>(text: impl Into<String>) -> Result<T, CommandError> {
    refuse(CommandError::Aborted(text.into()))
}

/// One reading of a store's time. All times are in milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, Default)]
pub struct ExpiryTime {
    clock_ms: u64,
    uncertainty: TimeUncertainty,
    mark_ms: u64,
}

impl ExpiryTime {
    /// Returns the time of a clock that is taken to be right.
    pub fn exact(clock_ms: u64) -> Self {
        Self { clock_ms, ..Self::default() }
    }

    /// Returns the time by which keys expire.
    #[inline]
    pub fn now_ms(self) -> u64 {
        self.clock_ms.max(self.mark_ms)
    }

    /// Returns the time up to which keys have expired, whichever clock is right.
    #[inline]
    pub fn certain_ms(self) -> u64 {
        self.earliest_ms().max(self.mark_ms)
    }

    /// Returns the time that every clock has reached.
    #[inline]
    pub fn earliest_ms(self) -> u64 {
        self.clock_ms.saturating_sub(self.uncertainty.ahead_ms)
    }

    /// Returns whether the clock is behind the mark.
    pub fn is_held(self) -> bool {
        self.clock_ms < self.mark_ms
    }

    /// Fails if the clocks differ on whether a key, or one of its fields, has expired.
    #[inline]
    pub(crate) fn check_head(self, head: &Head) -> Result<(), CommandError> {
        let now_ms = self.now_ms();
        let is_uncertain = self.certain_ms() < now_ms
            && !head.is_expired(self.certain_ms())
            && (head.is_expired(now_ms) || head.has_expired_fields(now_ms));
        if is_uncertain { abort(MAY_BE_AHEAD) } else { Ok(()) }
    }

    /// Returns a new absolute expiry time, unless it would delete its key although it may be in the
    /// future.
    pub(crate) fn check_deadline(self, expire_ms: u64) -> Result<u64, CommandError> {
        if expire_ms <= self.earliest_ms() || expire_ms > self.now_ms() {
            return Ok(expire_ms);
        }
        abort(if self.is_held() { SET_BACK } else { MAY_BE_AHEAD })
    }

    /// Returns the time from which a new time to live counts, so that it cannot end early. Fails if
    /// that would more than double it.
    pub(crate) fn start_of_ms(self, ttl_ms: u64) -> Result<u64, CommandError> {
        if self.now_ms() - self.clock_ms > ttl_ms {
            return abort(SET_BACK);
        }
        match self.uncertainty.lengthening_ms(ttl_ms) {
            Ok(behind_ms) => Ok(self.clock_ms.saturating_add(behind_ms).max(self.mark_ms)),
            Err(reason) => abort(format!("TRYAGAIN {reason}")),
        }
    }
}

/// The mark of one store. It stays 0 outside a server.
#[derive(Debug, Default)]
pub struct ExpiryMark {
    /// The saved mark, and the end of the log when that was loaded.
    saved: OnceLock<(SeenExpired, Index)>,
    is_void: AtomicBool,
}

impl ExpiryMark {
    /// Loads the mark of a store whose log ends at `last`. Only the first call has an effect.
    pub fn attach(&self, saved: SeenExpired, last: Index) {
        self.saved.get_or_init(|| {
            saved.load();
            (saved, last)
        });
    }

    /// Returns the saved mark, even if it is void, or 0.
    #[inline]
    pub fn saved_ms(&self) -> u64 {
        self.saved.get().map_or(0, |(saved, _)| saved.mark_ms())
    }

    /// Returns the end of the log when the mark was loaded. Its keys may be in any entry up to that.
    pub fn loaded_at(&self) -> Index {
        self.saved.get().map_or(Index(0), |(_, last)| *last)
    }

    /// Returns whether a key has been written with a deadline that the mark would hide.
    #[inline]
    pub fn is_void(&self) -> bool {
        self.is_void.load(Ordering::Acquire)
    }

    #[inline]
    fn mark_ms(&self) -> u64 {
        if self.is_void() { 0 } else { self.saved_ms() }
    }

    /// Returns the store's time when its clock shows `clock_ms`.
    #[inline]
    pub fn time(&self, clock_ms: u64, uncertainty: TimeUncertainty) -> ExpiryTime {
        ExpiryTime { clock_ms, uncertainty, mark_ms: self.mark_ms() }
    }

    /// Returns whether the mark must be raised before a client is told of keys that have expired at
    /// `expired_ms`.
    #[inline]
    pub fn is_below(&self, expired_ms: u64) -> bool {
        expired_ms > 0 && self.saved.get().is_some() && self.mark_ms() < expired_ms
    }

    /// Raises the mark, unless the clock has been set back since the keys were read. `earliest_ms`
    /// reads the clock. This writes to the disk, and does not sync it.
    pub fn raise(&self, expired_ms: u64, earliest_ms: impl Fn() -> u64) {
        let Some((saved, _)) = self.saved.get() else { return };
        saved.raise(expired_ms, || expired_ms <= earliest_ms());
        if saved.mark_ms() <= earliest_ms() {
            self.is_void.store(false, Ordering::Release);
        }
    }

    /// Notes an encoded head that the entry at `index` installs.
    #[inline]
    pub(crate) fn note_head(&self, encoded: &[u8], index: Index) {
        let mark_ms = self.saved_ms();
        if mark_ms > 0 && index > self.loaded_at() && head::is_written_before(encoded, mark_ms) {
            self.make_void();
        }
    }

    /// Notes that the store has got keys whose deadlines may be below the mark.
    pub(crate) fn make_void(&self) {
        self.is_void.store(true, Ordering::Release);
    }

    /// Drops the mark, unless it has risen above `mark_ms`.
    ///
    /// # Errors
    ///
    /// If its file cannot be removed.
    pub fn clear(&self, mark_ms: u64) -> Result<(), Error> {
        Ok(self.saved.get().map_or(Ok(()), |(saved, _)| saved.clear(mark_ms))?)
    }

    /// Makes the mark durable, before the store is closed.
    pub fn close(&self) {
        if let Some((saved, _)) = self.saved.get() {
            saved.close();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use strandline_disk::SimulatedDisk;

    use super::*;
    use crate::tests::fixture::{Fixture, request};

    /// Returns a store whose clock has been set back to a minute before its mark.
    fn set_back() -> Fixture {
        let fixture = Fixture::default();
        let mark = &fixture.shared.expiry_mark;
        mark.attach(SeenExpired::new(SimulatedDisk::new(1), Path::new("/")), Index(0));
        mark.raise(fixture.now_ms + 60_000, || u64::MAX);
        fixture
    }

    #[test]
    fn a_held_time_neither_shortens_nor_more_than_doubles_a_new_life() {
        let mut fixture = set_back();
        let now_ms = fixture.now_ms;
        for line in ["set k v ex 59".to_owned(), format!("set k v pxat {}", now_ms + 1)] {
            assert!(fixture.run(&line).starts_with("-TRYAGAIN the clock was set back"), "{line}");
        }

        assert_eq!(fixture.run("set k v ex 60"), "+OK\r\n");
        assert_eq!(fixture.run("pexpiretime k"), format!(":{}\r\n", now_ms + 120_000));
        assert!(!fixture.shared.expiry_mark.is_void());
    }

    #[test]
    fn the_mark_of_a_replica_hides_no_key_that_its_primary_writes_later() {
        for (line, is_void) in [
            ("set k v", false),
            ("set k v ex 61", false),
            ("set k v ex 60", true),
            ("hsetex k ex 60 fields 1 f v", true),
        ] {
            let mut replica = set_back();
            let (_, entries) = Fixture::default().round(&[request(line)]);
            replica.install(&entries[0]).unwrap();

            let time = replica.shared.expiry_mark.time(replica.now_ms, TimeUncertainty::default());
            assert_eq!(time.is_held(), !is_void, "{line}");
        }
    }
}
