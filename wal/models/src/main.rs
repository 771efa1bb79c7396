//! Model checking of the log's concurrency with loom, up to a bound on preemptions.
//!
//! The models run the real log, compiled with loom's types, on a disk that checks its writes. A
//! model fails on a deadlock, on a premature acknowledgement, on a record at the wrong LSN, on an
//! illegal write and on any panic. Most models also list canaries, which are deliberate bugs that
//! they must detect.
//!
//! | Model | Scenario |
//! |---|---|
//! | waking | Threads append, wait, write for each other and wake each other. |
//! | reservation | Batches get their LSNs while groups are sealed and memory is limited. |
//! | sealing | Segments end while other threads append, preallocate, write markers and trim. |
//! | reaping | Queued writes complete in any order, and leadership passes between threads. |
//! | prefix | Writes complete newest first, and some fail. |
//! | closing | One thread closes the log while another commits. |
//! | following | One thread follows the tail while another commits a batch and closes. |
//!
//! A *leader* is a thread that submits a write for the waiting ones. To *reap* is to collect the
//! completions of queued writes.

mod disk;

use std::ops::Range;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use disk::{ModelDisk, Order};
use strandline_disk::canary;
use strandline_wal::{Error, Lsn, Options, Result, Wal};

/// The body of one thread. Its arguments are the log, the disk and the thread's number.
type Work = fn(&Wal, &ModelDisk, u8);

struct Model {
    name: &'static str,
    threads: u8,
    /// Loom's bound on preemptions.
    preemptions: usize,
    order: Order,
    /// The most writes in flight.
    depth: usize,
    /// The numbers of the durable writes that fail, starting at 1. Each range is a separate run.
    fails: &'static [Range<usize>],
    /// See [`Options::pending_size_max`].
    pending_size_max: usize,
    work: Work,
    /// The canaries that the model must detect, each with a fragment of the expected message.
    canaries: &'static [(&'static str, &'static str)],
}

/// The settings of most models. No write fails.
const USUAL: Model = Model {
    name: "",
    threads: 3,
    preemptions: 2,
    order: Order::Caller,
    depth: 2,
    fails: &[0..0],
    pending_size_max: 1 << 20,
    work: commit_once,
    canaries: &[],
};

const MODELS: &[Model] = &[
    Model {
        name: "waking: two commits each",
        threads: 2,
        preemptions: 3,
        depth: 1,
        fails: &[0..0, 1..2, 2..3, 2..9],
        work: commit_twice,
        canaries: &[("wal/durable-lsn-stands-still", "deadlock")],
        ..USUAL
    },
    Model { name: "waking: a group of three", depth: 1, work: commit_once, ..USUAL },
    Model { name: "waking: a group of three, two in flight", work: commit_once, ..USUAL },
    Model {
        name: "reaping: late wakeup of the next leader",
        order: Order::Oldest,
        depth: 1,
        work: commit_or_ask,
        // The futex of the models spins, so a lost wakeup exceeds loom's branch limit.
        canaries: &[("wal/leader-parks-on-shared-waiter", "maximum number of branches")],
        ..USUAL
    },
    Model {
        name: "reservation: batches",
        preemptions: 1,
        work: reserve,
        canaries: &[("wal/lsn-read-late", "another record")],
        ..USUAL
    },
    Model {
        name: "reservation: no room for a second batch",
        threads: 2,
        pending_size_max: 4096,
        work: reserve,
        ..USUAL
    },
    Model {
        name: "sealing: a segment each",
        work: seal,
        canaries: &[("wal/segment-begins-early", "segment begins")],
        ..USUAL
    },
    Model {
        name: "reaping: groups of one",
        order: Order::Oldest,
        work: commit_large,
        canaries: &[("wal/reaper-not-replaced", "deadlock")],
        ..USUAL
    },
    Model {
        name: "reaping: by a dedicated leader",
        order: Order::Newest,
        work: lead_for_others,
        ..USUAL
    },
    Model {
        name: "prefix: the newest completes first",
        threads: 2,
        order: Order::Newest,
        depth: 3,
        fails: &[0..0, 1..2, 2..3, 3..4, 1..9, 2..9],
        work: commit_two_groups,
        canaries: &[
            ("wal/gap-acknowledged", "not durable"),
            ("wal/sync-error-ignored", "not durable"),
        ],
        ..USUAL
    },
    Model {
        name: "closing: during a commit",
        threads: 2,
        preemptions: 3,
        depth: 1,
        work: close_or_commit,
        ..USUAL
    },
    Model { name: "following: a batch", threads: 2, work: follow_or_commit, ..USUAL },
];

