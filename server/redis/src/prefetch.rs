//! Loads the rows of several commands from the disk together, before the commands are executed.
//!
//! A command reads one row after another, so a pipeline or an `MGET` would wait for the disk once
//! for each cold key. A [`Prefetch`] divides the commands into independent *probes*, and runs them
//! without waiting. The blocks that they miss are read in one *round*, with all reads in flight at
//! once. A probe may need several blocks in turn, such as a head and then a field, so it runs again
//! until it misses nothing.
//!
//! This only fills the block cache. Replies and errors are discarded, so a probe needs neither a
//! current view nor the right route.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use strandline_engine::{Error, Miss, Read, View};

use crate::clients::OwnedArgs;
use crate::commands::{Command, Handler, ReadHandler, Trait};
use crate::encoding::databases::Database;
use crate::encoding::{DATA, key};
use crate::error::Failure;
use crate::resp::{Args, Protocol, Reply};
use crate::slots::{Location, Ownership};
use crate::state::budget::Budget;
use crate::state::reader::{Reader, Source};

/// The most probes that execute a read, and the most bytes of their arguments. Further ones are
/// left to their commands. Heads have no limit but that of a request, because the executor would
/// otherwise read the keys of a large write one at a time, while all other writes wait.
const PROBES_MAX: usize = 16 << 10;
const PROBES_LEN_MAX: usize = 1 << 20;

/// A round takes no further read once it has this many, or this many bytes. A longer block is left
/// to its command, because one such read keeps a disk busy.
const ROUND_READS_MAX: usize = 128;
const ROUND_LEN_MAX: usize = 1 << 20;

/// No round starts after this many bytes, because later blocks could evict the earlier ones.
const LOADED_LEN_MAX: usize = 64 << 20;

/// A probe takes part in at most this many rounds. A long scan reads ahead by itself, and a cache
/// that is too small to keep the blocks would never let a probe finish.
const PROBE_ROUNDS_MAX: usize = 8;

/// A probe ends after it has read or replied this many bytes, since its command repeats the work.
const PROBE_READ_LEN_MAX: usize = 64 << 10;

#[derive(Debug)]
enum DiskProbe {
    /// Looks up the head with this data key.
    Head(Vec<u8>),
    /// Executes a read of one key.
    Read(ReadHandler, Database, Option<Arc<Ownership>>, OwnedArgs),
}

impl DiskProbe {
    /// Returns the first block that the probe needs and that is not in memory.
    fn run(&self, view: &View, now_ms: u64) -> Option<Miss> {
        let result = match self {
            Self::Head(data_key) => view.get(DATA, data_key).map(drop).map_err(Failure::Store),
            Self::Read(handler, database, ownership, args) => {
                let budget = Budget::with_room_for(PROBE_READ_LEN_MAX);
                let mut scratch = Vec::new();
                let reader = Reader::new(Source::View(view), *database, now_ms, 0, &mut scratch);

                let mut discarded = Vec::new();
                let mut reply = Reply::new(&mut discarded, Protocol::Resp2);
                reply.set_limit(PROBE_READ_LEN_MAX);
                handler(
                    &mut reader.owning(ownership.clone()).within(&budget),
                    args.args(),
                    &mut reply,
                )
            }
        };

        match result {
            Err(Failure::Store(Error::NotInMemory(miss))) => Some(miss),
            _ => None,
        }
    }
}

/// The reads that some commands are about to make.
#[derive(Debug, Default)]
pub struct Prefetch {
    /// Each has the number of its store.
    probes: Vec<(usize, DiskProbe)>,
    /// The bytes of their arguments.
    len: usize,
}

