//! Model checking of the engine's writers with loom, up to a bound on preemptions.
//!
//! The models run the real pipeline, compiled with loom's types. The WAL, the journal, the memtable
//! and the applier are reduced to one flag or counter each. A model fails on a deadlock, on an entry
//! that is applied out of order, without its rows or before it would survive the death of the
//! process, and on a writer that returns before its entry is applied.
//!
//! The pipeline (`engine/pipeline.rs`) lets writers *prepare* their batches in parallel, by
//! inserting the rows, while one *applier* at a time makes them visible in log order. An unsynced
//! write is *early*: it is applied before it is durable, and must first be copied to the *journal*,
//! a file that survives the process. A *canary* is a deliberate bug that a model must detect.
//!
//! [`groups_model`] checks how the library's writers hand their writes to each other.

#[path = "../../../src/commit/groups.rs"]
mod groups;
mod groups_model;
#[expect(dead_code, reason = "sealing is left to the engine's own tests")]
#[path = "../../src/engine/pipeline.rs"]
mod pipeline;

use std::process::Command;
use std::sync::Arc;

use loom::sync::Mutex;
use loom::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use pipeline::{Pipeline, QueueItem};
use strandline_disk::canary;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Index(u64);

/// The steps that the thread of one writer takes with its batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Writer {
    Synced,
    Unsynced,
    /// Two unsynced writes that are appended together.
    Pair,
    /// An unsynced write that the journal refuses.
    Refused,
    /// An unsynced write whose thread panics before it has prepared anything.
    Abandoned,
}

use Writer::{Abandoned, Pair, Refused, Synced, Unsynced};

/// The writers of each model, and the canaries that it must detect.
const MODELS: &[(&[Writer], &[&str])] = &[
    (&[Unsynced, Unsynced, Unsynced], &["engine/early-while-prepared"]),
    (&[Synced, Synced, Synced], &["engine/applied-while-prepared"]),
    (&[Synced, Unsynced, Unsynced], &[]),
    (&[Pair, Synced], &[]),
    (&[Refused, Unsynced], &["engine/early-without-journal"]),
    (&[Abandoned, Unsynced, Synced], &[]),
];

/// Fragments of the messages for an entry that was applied too early. Either the applier or the
/// entry's writer notices it first.
const DETECTIONS: [&str; 2] = ["would not survive", "an item stays until it is prepared"];

/// The flags are relaxed, so only the pipeline can make the applier see them.
#[derive(Default)]
struct Entry {
    has_rows: AtomicBool,
    is_in_journal: AtomicBool,
}

struct Store {
    /// The last index of the WAL.
    last: Mutex<u64>,
    pipeline: Pipeline<()>,
    applier: Mutex<()>,
    applied: AtomicU64,
    /// By index. The first is unused.
    entries: [Entry; 4],
}

impl Store {
    /// Follows `Engine::write`, with the library's journal.
    fn write(&self, writer: Writer) {
        let mut last = self.last.lock().expect("nothing has panicked");
        let count = if writer == Pair { 2 } else { 1 };
        let first = Index(*last + 1);
        *last += count as u64;
        let index = Index(*last);
        let early = if writer == Synced { Vec::new() } else { vec![Vec::new(); count] };
        let preparation =
            self.pipeline.add_batches((first, index), early, Some(()), self.applied());
        drop(last);
        if writer == Abandoned {
            // Returning drops the preparation unfinished, as a panic would.
            return;
        }

        let entries = &self.entries[first.0 as usize..=index.0 as usize];
        let is_early = matches!(writer, Unsynced | Pair);
        for entry in entries {
            entry.is_in_journal.store(is_early, Ordering::Relaxed);
        }
        preparation.finish(is_early, |()| {
            for entry in entries {
                entry.has_rows.store(true, Ordering::Relaxed);
            }
        });

        if writer != Synced {
            self.pipeline.wait_until_prepared(index);
            if self.applied() < index {
                let _applier = self.applier.lock().expect("nothing has panicked");
                self.apply_early();
            }
        }
        if self.applied() < index {
            self.sync();
        }
        assert!(self.applied() >= index, "a writer returns before its entry is applied");
    }

    /// Makes all entries durable, and follows the WAL's hook.
    fn sync(&self) {
        let durable = *self.last.lock().expect("nothing has panicked");
        let _applier = self.applier.lock().expect("nothing has panicked");
        for index in (self.applied().0 + 1..=durable).map(Index) {
            self.apply(index, self.pipeline.take_durable(index));
        }
        self.apply_early();
    }

    fn apply_early(&self) {
        while let Some(item) = self.pipeline.take_early(self.applied()) {
            let entry = &self.entries[item.index.0 as usize];
            let survives = entry.is_in_journal.load(Ordering::Relaxed);
            assert!(survives, "an applied entry would not survive the death of the process");
            self.apply(item.index, Some(item));
        }
    }

    fn apply(&self, index: Index, item: Option<QueueItem<()>>) {
        assert_eq!(index.0, self.applied().0 + 1, "entries are applied in order");
        let item = item.expect("every batch has an item");
        let has_rows = self.entries[index.0 as usize].has_rows.load(Ordering::Relaxed);
        assert!(has_rows || !item.is_inserted, "an entry is visible without its rows");
        self.applied.store(index.0, Ordering::Release);
    }

    fn applied(&self) -> Index {
        Index(self.applied.load(Ordering::Acquire))
    }
}

fn run(writers: &'static [Writer]) {
    let mut model = loom::model::Builder::new();
    model.preemption_bound = Some(2);
    model.check(move || {
        let store = Arc::new(Store {
            last: Mutex::new(0),
            pipeline: Pipeline::new(),
            applier: Mutex::new(()),
            applied: AtomicU64::new(0),
            entries: Default::default(),
        });
        let spawn = |writer: &'static Writer| {
            let store = Arc::clone(&store);
            loom::thread::spawn(move || store.write(*writer))
        };

        let threads: Vec<_> = writers.iter().map(spawn).collect();
        for thread in threads {
            thread.join().expect("no thread panics");
        }
    });
}

/// Runs a model with a canary switched on, in a child process, and checks that it is detected.
fn check_canary(model: &str, bug: &str, detections: &[&str]) {
    let program = std::env::current_exe().expect("the executable exists");
    let mut command = Command::new(program);
    command.args([model, bug]).env("RUST_BACKTRACE", "0");
    let found = command.output().expect("the child process starts");

    let stderr = String::from_utf8_lossy(&found.stderr);
    let is_detected =
        !found.status.success() && detections.iter().any(|words| stderr.contains(words));
    assert!(is_detected, "canary {bug} was not detected: {stderr}");
    println!("canary {bug} was detected");
}

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    // With arguments, this is the child process of `check_canary`.
    if let [model, bug] = &arguments[..] {
        canary::switch_on(bug);
        if model == "groups" {
            return groups_model::run();
        }
        return run(MODELS[model.parse::<usize>().expect("the number of a model")].0);
    }

    for (model, (writers, canaries)) in MODELS.iter().enumerate() {
        run(writers);
        println!("{writers:?}: passed");
        for bug in *canaries {
            check_canary(&model.to_string(), bug, &DETECTIONS);
        }
    }

    groups_model::run();
    println!("write groups: passed");
    for (bug, detection) in groups_model::CANARIES {
        check_canary("groups", bug, &[detection]);
    }
}