/// The thread that follows the tail must get the whole batch, and then the end of the log.
fn follow_or_commit(wal: &Wal, disk: &ModelDisk, thread: u8) {
    if thread == 0 {
        wal.append_all(&[&[1; GROUP], &[2; GROUP]]).expect("nothing fails");
        return wal.close().expect("nothing fails");
    }

    let mut tail = wal.tail(Lsn(1));
    for _ in 0..2 {
        let (lsn, payload) = tail.next().expect("a record follows").expect("nothing fails");
        assert_eq!(wal.durable(), Lsn(2), "a batch is durable as a whole");
        disk.acknowledged(lsn, &payload);
    }
    assert!(tail.next().is_none(), "the log is closed");
}

/// One thread requests durability without waiting, which makes another thread the leader.
fn commit_or_ask(wal: &Wal, disk: &ModelDisk, thread: u8) {
    match thread {
        0 => wal.request(wal.last()),
        _ => commit(wal, disk, &[thread]),
    }
}

/// One thread closes the log. The other must get either `Closed` or a durable record.
fn close_or_commit(wal: &Wal, disk: &ModelDisk, thread: u8) {
    if thread == 0 {
        return wal.close().expect("nothing fails");
    }
    match wal.append(&[thread]).and_then(|lsn| wal.wait(lsn).map(|()| lsn)) {
        Ok(lsn) => disk.acknowledged(lsn, &[thread]),
        Err(error) => assert!(matches!(error, Error::Closed), "{error}"),
    }
}

/// The payload length that exactly fills a 4096-byte group, after the group and record headers.
const GROUP: usize = 4096 - 64 - 12;

fn commit_once(wal: &Wal, disk: &ModelDisk, thread: u8) {
    commit(wal, disk, &[thread]);
}

fn commit_large(wal: &Wal, disk: &ModelDisk, thread: u8) {
    commit(wal, disk, &vec![thread; GROUP]);
}

/// Appends a batch of one and a half groups.
fn reserve(wal: &Wal, disk: &ModelDisk, thread: u8) {
    let payloads: Vec<_> = (0..3).map(|number| vec![16 * thread + number; 2000]).collect();
    let batch: Vec<_> = payloads.iter().map(Vec::as_slice).collect();
    let last = wal.append_each(&batch, |_| ()).expect("nothing fails");
    wal.wait(last).expect("nothing fails");
    for (payload, lsn) in payloads.iter().rev().zip((1..=last.0).rev()) {
        disk.acknowledged(Lsn(lsn), payload);
    }
}

/// One thread does the background work, while the others append more than half a segment each.
fn seal(wal: &Wal, disk: &ModelDisk, thread: u8) {
    if thread > 0 {
        return commit(wal, disk, &vec![thread; 40 << 10]);
    }
    wal.prepare(true).expect("nothing fails");
    wal.trim(wal.durable());
    wal.prepare(true).expect("nothing fails");
}

/// One thread only leads, one only requests durability, and one waits.
fn lead_for_others(wal: &Wal, disk: &ModelDisk, thread: u8) {
    match thread {
        0 => wal.lead().expect("nothing fails"),
        // The log may already be closed.
        1 => drop(wal.append(&[thread]).map(|lsn| wal.request(lsn))),
        _ => {
            commit_large(wal, disk, thread);
            wal.close().expect("nothing fails");
        }
    }
}

/// Appends two full groups before waiting.
fn commit_two_groups(wal: &Wal, disk: &ModelDisk, thread: u8) {
    let payloads = [0, 1].map(|number| vec![16 * thread + number; GROUP]);
    let Ok(first) = wal.append(&payloads[0]).map_err(refused) else { return };
    let Ok(second) = wal.append(&payloads[1]).map_err(refused) else { return };
    for (lsn, payload) in [second, first].into_iter().zip(payloads.iter().rev()) {
        if wal.wait(lsn).map_err(refused).is_ok() {
            disk.acknowledged(lsn, payload);
        }
    }
}