impl Prefetch {
    /// Adds a command that will run in a database of the store with the number `store`, whose slots
    /// come with it. For a write or a command with several keys, only the heads are loaded.
    pub fn add(
        &mut self,
        store: usize,
        (database, ownership): (Database, Option<&Arc<Ownership>>),
        command: &Command,
        args: Args<'_>,
    ) {
        if command.check_shape(args).is_err() {
            return;
        }

        let read = |handler, args| DiskProbe::Read(handler, database, ownership.cloned(), args);
        let has_one_key = command.key_positions(args).count() == 1;
        match command.handler {
            Handler::Read(handler) if command.has(Trait::LooksUpMembers) => {
                let of_member = |member| OwnedArgs::new([args.at(0), args.at(1), member]);
                let probe = |member| read(handler, of_member(member));
                self.extend(store, args.from(2).map(probe));
            }
            Handler::Read(handler) if has_one_key => {
                self.extend(store, [read(handler, OwnedArgs::new(args.from(0)))]);
            }
            _ => {
                for name in command.key_positions(args).map(|at| args.at(at)) {
                    let location = ownership.map(|slots| slots.locate(database.is_ruled, name));
                    let Location { slot, may_be_home } = location.unwrap_or_default();
                    let probe = |slot| DiskProbe::Head(key::data_key(database.epoch, slot, name));
                    let slots = [slot].into_iter().chain(may_be_home.then_some(0));
                    self.extend(store, slots.map(probe));
                }
            }
        }
    }

    fn extend(&mut self, store: usize, probes: impl IntoIterator<Item = DiskProbe>) {
        for probe in probes {
            if let DiskProbe::Read(.., args) = &probe {
                self.len += args.size();
                if self.probes.len() >= PROBES_MAX || self.len > PROBES_LEN_MAX {
                    return;
                }
            }
            self.probes.push((store, probe));
        }
    }

    /// Returns the number of independent lookups.
    pub fn lookups(&self) -> usize {
        self.probes.len()
    }

