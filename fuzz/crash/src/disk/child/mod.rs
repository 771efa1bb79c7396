//! The child process, which is the only one that opens the store for writing.
//!
//! 1. It opens the store, and counts the writes of each writer.
//! 2. It checks that none of the acknowledged ones is missing, and reads all that no earlier child
//!    has checked.
//! 3. It starts writers, a reader, a thread that compacts, and one that copies the store.
//! 4. It works until it is killed, or is told to close the store.
//!
//! A replica does the same with its share of the writers, and has the threads of `replica` in
//! place of the one that copies.
//!
//! The first failure of any thread ends the process at once, which leaves the files as they are.

mod options;
#[cfg(feature = "replicated")]
mod replica;
#[cfg(feature = "replicated")]
mod rollback;
mod store;

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
use std::thread::Scope;
use std::time::{Duration, Instant};

use strandline::{Db, Durability, Options};
use strandline_backup::{Archiver, Embedded, Point, Progress, Restore, Target};
use strandline_cli_common::error::{EXIT_CANNOT, Error};
use strandline_disk::RealDisk;
use strandline_disk::random::Random;
use strandline_engine::{EngineOptions, GroupId};

use self::options::pick;
#[cfg(feature = "replicated")]
pub(super) use self::rollback::find_rollback;
use self::store::{Access, Result, Store, require};
use super::directory::remove_tree;
use super::life::{Activity, BACKUP, COPY, Event, Job, Order, Plan, STORE, Stop, Task};
use super::workload::{BULK_WRITERS, Call, Counts, WRITERS, Writer};
use crate::FailureKind;

/// How long to wait for the child of a killed parent to release the store.
const LOCK_WAIT: Duration = Duration::from_secs(10);
/// Each bulk writer can have an ingestion under way when a backup begins, or begins again.
const GAPS_MAX: usize = 4 * BULK_WRITERS;
/// With a witness, this many small writers run. A few keep a sync in flight at all times, and more
/// would only take the processor from the thread that syncs.
const WITNESSED_WRITERS: usize = 4;
/// With a witness, a bulk write waits for this many small ones. A volatile cache loses only the
/// writes of its last milliseconds, and no small write is acknowledged while a large one is synced.
const SMALL_WRITES_PER_BULK: u64 = 1000;
/// Keeps a line within the size that a pipe writes atomically.
const MESSAGE_CHARS_MAX: usize = 1000;

/// Standard output without its lock, which would make the writers take turns.
static OUTPUT: OnceLock<File> = OnceLock::new();
/// Whether the parent has asked for the store to be closed.
static SHOULD_CLOSE: AtomicBool = AtomicBool::new(false);
/// Whether the parent has throttled the writers.
static IS_THROTTLED: AtomicBool = AtomicBool::new(false);

/// Carries out the plan on standard input.
pub(crate) fn run() -> strandline_cli_common::error::Result<bool> {
    let line = std::io::stdin().lines().next().and_then(|line| line.ok()).unwrap_or_default();
    let plan: Plan = serde_json::from_str(&line)
        .map_err(|_| Error::Usage { reason: "only `fuzz disk` can start this command".into() })?;
    #[cfg(unix)]
    let output = std::os::fd::AsFd::as_fd(&std::io::stdout()).try_clone_to_owned();
    #[cfg(windows)]
    let output = std::os::windows::io::AsHandle::as_handle(&std::io::stdout()).try_clone_to_owned();
    let output = output.map_err(|source| Error::System { what: "standard output", source })?;
    OUTPUT.get_or_init(|| output.into());

    std::panic::set_hook(Box::new(|panic| {
        stop(Stop::Finding(FailureKind::Panic, panic.to_string().replace('\n', " ")));
    }));

    // A paused child would not notice the end of its input.
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL));
    std::thread::spawn(obey);

    #[cfg(any(feature = "canary", debug_assertions))]
    if let Some(name) = &plan.canary {
        strandline_disk::canary::switch_on(name);
    }
    live(&plan).unwrap_or_else(|reason| stop(reason));
    send(&Event::Closed);
    Ok(true)
}

