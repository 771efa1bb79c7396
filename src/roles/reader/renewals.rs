//! Keeps a *reader*, which is a read-only store, from expiring a key that its writer has renewed.
//!
//! A reader shows the writes up to some time, but its clock runs on. If a key's deadline has passed
//! since that time, only the writer's files can tell whether the key has expired. The reader then
//! looks the key up in a second engine, which it brings up to date while its own state stays:
//!
//! | in the writer's files, the key | result |
//! |---|---|
//! | is missing, or has expired there too | it has expired |
//! | has the same value, and a deadline that has not passed | it exists, with that deadline |
//! | has another value, and such a deadline | an error that says to catch up |
//!
//! In the last case, the old value may be a lease that has ended, and the new one does not belong
//! to the state that the reader shows.

use std::sync::Mutex;

use strandline_engine::{Engine, Index};

use super::catch_up::Tail;
use crate::commit::lock;
use crate::keys::layout::Deadline;
use crate::writer::role::Lapsed;
use crate::{Error, Result, Value};

/// A reader's knowledge of its writer's later writes.
#[derive(Default)]
pub(crate) struct Renewals {
    /// An applied index of the reader's own engine, and the time up to which that has all writes.
    own: Mutex<(Index, u64)>,
    /// The second engine, which is opened when it is first needed.
    ahead: Mutex<Option<Ahead>>,
}

/// An engine with all writes that were acknowledged before `current_ms`.
pub(crate) struct Ahead {
    pub engine: Engine,
    pub tail: Option<Tail>,
    pub current_ms: u64,
}

impl Renewals {
    /// Notes that the reader's state at `index` has all writes from before `time_ms`.
    pub(crate) fn note_caught_up(&self, index: Index, time_ms: u64) {
        *lock(&self.own) = (index, time_ms);
    }

    /// Returns a time up to which the reader's state at `index` has all writes.
    pub(crate) fn current_ms(&self, index: Index) -> u64 {
        let (caught_up, time_ms) = *lock(&self.own);
        if index >= caught_up { time_ms } else { 0 }
    }

    /// Drops the second engine, which may keep the space of tables that the writer has removed.
    pub(crate) fn release(&self) {
        *lock(&self.ahead) = None;
    }

