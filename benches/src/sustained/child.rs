//! Runs the sustained load of one embedded store in a child process.
//!
//! The kernel's counters and a memory limit then apply to that store alone. `compare` starts itself
//! with a special argument, and sends the job to its standard input. The child prints all its
//! results so far after each step, so they survive if it runs out of memory.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use rustix::process::{Signal, set_parent_process_death_signal};
use serde::{Deserialize, Serialize};

use super::cgroup::Cgroup;
use super::store::{self, Settings, StoreRun};
use crate::measure::process::Process;
use crate::peers::stores;
use crate::report::Entry;
use crate::workloads::{store_dir, sync_file_system};

/// The only argument of the child process.
const ROLE: &str = "run-sustained-load";

#[derive(Serialize, Deserialize)]
struct Job {
    store: String,
    dir: PathBuf,
    settings: Settings,
}

/// Measures `store` in a new directory inside `parent`. The store's failure is part of the result.
///
/// # Errors
///
/// Fails if the process cannot be started, or its memory cannot be limited.
pub(crate) fn run(store: &str, parent: &Path, settings: Settings) -> Result<StoreRun> {
    let cgroup = settings.memory_limit_bytes.map(Cgroup::with_memory_limit).transpose()?;
    let dir = store_dir(store, parent)?;
    sync_file_system(parent)?;

    let mut command = Command::new(std::env::current_exe()?);
    let mut child =
        Process(command.arg(ROLE).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?);
    // The child waits for its job, so it allocates nothing before it is in the group.
    if let Some(cgroup) = &cgroup {
        cgroup.add(child.0.id())?;
    }
    let job = Job { store: store.into(), dir: dir.path().into(), settings };
    serde_json::to_writer(child.0.stdin.take().expect("it was asked for"), &job)?;

    let mut run = StoreRun::new(store, settings);
    for line in BufReader::new(child.0.stdout.take().expect("it was asked for")).lines() {
        // A line is incomplete if the child was killed while it printed.
        run = serde_json::from_str(&line?).unwrap_or(run);
    }

    let status = child.0.wait()?;
    if !status.success() {
        run.fail(format!("the process ended with {status}; SIGKILL means out of memory"));
    }
    Ok(run)
}

/// Runs the child's side if the command line asks for it, and returns `None` otherwise.
pub fn run_if_requested() -> Option<Result<()>> {
    std::env::args_os().skip(1).eq([ROLE]).then(run_job)
}

fn run_job() -> Result<()> {
    set_parent_process_death_signal(Some(Signal::KILL))?;
    let job: Job = serde_json::from_reader(std::io::stdin())?;
    let found = stores::sustained().into_iter().find(|store| store.name == job.store);
    let opener = found.context("there is no such store")?.opener;

    let mut run = StoreRun::new(&job.store, job.settings);
    let measured = opener.map_err(anyhow::Error::msg).and_then(|opener| {
        store::measure(opener, &job.dir, &mut run, &|run| println!("{}", run.json()))
    });
    if let Err(error) = measured {
        run.fail(format!("{error:#}"));
    }
    println!("{}", run.json());
    Ok(())
}
