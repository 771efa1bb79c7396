//! Gives each simulation a process of its own, because it replaces the operating system for good.

use std::fmt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::Ordering;
use std::time::Duration;

use strandline_test_script::{Test, parse};
use tracing_subscriber::fmt::format::Writer;

use crate::{random, script, world, zones};

/// The environment variable that makes this program run one simulation.
const VARIABLE: &str = "STRANDLINE_REPLAY";

/// A simulation hangs if no thread has waited in this much real time. `.ci/run full` gives it only
/// the processor time that nothing else wants.
const STEP_TIME_MAX: Duration = Duration::from_secs(600);

/// The lines of its log that are shown when a simulation fails.
const LINES_SHOWN: usize = 12;

/// One simulation.
#[derive(Clone, Debug)]
pub(crate) struct Run {
    /// `random`, `zones`, or `NAME:NUMBER` for one test of a script.
    pub(crate) subject: String,
    pub(crate) seed: u64,
    /// The name of the canary to switch on, or an empty string.
    pub(crate) canary: String,
}

pub(crate) fn scripts_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/simulated/scripts")
}

/// Returns the tests of a script, each with its subject.
pub(crate) fn tests_of(name: &str) -> Vec<(String, Test)> {
    let text = std::fs::read_to_string(scripts_dir().join(format!("{name}.txt"))).unwrap();
    let subjects = (1..).map(|number| format!("{name}:{number}"));
    subjects.zip(parse(&text).iter().flat_map(Test::runs)).collect()
}

impl Run {
    /// Returns the hash of the trace, or the end of the log.
    pub(crate) fn in_child(&self) -> Result<String, String> {
        let value = format!("{},{},{}", self.subject, self.seed, self.canary);
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["a_replay", "--nocapture"]).env(VARIABLE, &value);
        let output = command.output().unwrap();

        let log = String::from_utf8_lossy(&output.stderr);
        let lines: Vec<&str> = log.lines().collect();
        if let Some(trace) = lines.last().and_then(|line| line.strip_prefix("passed with trace ")) {
            return Ok(trace.into());
        }

        let failure =
            lines.iter().position(|line| line.contains("panicked")).unwrap_or(lines.len());
        let end = lines[failure.saturating_sub(LINES_SHOWN)..].join("\n");
        Err(format!(
            "{end}\n{VARIABLE}={value} cargo test-server --test simulated a_replay -- --nocapture"
        ))
    }

    /// Returns the simulation that this process is meant to run, if any.
    pub(crate) fn requested() -> Option<Run> {
        let value = std::env::var(VARIABLE).ok()?;
        let [subject, seed, canary] = value.split(',').collect::<Vec<_>>()[..] else {
            panic!("{VARIABLE} must be SUBJECT,SEED,CANARY");
        };
        Some(Run { subject: subject.into(), seed: seed.parse().unwrap(), canary: canary.into() })
    }

    /// Runs the simulation, and ends the process.
    pub(crate) fn here(self) -> ! {
        // A server survives some panics, but none is acceptable.
        let report = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            eprint!("{}", world::describe_current());
            report(panic);
            exit(1);
        }));
        start_log();
        #[cfg(any(debug_assertions, feature = "canary"))]
        strandline_disk::canary::switch_on(&self.canary);

        std::thread::spawn(move || world::run(self.seed, move || self.play()));
        loop {
            let steps = world::STEPS.load(Ordering::Relaxed);
            std::thread::sleep(STEP_TIME_MAX);
            assert!(world::STEPS.load(Ordering::Relaxed) > steps, "a thread blocks or spins");
        }
    }

    fn play(&self) {
        match self.subject.split_once(':') {
            Some((name, _)) => {
                let test = tests_of(name).into_iter().find(|test| test.0 == self.subject);
                script::play(&test.expect("no such test").1);
            }
            None if self.subject == "zones" => zones::play(),
            None => random::play(),
        }

        eprintln!("passed with trace {:016x} after {:?}", world::trace(), world::now());
        exit(0);
    }
}

/// Ends the process from another thread. This one would first drop its thread-local variables, and
/// with them all simulated threads.
fn exit(code: i32) {
    let _ = std::thread::spawn(move || std::process::exit(code)).join();
}

fn start_log() {
    let level = std::env::var("STRANDLINE_LOGLEVEL").unwrap_or("info".into());
    let place: fn(&mut Writer<'_>) -> fmt::Result = |out| out.write_str(&world::describe_current());
    let log = tracing_subscriber::fmt().with_writer(std::io::stderr).with_target(false);
    log.with_max_level(level.parse::<tracing::Level>().unwrap()).with_timer(place).init();
}