fn commit_twice(wal: &Wal, disk: &ModelDisk, thread: u8) {
    for number in 0..2 {
        commit(wal, disk, &[thread, number]);
    }
}

/// Appends a record, waits for it and checks the acknowledgement.
fn commit(wal: &Wal, disk: &ModelDisk, payload: &[u8]) {
    let Ok(lsn) = wal.append(payload).map_err(refused) else { return };
    if wal.wait(lsn).map_err(refused).is_ok() {
        disk.acknowledged(lsn, payload);
    }
}

/// Asserts that the error is the only one that a failed write may cause.
fn refused(error: Error) {
    assert!(matches!(error, Error::Poisoned { .. }), "{error}");
}

impl Model {
    /// Explores every interleaving, and panics at the first violation.
    fn run(&self) {
        for fails in self.fails {
            let mut builder = loom::model::Builder::new();
            builder.preemption_bound = Some(self.preemptions);
            builder.max_branches = 5_000;
            let (order, depth, threads, work) = (self.order, self.depth, self.threads, self.work);
            let (fails, pending_size_max) = (fails.clone(), self.pending_size_max);
            let failing = fails.clone();
            let runs = Arc::new(AtomicU64::new(0));
            let count = runs.clone();
            builder.check(move || {
                count.fetch_add(1, Ordering::Relaxed);
                let disk = ModelDisk::new(order, depth);
                let options = Options {
                    segment_size: 64 << 10,
                    preallocated_segments: 1,
                    depth,
                    group_size_max: 4096,
                    pending_size_max,
                    background: false,
                    new_log_id: 7,
                    ..Options::default()
                };
                // Opening needs more than the 32 KiB of stack that loom gives its main thread.
                let opener = loom::thread::Builder::new().stack_size(1 << 14);
                let opened = disk.clone();
                let opening = opener.spawn(move || open(&opened, options)).expect("loom spawns it");
                let wal = opening.join().expect("no thread panics").expect("nothing fails yet");
                disk.fail(failing.clone());
                let others: Vec<_> = (0..threads)
                    .map(|thread| {
                        let (wal, disk) = (wal.clone(), disk.clone());
                        loom::thread::spawn(move || work(&wal, &disk, thread))
                    })
                    .collect();
                // The main thread does no work itself, because loom would mistake a harmless late
                // wakeup for the end of a join.
                for other in others {
                    other.join().expect("no thread panics");
                }
                // An earlier failure may also make closing fail.
                let _ = wal.close().map_err(refused);
            });
            println!(
                "{}, {fails:?} fail: {} interleavings",
                self.name,
                runs.load(Ordering::Relaxed)
            );
        }
    }
}

fn open(disk: &ModelDisk, options: Options) -> Result<Wal> {
    let (wal, _) = Wal::open(Arc::new(disk.clone()), Path::new("model"), options)?;
    let settled = disk.clone();
    wal.set_hook(Box::new(move |lsn| settled.settled(lsn)));
    Ok(wal)
}

/// Runs a model with a canary switched on, in a child process, and checks that it is detected.
fn check_canary(at: usize, model: &Model, (bug, word): (&str, &str)) {
    let program = std::env::current_exe().expect("the executable exists");
    let mut command = Command::new(program);
    command.args(["canary", &at.to_string(), bug]).env("RUST_BACKTRACE", "0");
    let found = command.output().expect("the child process starts");
    let stderr = String::from_utf8_lossy(&found.stderr);
    assert!(
        !found.status.success() && stderr.contains(word),
        "{}: canary {bug} was not detected: {stderr}",
        model.name
    );
    println!("{}: canary {bug} was detected ({word})", model.name);
}

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();

    // `check_canary` starts this program again with the arguments `canary MODEL BUG`.
    if let [_, at, bug] = &arguments[..] {
        canary::switch_on(bug);
        return MODELS[at.parse::<usize>().expect("the number of a model")].run();
    }
    for (at, model) in MODELS.iter().enumerate() {
        model.run();
        for canary in model.canaries {
            check_canary(at, model, *canary);
        }
    }
}