/// Follows the parent's orders. Standard input ends when the parent dies, however it dies.
fn obey() {
    for line in std::io::stdin().lines().map_while(|line| line.ok()) {
        match serde_json::from_str(&line) {
            Ok(Order::Close) => SHOULD_CLOSE.store(true, SeqCst),
            Ok(Order::Throttle(is_on)) => IS_THROTTLED.store(is_on, SeqCst),
            #[cfg(feature = "replicated")]
            Ok(Order::Read(acknowledged)) => replica::queue_read(*acknowledged),
            _ => break,
        }
    }
    std::process::exit(EXIT_CANNOT.into());
}

fn done(activity: Activity) {
    send(&Event::Done(activity, 1));
}

fn send(event: &Event) {
    let mut output = OUTPUT.get().expect("the output is set first");
    if output.write_all(event.encode().as_bytes()).is_err() {
        std::process::exit(EXIT_CANNOT.into());
    }
}

fn stop(mut reason: Stop) -> ! {
    let (Stop::Finding(_, message) | Stop::Obstacle(message)) = &mut reason;
    *message = message.chars().take(MESSAGE_CHARS_MAX).collect();
    send(&Event::Stopped(reason));
    std::process::exit(EXIT_CANNOT.into());
}

fn live(plan: &Plan) -> Result {
    if !plan.workload.is_of_this_version() {
        let reason = "another version of this program began the run; use that version";
        return Err(Stop::Obstacle(reason.into()));
    }
    let mut random = Random::new(plan.seed);
    #[cfg(feature = "replicated")]
    if let Some(replicas) = &plan.replicas {
        return replica::live(plan, replicas, &mut random);
    }

    let is_unsynced = plan.task == Task::Fill || !plan.has_witness && random.chance(250);
    let durability = if is_unsynced { Durability::Memory } else { Durability::Disk };
    let options = options::choose(plan, durability, &mut random);

    send(&Event::Opening);
    let store = open(plan, &options.create(plan.promised == Counts::default()))
        .and_then(|db| Store::new(db, plan.workload))
        .map_err(|stop| stop.during("the store does not open"))?;
    let counts = check_recovered(plan, &store, &mut random)?;

    if plan.task != Task::Verify {
        let job = if let Task::Write(job) = plan.task { job } else { None };
        Life::new(plan, &store, durability, counts).work(job, &mut random);
    }
    store.close().map_err(|stop| stop.during("the store does not close"))
}

fn open(plan: &Plan, options: &Options) -> Result<Db> {
    let started = Instant::now();
    loop {
        match options.open(plan.store_dir()) {
            Err(strandline::Error::Locked(_)) if started.elapsed() < LOCK_WAIT => {
                std::thread::sleep(Duration::from_millis(10));
            }
            opened => return Ok(opened?),
        }
    }
}

fn check_recovered(plan: &Plan, store: &Store, random: &mut Random) -> Result<Counts> {
    let mut check = || {
        let view = store.view();
        let counts = view.counts()?;
        send(&Event::Recovered(Box::new(counts)));
        require(&plan.promised, &counts)?;

        if plan.task == Task::Verify {
            view.check_all(&counts)?;
            done(Activity::FullCheck);
        } else {
            view.check_recent(&plan.checked, &counts, random)?;
        }
        send(&Event::Checked);
        Ok(counts)
    };
    check().map_err(|stop: Stop| stop.during("in the reopened store"))
}

/// What the threads share.
struct Life<'a> {
    plan: &'a Plan,
    store: &'a Store,
    /// The durability of single writes.
    durability: Durability,
    at_start: Counts,
    acknowledged: [AtomicU64; WRITERS],
    /// Whether the plan's job is still to be finished.
    has_job: AtomicBool,
}

