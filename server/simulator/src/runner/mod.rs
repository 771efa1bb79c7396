//! Runs seeds, singly or in parallel, and turns panics into violations.

pub mod canaries;
pub mod minimise;

use std::any::Any;
use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use strandline_simulation::driver;
use strandline_simulation::world::RunResult;
use strandline_simulation::world::profile::Profile;
use strandline_simulation::world::stats::Stats;
use strandline_simulation::world::swarm::Swarm;
use strandline_simulation::world::violation::{Checker, Violation};

use crate::forming::Forming;
use crate::full_log::FullLog;
use crate::limping::Limping;
use crate::profiles;
use crate::rollback::Rollback;
use crate::sharded::Sharded;
use crate::simulation::OneGroup;

/// A seed that failed.
#[derive(Clone, Debug)]
pub struct Failure {
    /// The seed.
    pub seed: u64,
    /// The profile's name.
    pub profile: &'static str,
    /// The violation found.
    pub violation: Violation,
}

impl Failure {
    /// Returns the command that replays the failure.
    pub fn command(&self) -> String {
        format!(
            "cargo run --release -p strandline-simulator -- --seed {} --profile {}",
            self.seed, self.profile
        )
    }
}

thread_local! {
    /// The location and message of this thread's last panic.
    static PANIC: RefCell<String> = const { RefCell::new(String::new()) };
}

/// Installs a process-wide panic hook that records panics for [`run`] instead of printing them.
pub fn catch_panics() {
    std::panic::set_hook(Box::new(|info| {
        let text = info.to_string().replace('\n', " ");
        PANIC.with(|panic| *panic.borrow_mut() = text);
    }));
}

/// Runs one simulation. A panic is reported as a violation of [`Checker::Panic`].
pub fn run(swarm: &Swarm, is_traced: bool) -> RunResult {
    let ended = catch_unwind(AssertUnwindSafe(|| match swarm.profile {
        profiles::SHARDED | profiles::SPREAD => driver::run(Sharded::default(), swarm, is_traced),
        profiles::LIBRARY | profiles::WINDOW => crate::library::run(swarm, is_traced),
        profiles::FORMING => driver::run(Forming::default(), swarm, is_traced),
        profiles::FULL_LOG => driver::run(FullLog::default(), swarm, is_traced),
        profiles::LIMPING => driver::run(Limping::default(), swarm, is_traced),
        profiles::ROLLBACK => driver::run(Rollback::default(), swarm, is_traced),
        _ => driver::run(OneGroup::default(), swarm, is_traced),
    }));
    ended.unwrap_or_else(|panic| {
        let kept = PANIC.with(|kept| std::mem::take(&mut *kept.borrow_mut()));
        let reason = if kept.is_empty() { text_of(&*panic) } else { kept };
        let violation = Some(Violation::new(Checker::Panic, reason));
        RunResult { violation, stats: Stats { seeds: 1, ..Stats::default() }, hash: 0 }
    })
}

fn text_of(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().cloned();
    text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned())).unwrap_or_default()
}

/// Runs a simulation twice and checks that both runs are identical.
pub fn run_twice(swarm: &Swarm) -> RunResult {
    let (mut first, second) = (run(swarm, false), run(swarm, false));
    if first.violation.is_none() && (first.hash != second.hash || second.violation.is_some()) {
        let reason =
            format!("two runs of one seed differ: {:016x} and {:016x}", first.hash, second.hash);
        first.violation = Some(Violation::new(Checker::Determinism, reason));
    }
    first.stats.repeated_us += second.stats.simulated_us;
    first
}

/// The seeds to run and the conditions for stopping.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// The first seed.
    pub from: u64,
    /// The number of seeds.
    pub seeds: u64,
    /// The time limit.
    pub time: Option<Duration>,
    /// One seed in this many is run twice to check determinism. Zero disables the check.
    pub twice_every: u64,
    /// The number of worker threads.
    pub threads: usize,
    /// The number of failures after which to stop.
    pub failures_max: usize,
}

/// The result of running many seeds.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The failures, sorted by seed.
    pub failures: Vec<Failure>,
    /// The counters summed over all runs.
    pub stats: Stats,
    /// The elapsed real time.
    pub took: Duration,
    /// The CPU time used, if the operating system reports it.
    pub processor_time: Option<Duration>,
}

/// Returns the CPU time that this process has used.
fn processor_time() -> Option<Duration> {
    let text = std::fs::read_to_string("/proc/self/stat").ok()?;
    // Skip the program name, which may contain any character.
    let (_, fields) = text.rsplit_once(')')?;
    let mut times = fields.split_whitespace().skip(11);
    let (user, system): (u64, u64) = (times.next()?.parse().ok()?, times.next()?.parse().ok()?);
    // Linux reports these in hundredths of a second.
    Some(Duration::from_millis(10 * (user + system)))
}

/// Runs many seeds, cycling through `profiles`. Calls `on_failure` as each failure is found.
///
/// # Panics
///
/// Panics if `profiles` is empty.
pub fn run_many(
    plan: Plan,
    profiles: &'static [Profile],
    on_failure: &(dyn Fn(&Failure) + Sync),
) -> Report {
    let (began, processors_began) = (Instant::now(), processor_time());
    let next = AtomicU64::new(0);
    let is_over = AtomicBool::new(false);
    let report = Mutex::new(Report::default());
    let work = || {
        while !is_over.load(Ordering::Relaxed) {
            let number = next.fetch_add(1, Ordering::Relaxed);
            if number >= plan.seeds || plan.time.is_some_and(|time| began.elapsed() >= time) {
                return;
            }
            let seed = plan.from.wrapping_add(number);
            let profile = profiles::in_turn(profiles, number);
            let swarm = Swarm::generate(seed, profile);
            // Count whole cycles, so that every profile gets repeated runs.
            let turn = number / u64::try_from(profiles.len()).unwrap_or(1);
            let is_twice = plan.twice_every > 0 && turn.is_multiple_of(plan.twice_every);
            let ended = if is_twice { run_twice(&swarm) } else { run(&swarm, false) };
            let mut report = report.lock().expect("no holder of this lock panics");
            report.stats.add(&ended.stats);
            if let Some(violation) = ended.violation {
                let failure = Failure { seed, profile: profile.name, violation };
                on_failure(&failure);
                report.failures.push(failure);
                if report.failures.len() >= plan.failures_max {
                    is_over.store(true, Ordering::Relaxed);
                }
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..plan.threads.max(1) {
            scope.spawn(work);
        }
    });
    let mut report = report.into_inner().expect("no holder of this lock panics");
    report.failures.sort_by_key(|failure| failure.seed);
    report.took = began.elapsed();
    let spent = processor_time().zip(processors_began);
    report.processor_time = spent.and_then(|(end, begin)| end.checked_sub(begin));
    report
}