    /// Loads the blocks, and returns the number of rounds in which it has waited for the disk.
    /// `views` has a view of each store, in the order of their numbers.
    pub fn load(&self, views: &[View], now_ms: u64) -> u64 {
        let views: Vec<_> = views.iter().map(View::without_waiting).collect();
        let mut queue: VecDeque<_> = self.probes.iter().map(|probe| (probe, 0)).collect();
        let mut rounds = 0;
        let mut loaded_len = 0;

        while loaded_len < LOADED_LEN_MAX {
            let mut misses = Vec::new();
            let mut unfinished = Vec::new();
            let mut round_len = 0;
            while misses.len() < ROUND_READS_MAX
                && round_len < ROUND_LEN_MAX
                && let Some((entry @ (store, probe), attempts)) = queue.pop_front()
            {
                // If a handler has a bug, its command reports that.
                let run = AssertUnwindSafe(|| probe.run(&views[*store], now_ms));
                let miss = catch_unwind(run).ok().flatten();
                let Some(miss) = miss.filter(|miss| miss.size() <= ROUND_LEN_MAX) else { continue };
                round_len += miss.size();
                misses.push(miss);
                if attempts + 1 < PROBE_ROUNDS_MAX {
                    unfinished.push((entry, attempts + 1));
                }
            }

            // The command that needs a block which cannot be read reports the error.
            if misses.is_empty() || Miss::load_all(&misses).is_err() {
                break;
            }
            rounds += 1;
            loaded_len += round_len;

            // These continue first, while their earlier blocks are still cached.
            for probe in unfinished.into_iter().rev() {
                queue.push_front(probe);
            }
        }
        rounds
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use strandline_disk::SimulatedDisk;
    use strandline_engine::{Batch, Durability, Engine, EngineOptions, Range};

    use super::*;
    use crate::commands::table;
    use crate::encoding::ELEMENTS;
    use crate::state::apply::KEYSPACES;
    use crate::tests::fixture::{Fixture, with_args};

    /// Returns a store that has the rows of `fixture` in tables, and nothing in its cache.
    fn cold_copy(fixture: &Fixture) -> (Arc<SimulatedDisk>, Engine) {
        let disk = SimulatedDisk::new(1);
        let options = EngineOptions { background: false, ..EngineOptions::default() };
        let db = Engine::open_on_disk(disk.clone(), "/node".as_ref(), options).unwrap();
        for (name, id) in KEYSPACES {
            assert_eq!(db.create_keyspace(name).unwrap(), id);
        }

        let mut batch = Batch::new();
        for keyspace in [DATA, ELEMENTS] {
            for (key, value) in fixture.map.range(keyspace, Range::all()).map(Result::unwrap) {
                batch.put(keyspace, &key, &value).unwrap();
            }
        }
        db.write(&batch, Durability::Disk).unwrap();
        db.flush().unwrap();
        (disk, db)
    }

    #[test]
    fn cold_reads_take_as_many_rounds_as_one_of_them_needs_blocks() {
        let mut fixture = Fixture::default();
        let name = |number: usize| format!("{number:0200}");
        for name in (0..1280).map(name) {
            fixture.call(&["set", &name, &name]);
            fixture.call(&["hset", "hash", &name, &name]);
            fixture.call(&["sadd", "set", &name]);
            fixture.call(&["zadd", "zset", "1", &name]);
        }
        let database = fixture.shared.directory.get(0);
        let names: Vec<_> = (0..1280).step_by(20).map(name).collect();
        let pipeline = |start| names.iter().map(|name| format!("{start} {name}")).collect();
        let one_command = |start| vec![format!("{start} {}", names.join(" "))];

        let cases: [(Vec<String>, u64); 7] = [
            (pipeline("get"), 1),
            (pipeline("hget hash"), 3),
            (one_command("mget"), 1),
            (one_command("exists"), 1),
            (one_command("hmget hash"), 3),
            (one_command("smismember set"), 2),
            (one_command("zmscore zset"), 2),
        ];
        for (lines, rounds) in cases {
            let (disk, db) = cold_copy(&fixture);
            let find = |args: Args<'_>| table::find(args.at(0)).unwrap();
            let mut prefetch = Prefetch::default();
            for line in &lines {
                with_args(line, |args| prefetch.add(0, (database, None), find(args), args));
            }

            let reads_before = disk.counters().reads;
            assert_eq!(prefetch.load(&[db.view()], 0), rounds, "{:.20}", lines[0]);
            assert!(disk.counters().reads - reads_before >= 16, "{:.20}", lines[0]);

            let view = db.view().without_waiting();
            for line in &lines {
                let result = with_args(line, |args| {
                    let Handler::Read(handler) = find(args).handler else { panic!("{line}") };
                    Reader::new(Source::View(&view), database, 0, 0, &mut Vec::new()).execute(
                        handler,
                        args,
                        &mut Reply::new(&mut Vec::new(), Protocol::Resp2),
                    )
                });
                assert!(result.is_ok(), "{line:.20} still needs the disk");
            }
        }
    }

    #[test]
    fn a_probe_that_panics_does_not_stop_the_others() {
        fn panics(_: &mut Reader<'_>, _: Args<'_>, _: &mut Reply<'_>) -> Result<(), Failure> {
            panic!("injected panic")
        }

        let mut fixture = Fixture::default();
        let names: Vec<_> = (0..1280).map(|number| format!("{number:0200}")).collect();
        for name in &names {
            fixture.call(&["set", name, name]);
        }
        let database = fixture.shared.directory.get(0);
        let (_disk, db) = cold_copy(&fixture);

        let mut prefetch = Prefetch::default();
        prefetch
            .extend(0, [DiskProbe::Read(panics, database, None, OwnedArgs::new([&b"get"[..]]))]);
        let get = table::find(b"get").unwrap();
        for name in names.iter().step_by(20) {
            with_args(&format!("get {name}"), |args| prefetch.add(0, (database, None), get, args));
        }
        assert_eq!(prefetch.load(&[db.view()], 0), 1);
    }

    #[test]
    fn a_large_command_has_a_bounded_number_of_reads_and_all_its_heads() {
        let database = Fixture::default().shared.directory.get(0);
        for (key, lookups_max) in [("k".to_owned(), PROBES_MAX), ("k".repeat(1024), 1024)] {
            let lookups = |name: &str| {
                let mut prefetch = Prefetch::default();
                let line = format!("{name}{}", format!(" {key}").repeat(2 * lookups_max));
                let command = table::find(name.as_bytes()).unwrap();
                with_args(&line, |args| prefetch.add(0, (database, None), command, args));
                prefetch.lookups()
            };

            assert!((lookups_max / 4..=lookups_max).contains(&lookups("hmget")));
            assert_eq!(lookups("del"), 2 * lookups_max, "the executor waits for no head");
        }
    }
}
