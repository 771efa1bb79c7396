//! Whole servers in virtual time: in one thread, on simulated disks and links.
//!
//! A seed decides everything, so a failure prints a command that repeats it with its whole log.
//! `STRANDLINE_SEED` sets the first seed, `STRANDLINE_SEEDS` their number, and `STRANDLINE_SCRIPT`
//! selects one script. Code takes no time and threads switch only where they wait, so this finds no
//! races between cores and no slow commands. Standalone servers, `REPLICAOF`, TLS and backups need
//! the real machine.

#![cfg(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64")))]
#![allow(clippy::unwrap_used)]

mod blocks;
#[cfg(any(debug_assertions, feature = "canary"))]
mod canaries;
mod client;
mod cluster;
mod load;
mod random;
#[path = "../processes/common/replies.rs"]
mod replies;
mod run;
#[path = "../processes/common/scenario.rs"]
mod scenario;
mod script;
mod world;
mod zones;

use std::ops::Range;

use run::{Run, scripts_dir, tests_of};

fn seeds(count: u64) -> Range<u64> {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let first = number("STRANDLINE_SEED").unwrap_or(1);
    first..first + number("STRANDLINE_SEEDS").unwrap_or(count)
}

/// Runs a subject with each seed, and returns how often it has failed.
fn failures(title: &str, subject: &str, seeds: Range<u64>) -> usize {
    let mut count = 0;
    for seed in seeds {
        if let Err(log) = (Run { subject: subject.into(), seed, canary: String::new() }).in_child()
        {
            println!("== {title}\n{log}\n");
            count += 1;
        }
    }
    count
}

/// Every child process enters through this test.
#[test]
fn a_replay_has_the_same_trace() {
    if let Some(run) = Run::requested() {
        run.here();
    }

    let trace = |seed| {
        Run { subject: "failover:1".into(), seed, canary: String::new() }.in_child().unwrap()
    };
    let first = trace(1);
    assert_eq!(first, trace(1));
    assert_ne!(first, trace(2));
}

#[test]
#[ignore = "slow"]
fn scripts_pass() {
    let files = std::fs::read_dir(scripts_dir()).unwrap().map(|file| file.unwrap().path());
    let all = files.map(|path| path.file_stem().unwrap().display().to_string()).collect();
    let names = std::env::var("STRANDLINE_SCRIPT").map_or(all, |name| vec![name]);

    let tests = names.iter().flat_map(|name| tests_of(name));
    let failed: usize =
        tests.map(|(subject, test)| failures(&test.title, &subject, seeds(1))).sum();
    assert_eq!(failed, 0);
}

#[test]
#[ignore = "slow"]
fn the_loss_of_a_zone_is_survived_unless_the_status_has_warned() {
    assert_eq!(failures("The loss of each zone", "zones", seeds(2)), 0);
}

/// A run takes about ten seconds, so there are none unless `STRANDLINE_SEEDS` asks for them.
#[test]
#[ignore = "slow"]
fn random_runs_pass() {
    assert_eq!(failures("A random run", "random", seeds(0)), 0);
}