impl<'a> Life<'a> {
    /// `at_start` are the writes that the child has found in its store.
    fn new(plan: &'a Plan, store: &'a Store, durability: Durability, at_start: Counts) -> Self {
        // The count of another node's writer can include writes that it has yet to make.
        let acknowledged = std::array::from_fn(|writer| {
            AtomicU64::new(if plan.owns(writer) { at_start[writer] } else { plan.promised[writer] })
        });
        let has_job = AtomicBool::new(matches!(plan.task, Task::Write(Some(_))));
        Life { plan, store, durability, at_start, acknowledged, has_job }
    }

    /// Returns once the store is to be closed, and every thread has ended. A thread that hangs
    /// therefore keeps the child from ending, which the parent notices.
    fn work(&self, job: Option<Job>, random: &mut Random) {
        const SMALL_WRITERS: usize = WRITERS - BULK_WRITERS;
        let mixes = [
            (BULK_WRITERS, SMALL_WRITERS),
            (BULK_WRITERS, 2),
            (BULK_WRITERS, 0),
            (0, SMALL_WRITERS),
            (1, 1),
        ];
        let (bulk, small) = match self.plan.task {
            Task::Fill => (BULK_WRITERS, 0),
            _ if self.plan.has_witness => (1, WITNESSED_WRITERS),
            _ => pick(random, &mixes),
        };
        let first = random.index(BULK_WRITERS);
        let bulk_ids = (first..first + bulk).map(|id| id % BULK_WRITERS);

        std::thread::scope(|scope| {
            for id in bulk_ids.chain(BULK_WRITERS..BULK_WRITERS + small) {
                let writer = self.plan.workload.writer(id);
                spawn(scope, "while writing", random, move |random| self.write(&writer, random));
            }
            if self.plan.task == Task::Fill {
                return;
            }
            spawn(scope, "while reading", random, |random| self.read(random));
            if !self.plan.has_witness {
                spawn(scope, "while compacting", random, |random| self.compact(random));
                spawn(scope, "while copying", random, move |random| self.copy(job, random));
            }
        });
        self.check_background();
    }

    fn check_background(&self) {
        if let Some(error) = self.store.db().corruption().pop() {
            stop(Stop::from(error).during("in the background"));
        }
    }

    fn is_over(&self) -> bool {
        SHOULD_CLOSE.load(SeqCst) && !self.has_job.load(SeqCst)
    }

    /// Waits for a random time of up to `ms_max`. Returns whether the life goes on.
    fn pause(&self, random: &mut Random, ms_max: u64) -> bool {
        let end = Instant::now() + Duration::from_millis(random.below(ms_max));
        while !self.is_over() && Instant::now() < end {
            std::thread::sleep(Duration::from_millis(10));
        }
        !self.is_over()
    }

    /// Delays a write while the writers are throttled. A large one waits until that ends.
    fn await_throttle(&self, is_large: bool) {
        while IS_THROTTLED.load(SeqCst) && !self.is_over() {
            std::thread::sleep(Duration::from_millis(100));
            if !is_large {
                return;
            }
        }
    }

    fn acknowledged(&self) -> Counts {
        self.acknowledged.each_ref().map(|count| count.load(SeqCst))
    }

    fn acknowledge(&self, writer: &Writer, count: u64, is_synced: bool) {
        self.acknowledged[writer.id()].fetch_max(count, SeqCst);
        send(&Event::Acknowledged { writer: writer.id(), count, is_synced });
    }

