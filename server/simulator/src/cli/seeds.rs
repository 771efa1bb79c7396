//! Runs one seed or a range of seeds and prints the results.

use std::collections::BTreeSet;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};
use strandline_simulation::world::stats::Stats;
use strandline_simulation::world::swarm::Swarm;
use strandline_simulation::world::time::SECOND;
use strandline_simulator::runner::minimise::minimise;
use strandline_simulator::runner::{self, Failure, Plan, Report};

use crate::Cli;

/// The number of failures after which a run stops, unless `--keep-going` is given.
const FAILURES_MAX: usize = 10;
/// One seed in this many is run twice to check determinism.
const TWICE_EVERY: u64 = 20;
/// The tolerated share of inconclusive linearizability checks, in parts per 100,000.
const INCONCLUSIVE_MAX: u64 = 100;

/// Runs a range of seeds. Returns true if all of them passed.
pub(crate) fn run_many(cli: &Cli) -> bool {
    let from = cli.common.from.unwrap_or_else(seed_from_time);
    let plan = Plan {
        from,
        seeds: cli.seeds.unwrap_or(u64::MAX),
        time: cli.minutes.map(|minutes| Duration::from_secs(minutes.saturating_mul(60))),
        twice_every: TWICE_EVERY,
        threads: cli.common.threads,
        failures_max: if cli.keep_going { usize::MAX } else { FAILURES_MAX },
    };
    let profile = match cli.profile {
        [one] => one.name,
        _ => "all",
    };
    if !cli.common.json {
        println!("profile {profile}, seeds from {from}");
    }
    let report = runner::run_many(plan, cli.profile, &|failure| {
        if !cli.common.json {
            println!("seed {} in profile {} FAILED", failure.seed, failure.profile);
            println!("  {}\n  to replay it: {}", failure.violation, failure.command());
        }
    });
    let is_conclusive = report.stats.inconclusive_share() < INCONCLUSIVE_MAX;
    if cli.common.json {
        println!("{}", to_json(&report, profile, from));
    } else {
        print_stats(&report.stats, report.took, report.processor_time);
        if !is_conclusive {
            println!("the linearizability check was inconclusive for too many registers");
        }
        println!("{} of {} seeds failed", report.failures.len(), report.stats.seeds);
    }
    report.failures.is_empty() && is_conclusive
}

/// Runs one seed twice. Returns true if it passed and both runs were identical.
pub(crate) fn run_one(cli: &Cli, seed: u64) -> bool {
    let disabled: BTreeSet<_> = cli.without.iter().copied().collect();
    let swarm = Swarm::generate(seed, &cli.profile[0]).without(&disabled);
    let classes: Vec<String> = swarm
        .classes()
        .map(|class| format!("{} {}", class.name(), swarm.strength(class).unwrap_or(0)))
        .collect();
    println!("seed {seed} in profile {}: {:?}", swarm.profile, swarm.shape);
    println!("faults and their strengths: {}", classes.join(", "));
    let started = Instant::now();
    let first = runner::run(&swarm, cli.trace);
    print_stats(&first.stats, started.elapsed(), None);
    let second = runner::run(&swarm, false);
    println!("event hash {:016x}, second run {:016x}", first.hash, second.hash);
    let Some(violation) = first.violation else {
        let is_same = first.hash == second.hash;
        println!("{}", if is_same { "passed" } else { "FAILED: the two runs differ" });
        return is_same;
    };
    println!("FAILED after {} s: {violation}", first.stats.simulated_us / SECOND);
    if cli.minimise
        && let Some(minimal) = minimise(&swarm)
    {
        let needed: Vec<&str> = minimal.needed.iter().map(|class| class.name()).collect();
        let without: Vec<&str> = disabled.union(&minimal.without).map(|c| c.name()).collect();
        println!("minimized in {} runs; the failure needs: {}", minimal.runs, needed.join(", "));
        println!("  {}", minimal.violation);
        let failure = Failure { seed, profile: swarm.profile, violation };
        println!("  {} --without {} --trace", failure.command(), without.join(","));
    }
    false
}

fn seed_from_time() -> u64 {
    let elapsed = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    elapsed.as_secs() % 1_000_000 * 1_000_000
}

fn print_stats(stats: &Stats, took: Duration, processor_time: Option<Duration>) {
    for (name, count) in stats.all() {
        match name {
            "repeated_us" => {}
            "simulated_us" => println!("{:>20} {}", "simulated_hours", stats.simulated_hours()),
            _ => println!("{name:>20} {count}"),
        }
    }
    println!("{:>20} {:.1}", "seconds", took.as_secs_f64());
    println!("{:>20} {} times real time", "speed", speed(stats, took));
    // On a busy machine, the speed per CPU second is the more meaningful figure.
    if let Some(spent) = processor_time.filter(|spent| !spent.is_zero()) {
        println!("{:>20} {:.1}", "processor_seconds", spent.as_secs_f64());
        println!("{:>20} {} times real time", "speed_per_core", speed(stats, spent));
    }
}

/// Returns the ratio of virtual time to `took`.
fn speed(stats: &Stats, took: Duration) -> u64 {
    stats.speed(u64::try_from(took.as_micros()).unwrap_or(u64::MAX))
}

fn to_json(report: &Report, profile: &str, from: u64) -> Value {
    let failures = report.failures.iter().map(|failure| {
        json!({
            "seed": failure.seed,
            "profile": failure.profile,
            "checker": failure.violation.checker.to_string(),
            "reason": failure.violation.reason,
            "command": failure.command(),
        })
    });
    let mut object = json!({
        "profile": profile,
        "from": from,
        "failed": report.failures.len(),
        "failures": failures.collect::<Value>(),
        "simulated_hours": Duration::from_micros(report.stats.simulated_us).as_secs_f64() / 3600.0,
        "seconds": report.took.as_secs_f64(),
        "speed": speed(&report.stats, report.took),
    });
    for (name, count) in report.stats.all() {
        object[name] = count.into();
    }
    if let Some(spent) = report.processor_time.filter(|spent| !spent.is_zero()) {
        object["processor_seconds"] = spent.as_secs_f64().into();
        object["speed_per_core"] = speed(&report.stats, spent).into();
    }
    object
}
