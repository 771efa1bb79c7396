//! The command of the fuzzer: runs random programs on a simulated disk, and prints the result.
//!
//! A *program* is a list of calls and faults, generated from a seed. A *campaign* is all programs
//! of one invocation. An *aimed crash* hits a copy of the disk at a chosen place (see `aim`).
//!
//! Each processor takes the next seed until the time is up or a program fails. Of several failures
//! the one with the earliest seed is reported. The programs share the counts by which they choose
//! their aimed crashes. That choice depends on the scheduling, so a replay names its crash.
//! Nothing is written to a real disk.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use clap::Args;
use indicatif::HumanCount;
use serde_json::{Value, json};
use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::{interrupt, outln, progress_bar};

use crate::{Aim, Coverage, Failure, FailureKind, Program, TIMEOUT, Tally};

/// The flags of the crash fuzzer.
#[derive(Debug, Args)]
pub struct CampaignArgs {
    /// Stop after this many seconds.
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..=1 << 30))]
    seconds: u64,
    /// The seed of the first program. Each further program has the next seed. The default is
    /// taken from the clock.
    #[arg(long)]
    seed: Option<u64>,
    /// Stop after this many programs, if the time is not up before.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    programs: Option<u64>,
    /// Try only the aimed crash with this number, to replay a failure.
    #[arg(long, requires = "seed", conflicts_with = "ignore_fsync")]
    crash: Option<usize>,
    /// Simulate a disk that ignores fsync, to see the fuzzer find a real loss.
    #[arg(long)]
    ignore_fsync: bool,
    /// Print one JSON object.
    #[arg(long)]
    json: bool,
}

/// The counts and failures of a set of programs.
#[derive(Default)]
struct Campaign {
    programs: u64,
    tally: Tally,
    coverage: Arc<Coverage>,
    /// The number of each failed program, counted from the first seed, with its failure.
    failures: Vec<(u64, Failure)>,
}

/// A failure, reduced to the steps that cause it.
struct Finding {
    seed: u64,
    failure: Failure,
    steps: Vec<String>,
    original_steps: usize,
    replay: String,
}

/// Returns whether every program passed. `command` is how the user starts the fuzzer again.
pub fn run(args: &CampaignArgs, command: &str) -> Result<bool> {
    let clock = || SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().subsec_nanos().into();
    let seed = args.seed.unwrap_or_else(clock);
    let started = Instant::now();
    let campaign = explore(args, seed);
    let took = started.elapsed();

    // An outdated replay must not look like a bug that has been fixed.
    if let Some(number) = args.crash
        && campaign.tally.aimed_crashes == 0
        && campaign.failures.is_empty()
    {
        interrupt::check()?;
        return Err(Error::Usage { reason: format!("seed {seed} has no crash {number}") });
    }

    let rank = |(number, failure): &&(u64, Failure)| (!ends_search(args, failure), *number);
    let first = campaign.failures.iter().min_by_key(rank).cloned();
    let finding =
        first.map(|(number, failure)| reduce(args, command, seed.wrapping_add(number), failure));
    if args.json {
        outln!("{}", to_json(seed, took, &campaign, finding.as_ref()))
    } else {
        print(seed, took, &campaign, finding.as_ref())
    }
    match finding {
        Some(_) => Ok(false),
        None => interrupt::check().map(|()| true),
    }
}

/// Returns whether this failure stops the campaign. Without `--ignore-fsync`, every failure does.
///
/// A disk that ignores fsync breaks a store in many ways, but the point is to show a lost write.
/// The other effects are reported only if none is found. Such a disk excuses no panic and no hang.
fn ends_search(args: &CampaignArgs, failure: &Failure) -> bool {
    !args.ignore_fsync
        || matches!(failure.kind, FailureKind::LostWrite | FailureKind::Panic | FailureKind::Hang)
}

fn program(args: &CampaignArgs, seed: u64, coverage: &Arc<Coverage>) -> Program {
    let program = Program::from_seed(seed);
    match args.crash {
        // If fsync is ignored, any power cut loses writes, so no aimed crashes are needed.
        _ if args.ignore_fsync => program.ignoring_fsync(true),
        Some(number) => program.aiming(Aim::Number(number)),
        None => program.aiming(Aim::LeastTried(Arc::clone(coverage))),
    }
}