    /// Waits until the small writers have made `count` writes in this life.
    fn await_small_writes(&self, count: u64) {
        let sum = |counts: &Counts| counts[BULK_WRITERS..].iter().sum::<u64>();
        while sum(&self.acknowledged()) < sum(&self.at_start) + count && !self.is_over() {
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    fn write(&self, writer: &Writer, mut random: Random) -> Result {
        // A job's snapshot or checkpoint keeps overwritten data on the disk, so limit that data.
        let first = self.at_start[writer.id()];
        let is_limited = writer.is_bulk() && self.plan.replicas.is_none();
        let end = if is_limited { first + writer.ring_len() / 2 } else { u64::MAX };

        for number in (first..end).take_while(|_| !self.is_over()) {
            if self.plan.has_witness && writer.is_bulk() {
                self.await_small_writes((number - first) * SMALL_WRITES_PER_BULK);
            }
            self.await_throttle(writer.is_bulk());
            let write = writer.write(number);
            let durability = match write.call {
                Call::Ingestion => Durability::Disk,
                Call::Batch | Call::Transaction if random.chance(200) => {
                    pick(&mut random, &[Durability::Memory, Durability::Disk])
                }
                _ => self.durability,
            };
            self.store.write(writer, number, &write, durability, &mut random)?;

            // A replicated store syncs every write.
            let is_synced = durability == Durability::Disk || self.plan.replicas.is_some();
            self.acknowledge(writer, number + 1, is_synced);
            if write.call == Call::Ingestion {
                done(Activity::Ingestion);
            }

            if random.chance(100) {
                self.store.read_back(writer, &write)?;
            }
            // Only the job keeps the life going now. At full speed, the writers would starve it.
            if SHOULD_CLOSE.load(SeqCst) {
                self.pause(&mut random, if writer.is_bulk() { 500 } else { 50 });
            }
        }
        Ok(())
    }

    /// Checks that snapshots are current, and that they show no part of a write.
    fn read(&self, mut random: Random) -> Result {
        while self.pause(&mut random, 40) {
            let writer = self.plan.workload.writer(random.index(WRITERS));
            let acknowledged = self.acknowledged[writer.id()].load(SeqCst);
            let view = self.store.view();

            // The snapshot must stay the same while flushes and compactions go on.
            if random.chance(50) {
                self.pause(&mut random, 500);
            }
            let count = view.count(&writer)?;
            if count < acknowledged {
                return Err(Stop::wrong(format!(
                    "stale read: a snapshot has {count} writes of writer {}, but {acknowledged} \
                     were acknowledged before it",
                    writer.id()
                )));
            }

            let access = pick(&mut random, &[Access::Forward, Access::Backward, Access::Lookups]);
            for number in [count.saturating_sub(1), random.below(count.max(1))] {
                view.check_block(&writer, writer.block_of(number), count, access)?;
            }
            view.check_accounts()?;
            done(Activity::Read);
        }
        Ok(())
    }

    /// Compacts a sixteenth of a writer's keys at a time.
    fn compact(&self, mut random: Random) -> Result {
        while self.pause(&mut random, 2000) && !SHOULD_CLOSE.load(SeqCst) {
            let writer = self.plan.workload.writer(random.index(BULK_WRITERS));
            let mut start = writer.prefix(random.below(writer.blocks()));
            start.truncate("00/0".len());

            self.store.keyspace(&writer).compact_range(start.clone()..start + "~")?;
            done(Activity::Compaction);
        }
        Ok(())
    }

    fn copy(&self, job: Option<Job>, mut random: Random) -> Result {
        if let Some(job) = job {
            self.pause(&mut random, 200);
            self.run_job(job)?;
            done(Activity::FullCheck);
            self.has_job.store(false, SeqCst);
        }

        // A checkpoint flushes the memtable, which should get full in other lives.
        let takes_checkpoints = random.chance(500);
        while takes_checkpoints && self.pause(&mut random, 500) {
            self.checkpoint(|view, counts| view.check_recent(&self.at_start, counts, &mut random))?;
        }
        Ok(())
    }

    fn run_job(&self, job: Job) -> Result {
        match job {
            Job::Snapshot => {
                let promised = self.acknowledged();
                let view = self.store.view();
                let counts = view.counts()?;
                let checked = require(&promised, &counts).and_then(|()| view.check_all(&counts));
                checked.map_err(|stop| stop.during("in a snapshot"))
            }
            Job::Checkpoint => self.checkpoint(|view, counts| view.check_all(counts)),
            Job::Backup => self.back_up(),
        }
    }

    fn new_copy_path(&self) -> PathBuf {
        static COPIES: AtomicU64 = AtomicU64::new(0);
        self.plan.dir.join(COPY).join(COPIES.fetch_add(1, SeqCst).to_string())
    }

    fn checkpoint(&self, check: impl FnOnce(&store::View<'_>, &Counts) -> Result) -> Result {
        let promised = self.acknowledged();
        let copy = self.new_copy_path();
        self.store.db().checkpoint(&copy)?;
        self.check_copy(&copy, &promised, check).map_err(|stop| stop.during("in a checkpoint"))?;

        if cfg!(windows) {
            // Wine keeps a removed hard link for as long as the store has its table open. The parent
            // removes the rest when this process has ended.
            let _ = std::fs::remove_dir_all(&copy);
        } else {
            remove(&copy)?;
        }
        done(Activity::Checkpoint);
        Ok(())
    }

    /// Takes a backup, and in half of the lives also archives the log after it. Returns the writes
    /// that the archive must have.
    fn archive(&self, archiver: &mut Archiver) -> strandline_backup::Result<Counts> {
        let mut promised = self.acknowledged();
        archiver.backup(&Progress::default())?;
        if self.plan.seed.is_multiple_of(2) {
            promised = self.acknowledged();
            archiver.archive_log()?;
        }
        Ok(promised)
    }

    /// Backs the store up, restores it, and checks every key of the result.
    fn back_up(&self) -> Result {
        let url = self.plan.dir.join(BACKUP);
        let archive = Target::open(&url.to_string_lossy())?.archive(STORE, GroupId::FIRST);
        let engine = strandline::testing::engine(self.store.db())?;
        let mut archiver = Archiver::new(Embedded(engine), archive.clone());

        // An ingestion that began before the archiver bypasses the log. The archiver then reports a
        // gap, and asks for a new backup.
        let mut gaps = 0;
        let promised = loop {
            match self.archive(&mut archiver) {
                Err(strandline_backup::Error::Gap(_)) if gaps < GAPS_MAX => gaps += 1,
                archived => break archived?,
            }
        };
        drop(archiver);

        let copy = self.new_copy_path();
        let disk = RealDisk::open(&copy, None).map_err(strandline::Error::from)?;
        let progress = Progress::default();
        let restore = Restore::begin(Arc::new(disk), &copy)?;
        restore.group(
            &archive,
            &Point::Latest,
            EngineOptions::default(),
            |_| Ok(None),
            &progress,
        )?;
        restore.finish(None)?;
        remove(&url)?;

        let checked = self.check_copy(&copy, &promised, |view, counts| view.check_all(counts));
        checked.map_err(|stop| stop.during("in a restored backup"))?;
        remove(&copy)?;
        done(Activity::Backup);
        Ok(())
    }

    /// Checks a checkpoint or a restored backup.
    fn check_copy(
        &self,
        path: &Path,
        promised: &Counts,
        check: impl FnOnce(&store::View<'_>, &Counts) -> Result,
    ) -> Result {
        let options = Db::options().create(false);
        let options = options.with_engine(|options| options.engine.block_cache_size = 8 << 20);
        let copy = Store::new(options.open(path)?, self.plan.workload)?;

        let view = copy.view();
        let counts = view.counts()?;
        require(promised, &counts)?;
        check(&view, &counts)?;

        drop(view);
        copy.close()?;
        Ok(())
    }
}

/// Starts a thread with random numbers of its own. Its failure ends the process.
fn spawn<'scope>(
    scope: &'scope Scope<'scope, '_>,
    action: &'static str,
    random: &mut Random,
    work: impl FnOnce(Random) -> Result + Send + 'scope,
) {
    let random = Random::new(random.next_u64());
    let body = move || work(random).unwrap_or_else(|reason| stop(reason.during(action)));
    if let Err(error) = std::thread::Builder::new().spawn_scoped(scope, body) {
        stop(Stop::Obstacle(format!("cannot start a thread: {error}; raise the limit")));
    }
}

fn remove(dir: &Path) -> Result {
    let removed = remove_tree(dir).map_err(Error::path("remove", dir));
    removed.map_err(|error| Stop::Obstacle(error.to_string()))
}
