//! Tests of the store that need its internals, and their fixture.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use strandline_disk::SimulatedDisk;

use crate::testing::{KEYSPACE, batch, prepare_install, returns, tables};
use crate::{
    Changes, Commit, Durability, Engine, EngineOptions, Entry, EntryHeader, EntryKind, Error,
    Index, Result, StateMachine, Worked,
};

mod apply;
mod opening;
mod replica;
mod resume;
mod writers;

const DIR: &str = "/store";

/// The disk and the settings of a store, which a test may open more than once.
struct Setup {
    disk: Arc<SimulatedDisk>,
    options: EngineOptions,
}

impl Setup {
    /// Returns the setup of a standalone store without background threads.
    fn new() -> Setup {
        let options = EngineOptions { background: false, ..EngineOptions::default() };
        Setup { disk: SimulatedDisk::new(1), options }
    }

    /// The same for a replica.
    fn replica() -> Setup {
        Setup::new().with(|options| {
            options.commit = Commit::External;
            options.wal.segment_size = 256 << 10;
            options.wal.group_size_max = 16 << 10;
        })
    }

    fn with(mut self, change: impl FnOnce(&mut EngineOptions)) -> Setup {
        change(&mut self.options);
        self
    }

    fn open(&self) -> Engine {
        self.open_with(Commands::default()).unwrap()
    }

    fn open_with(&self, machine: impl StateMachine + 'static) -> Result<Engine> {
        Engine::open_with(
            self.disk.mount(),
            Path::new(DIR),
            self.options.clone(),
            Box::new(machine),
        )
    }
}

/// A state machine whose commands name their effect. Any other command is a key that it puts.
#[derive(Default)]
struct Commands {
    /// The number of commands that it has started, which is its state.
    started: u8,
    /// Whether the command `panics` is an ordinary key.
    is_fixed: bool,
}

impl StateMachine for Commands {
    fn apply(&mut self, entry: &Entry<'_>, changes: &mut Changes<'_>) -> Result<()> {
        self.started = self.started.wrapping_add(1);
        match entry.command {
            b"idles" => Ok(()),
            b"fails" => Err(Error::malformed("command", "it is meant to fail")),
            b"grows" => changes.put(KEYSPACE, &entry.index.0.to_le_bytes(), &[7; 50_000]),
            key => {
                changes.put(KEYSPACE, key, b"value")?;
                assert!(key != b"panics" || self.is_fixed, "injected panic");
                Ok(())
            }
        }
    }

    fn state(&self) -> Vec<u8> {
        vec![self.started]
    }

    fn restore(&mut self, state: &[u8]) -> Result<()> {
        self.started = state[0];
        Ok(())
    }
}

fn entry(kind: EntryKind, command: &[u8]) -> Vec<u8> {
    [&EntryHeader::of_kind(kind).encode()[..], command].concat()
}

/// Encodes an entry for [`Commands`].
fn command(name: &str) -> Vec<u8> {
    entry(EntryKind::COMMAND, name.as_bytes())
}

fn write(engine: &Engine, key: &[u8], durability: Durability) -> Result<Index> {
    engine.write(&batch(key, b"value"), durability)
}

fn has(engine: &Engine, key: &[u8]) -> bool {
    engine.get(KEYSPACE, key).unwrap().is_some()
}

fn work_all(engine: &Engine) {
    while engine.work().unwrap() == Worked::Done {}
}

/// Waits for something that background threads do, and fails the test if it never happens.
fn wait_until(mut is_done: impl FnMut() -> bool) {
    let has_happened = (0..60_000).any(|_| {
        std::thread::sleep(Duration::from_millis(1));
        is_done()
    });
    assert!(has_happened);
}