fn explore(args: &CampaignArgs, first_seed: u64) -> Campaign {
    let started = Instant::now();
    let time = Duration::from_secs(args.seconds);
    let next = AtomicU64::new(0);
    let has_failed = AtomicBool::new(false);
    let coverage = Arc::default();
    let bar = progress_bar(args.json);
    bar.set_length(args.seconds);

    let work = || {
        let mut campaign = Campaign::default();
        while started.elapsed() < time && !has_failed.load(Ordering::Relaxed) {
            let number = next.fetch_add(1, Ordering::Relaxed);
            if args.programs.is_some_and(|count| number >= count) || interrupt::check().is_err() {
                break;
            }
            bar.set_position(started.elapsed().as_secs());
            bar.set_message(format!("{} programs", HumanCount(number)));

            let program = program(args, first_seed.wrapping_add(number), &coverage);
            let (tally, failure) = crate::run(&program, TIMEOUT);
            let is_final = failure.as_ref().is_some_and(|failure| ends_search(args, failure));
            has_failed.fetch_or(is_final, Ordering::Relaxed);
            campaign.programs += 1;
            campaign.tally += tally;
            campaign.failures.extend(failure.map(|failure| (number, failure)));
        }
        campaign
    };

    let mut all = Campaign { coverage: Arc::clone(&coverage), ..Campaign::default() };
    std::thread::scope(|scope| {
        let count = std::thread::available_parallelism().map_or(1, usize::from);
        for worker in (0..count).map(|_| scope.spawn(work)).collect::<Vec<_>>() {
            let campaign = worker.join().expect("programs panic only on their own threads");
            all.programs += campaign.programs;
            all.tally += campaign.tally;
            all.failures.extend(campaign.failures);
        }
    });
    bar.finish_and_clear();
    all
}

fn reduce(args: &CampaignArgs, command: &str, seed: u64, failure: Failure) -> Finding {
    let program = program(args, seed, &Arc::default());
    let original_steps = program.lines().len() + usize::from(failure.crash.is_some());
    let flag = match &failure.crash {
        Some(crash) => format!(" --crash {}", crash.number),
        None if args.ignore_fsync => " --ignore-fsync".into(),
        None => String::new(),
    };
    if !args.json {
        outln!("shrinking the failure of seed {seed}: {}", failure.kind);
    }

    let bar = progress_bar(args.json).with_message("shrinking a failure");
    bar.enable_steady_tick(Duration::from_millis(200));
    // A panic has been printed once, and shrinking would repeat it hundreds of times.
    let hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(|_| {}));
    let (program, failure) = crate::shrink(program, failure, || interrupt::check().is_err());
    std::panic::set_hook(hook);
    bar.finish_and_clear();

    let replay = format!("{command} --seed {seed} --programs 1{flag}");
    Finding { seed, failure, steps: program.lines(), original_steps, replay }
}

/// Returns each count with its name in the JSON and its label in the table.
fn counts(campaign: &Campaign) -> [(&'static str, &'static str, u64); 22] {
    let tally = &campaign.tally;
    let (places_tried, places_reached) = campaign.coverage.places();
    [
        ("programs", "programs", campaign.programs),
        ("without_hard_links", "  without hard links", tally.without_hard_links),
        ("paced", "  with a paced compaction", tally.paced),
        ("with_windows_rules", "  with the rules of Windows", tally.with_windows_rules),
        ("steps", "steps", tally.steps),
        ("commits", "commits acknowledged", tally.commits),
        ("power_cuts", "power cuts", tally.power_cuts),
        ("torn_power_cuts", "  with torn or reordered writes", tally.torn_power_cuts),
        ("kills", "killed processes", tally.kills),
        ("crashes_in_recovery", "crashes during recovery", tally.crashes_in_recovery),
        ("io_errors", "failed syncs, writes and reads", tally.io_errors),
        ("refused_when_full", "calls refused by a full disk", tally.refused_when_full),
        ("corruptions", "bit rot and other corruption", tally.corruptions),
        ("corruptions_reported", "  stores that reported it", tally.corruptions_reported),
        ("reads", "reads compared with the model", tally.reads),
        ("recoveries", "recoveries compared with it", tally.recoveries),
        ("backups", "stores backed up and restored", tally.backups),
        ("repairs", "logs repaired", tally.repairs),
        ("aimed_crashes", "aimed crashes", tally.aimed_crashes),
        ("aimed_kills", "  a kill and then a power cut", tally.aimed_kills),
        ("places_reached", "places in the code reached", places_reached),
        ("places_tried", "  tried with an aimed crash", places_tried),
    ]
}

fn print(seed: u64, took: Duration, campaign: &Campaign, finding: Option<&Finding>) {
    for (_, label, count) in counts(campaign) {
        outln!("  {label:<32} {:>11}", HumanCount(count).to_string());
    }
    let Some(Finding { seed, failure, steps, original_steps, replay }) = finding else {
        outln!("{} s from seed {seed}: no lost write and no wrong answer", took.as_secs());
        return;
    };

    outln!("\nFAILED with seed {seed}, shrunk from {original_steps} steps to {}:", steps.len());
    for (number, step) in (1..).zip(steps) {
        outln!("{number:>4}. {step}");
    }
    outln!("{failure}\nreplay it with: {replay}");
}

fn to_json(seed: u64, took: Duration, campaign: &Campaign, finding: Option<&Finding>) -> Value {
    let failure = finding.map(|Finding { seed, failure, steps, replay, .. }| {
        json!({
            "seed": seed,
            "kind": failure.kind.to_string(),
            "message": failure.message,
            "steps": steps,
            "replay": replay,
        })
    });
    let mut object = json!({ "seed": seed, "seconds": took.as_secs_f64(), "failure": failure });
    for (name, _, count) in counts(campaign) {
        object[name] = count.into();
    }
    object
}