    /// Returns the row with its new deadline, or `None` if it has expired by `now_ms`. `own` is the
    /// reader's engine. `advance` brings the second one up to date, or opens it.
    pub(crate) fn find(
        &self,
        row: Lapsed<'_>,
        now_ms: u64,
        own: &Engine,
        advance: impl FnOnce(Option<Ahead>) -> Result<Ahead>,
    ) -> Result<Option<(Deadline, Value)>> {
        let Lapsed { keyspace, layout, row_key, deadline, value } = row;
        let look_up = |engine: &Engine| {
            engine.get(keyspace, row_key)?.map(|row| layout.split(row)).transpose()
        };

        // An engine settles the matter if the key is alive there, or if it has all writes up to the
        // last deadline that the key is known to have had.
        let settle = |engine: &Engine, current_ms: u64| -> Result<_> {
            let found = look_up(engine)?;
            let last = found.as_ref().map_or(deadline, |(later, _)| deadline.max(*later));
            Ok((last.has_passed(current_ms) || !last.has_passed(now_ms)).then_some(found))
        };

        let mut found = settle(own, self.current_ms(own.applied()))?;
        if found.is_none() {
            let mut ahead = lock(&self.ahead);
            if let Some(ahead) = ahead.as_ref().filter(|one| one.engine.applied() >= own.applied())
            {
                found = settle(&ahead.engine, ahead.current_ms)?;
            }
            if found.is_none() {
                let advanced = advance(ahead.take())?;
                found = Some(look_up(&ahead.insert(advanced).engine)?);
            }
        }

        match found.flatten().filter(|(renewed, _)| !renewed.has_passed(now_ms)) {
            Some((_, other)) if other[..] != value[..] => Err(Error::Unavailable(format!(
                "a key in keyspace {:?} would have expired, but the writer has given it another \
                 value that this read-only store does not show yet; call `catch_up` and read again",
                layout.name()
            ))),
            renewed => Ok(renewed),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use strandline_disk::SimulatedDisk;

    use crate::testing::TestDisk;
    use crate::{Db, Error, Keyspace, Readable};

    const TTL: Duration = Duration::from_secs(100);

    /// The disk, and the keyspace `leases` of a writer and of its reader.
    struct Pair {
        disk: std::sync::Arc<SimulatedDisk>,
        writer: Keyspace,
        reader: Keyspace,
        reading: Db,
    }

    fn open(keys: &[&str]) -> Pair {
        let disk = SimulatedDisk::new(1);
        let open = |options| TestDisk::new(disk.clone()).open_with("/db", &options).unwrap();
        let writer: Keyspace = open(Db::options()).expiring_keyspace("leases").unwrap();
        for key in keys {
            writer.put_with_ttl(key, "ada", TTL).unwrap();
        }
        let reading = open(Db::options().read_only(true));
        Pair { reader: reading.keyspace("leases").unwrap(), writer, reading, disk }
    }

    #[test]
    fn a_reader_expires_only_the_keys_that_were_not_renewed_and_shows_no_other_write() {
        for flushes in [false, true] {
            let Pair { disk, writer, reader, reading } = open(&["idle", "kept", "renewed"]);
            let position = reading.position();
            writer.put("kept", "ada").unwrap();
            writer.put("new", "").unwrap();

            // The second round needs a renewal that the first has not seen.
            for _ in 0..2 {
                writer.put_with_ttl("renewed", "ada", 3 * TTL).unwrap();
                if flushes {
                    writer.compact_range(..).unwrap();
                }
                disk.advance_clock(2 * TTL);

                assert_eq!(reader.get("renewed").unwrap().unwrap(), "ada");
                assert_eq!(
                    reader.expires_at("renewed").unwrap(),
                    writer.expires_at("renewed").unwrap()
                );
                assert!(reading.transaction().get(&reader, "renewed").unwrap().is_some());
                assert!(
                    futures_lite::future::block_on(reader.get_async("kept")).unwrap().is_some()
                );
                assert_eq!(reader.multi_get(&["idle", "new"]).unwrap(), [None, None]);

                let keys: Vec<_> = reader.iter().keys().map(Result::unwrap).collect();
                assert_eq!(keys, [&b"kept"[..], b"renewed"]);
                assert_eq!(reading.position(), position);
            }

            disk.advance_clock(2 * TTL);
            assert_eq!(reader.get("renewed").unwrap(), None);
        }
    }

    #[test]
    fn a_reader_asks_to_catch_up_if_a_lapsed_key_has_another_value() {
        let Pair { disk, writer, reader, reading } = open(&["job"]);
        writer.put_with_ttl("job", "bob", 3 * TTL).unwrap();
        disk.advance_clock(2 * TTL);

        assert!(matches!(reader.get("job"), Err(Error::Unavailable(_))));
        assert!(matches!(reader.iter().try_count(), Err(Error::Unavailable(_))));
        reading.catch_up().unwrap();
        assert_eq!(reader.get("job").unwrap().unwrap(), "bob");
    }

    #[test]
    fn a_key_that_had_expired_when_the_reader_caught_up_stays_expired_in_its_snapshot() {
        let Pair { disk, writer, reader, reading } = open(&["job"]);
        disk.advance_clock(2 * TTL);
        reading.catch_up().unwrap();
        let snapshot = reading.snapshot();

        writer.put("job", "bob").unwrap();
        assert_eq!(reader.get("job").unwrap(), None);
        reading.catch_up().unwrap();
        assert_eq!(snapshot.get(&reader, "job").unwrap(), None);
    }
}
