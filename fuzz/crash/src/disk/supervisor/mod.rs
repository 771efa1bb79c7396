//! The parent's side of a run: it starts children, injects faults, and judges how they end.
//!
//! `local` decides the faults of a local store, and `cluster` those of a replicated one. Both work
//! through a [`Monitor`], which keeps the report, and does what is due while they wait.

mod cluster;
mod local;
mod progress;

use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::interrupt;
use strandline_disk::random::Random;
use strandline_disk::sync::lock;

use self::cluster::Cluster;
pub(super) use self::cluster::free_ports;
use self::local::Local;
use self::progress::Progress;
use super::directory::{Directory, UNWITNESSED};
use super::life::{Plan, Stop, Task};
use super::process::{self, Ledger, Process, TICK};
use super::report::{Finding, Report};
use super::witness::Reporter;
use super::workload::Counts;
use crate::FailureKind;

/// A child hangs if a stage takes longer than `PATIENCE + size of the store / SLOWEST_RATE`. For a
/// store of 1 GiB, that is 120 s + 512 s.
const PATIENCE: Duration = Duration::from_secs(120);
const SLOWEST_RATE: u64 = 2 << 20;

pub(super) struct Monitor<'a> {
    command: &'a dyn Fn() -> Command,
    directory: &'a Directory,
    /// The plan from which those of the lives are derived.
    plan: Plan,
    ledger: Arc<Mutex<Ledger>>,
    reporter: Option<&'a Reporter>,
    /// Whether the directory has the mark [`UNWITNESSED`].
    is_unwitnessed: bool,
    patience: Duration,
    report: Report,
    progress: Progress,
}

impl<'a> Monitor<'a> {
    /// `command` starts a child. The store must have the writes that `ledger` has acknowledged.
    pub(super) fn new(
        command: &'a dyn Fn() -> Command,
        directory: &'a Directory,
        plan: Plan,
        ledger: Arc<Mutex<Ledger>>,
        reporter: Option<&'a Reporter>,
        is_quiet: bool,
    ) -> Self {
        let report = Report::new(plan.workload.seed(), plan.nodes());
        Monitor {
            command,
            directory,
            plan,
            ledger,
            reporter,
            is_unwitnessed: false,
            patience: PATIENCE,
            report,
            progress: Progress::new(is_quiet),
        }
    }

    /// Crashes the store for this long, and then checks all of it.
    pub(super) fn crash_and_verify(mut self, time: Duration) -> Result<Report> {
        self.progress.set_length(time);
        match self.plan.replicas {
            Some(_) => Cluster::new(&mut self).crash(time)?,
            None => Local::new(&mut self).crash(time)?,
        }
        self.verify()
    }

    /// Checks all of the store, unless something was found already.
    pub(super) fn verify(mut self) -> Result<Report> {
        match self.plan.replicas {
            _ if self.has_finding() => {}
            Some(_) => Cluster::new(&mut self).verify()?,
            None => Local::new(&mut self).verify()?,
        }

        let ledger = lock(&self.ledger).clone();
        Ok(Report {
            seconds: self.progress.elapsed().as_secs_f64(),
            acknowledged: ledger.acknowledgements,
            activities: ledger.activities,
            store_bytes: self.store_bytes(),
            ..self.report
        })
    }

    fn plan(&self) -> &Plan {
        &self.plan
    }

    fn ledger(&self) -> &Arc<Mutex<Ledger>> {
        &self.ledger
    }

    fn has_finding(&self) -> bool {
        self.report.finding.is_some()
    }

    fn store_bytes(&self) -> u64 {
        self.directory.store_bytes()
    }

    /// Removes the copies that a killed child has left, unless they may show a finding.
    fn remove_copies(&self) -> Result<()> {
        if self.has_finding() { Ok(()) } else { self.directory.remove_copies() }
    }

    /// Returns how long a stage may take before it counts as a hang.
    fn patience(&self) -> Duration {
        self.patience + Duration::from_secs(self.store_bytes() / SLOWEST_RATE)
    }

    /// Returns the time between two faults: 30 ms to 3 s, with as many short times as long ones on
    /// a logarithmic scale. With a witness it is 5 to 15 s, because a power cut during a fault
    /// proves little.
    fn writing_time(&self, random: &mut Random) -> Duration {
        let fraction = fraction(random);
        Duration::from_secs_f64(match self.reporter {
            Some(_) => 5.0 + 10.0 * fraction,
            None => 0.03 * 100_f64.powf(fraction),
        })
    }

    /// Starts a child, whose store must have every write that has been acknowledged so far.
    fn start(&mut self, task: Task, node: usize, seed: u64) -> Result<Process> {
        let Ledger { acknowledged, checked, .. } = *lock(&self.ledger);
        let plan = Plan { seed, promised: acknowledged, checked, task, node, ..self.plan.clone() };
        self.report.store_bytes = self.store_bytes();
        Process::start((self.command)(), plan, &self.ledger)
    }

    /// Waits until `is_done`. Returns false if `time` passes first.
    fn wait(&mut self, time: Duration, mut is_done: impl FnMut() -> bool) -> Result<bool> {
        let mut waited = Duration::ZERO;
        while waited < time {
            let started = Instant::now();
            interrupt::check()?;
            if let Some(reporter) = self.reporter {
                reporter.check()?;
                self.progress.invite_power_cut(reporter);
                if reporter.is_late() != self.is_unwitnessed {
                    self.is_unwitnessed = !self.is_unwitnessed;
                    self.directory.set_mark(UNWITNESSED, self.is_unwitnessed)?;
                }
            }

            if is_done() {
                return Ok(true);
            }
            let acknowledgements = lock(&self.ledger).acknowledgements;
            self.progress.show(acknowledgements, &self.report);

            // A longer gap means that the run was suspended, which is no hang.
            std::thread::sleep(TICK);
            waited += started.elapsed().min(Duration::from_secs(1));
        }
        Ok(false)
    }

    /// Kills these children at once, and records a finding if one has failed. `outcome` is what the
    /// caller has seen: an error, a finding of its own such as a hang, or nothing.
    fn end(&mut self, mut processes: Vec<Process>, outcome: Result<Option<Stop>>) -> Result<()> {
        let were_running: Vec<_> = processes.iter_mut().map(Process::send_kill).collect();
        let statuses: Vec<_> = processes.iter_mut().map(Process::wait).collect::<Result<_>>()?;

        // The signal of a terminal also reaches the children, which may have died of it.
        let seen = outcome?;
        interrupt::check()?;
        if self.has_finding() {
            return Ok(());
        }

        for ((process, status), was_running) in processes.iter().zip(statuses).zip(were_running) {
            let life = process.life().clone();
            let death = || process::explain(status, was_running).filter(|_| !life.is_closed);
            if let Some(stop) = life.stop.or_else(death) {
                return self.blame(process.plan(), stop, life.recovered);
            }
        }
        if let Some(stop) = seen {
            return self.judge(stop, &Counts::default(), None);
        }

        lock(&self.ledger).interrupt_load();
        for process in processes.iter().filter(|process| process.plan().task != Task::Verify) {
            let life = process.life();
            self.report.kills += u64::from(!life.is_closed);
            self.report.kills_in_recovery += u64::from(life.recovered.is_none());
        }
        Ok(())
    }

    /// Judges the failure of one child, which has found the writes `recovered` in its store.
    fn blame(&mut self, plan: &Plan, stop: Stop, recovered: Option<Counts>) -> Result<()> {
        if plan.replicas.is_some() {
            let stop = stop.during(&format!("node {}", plan.node + 1));
            return self.judge(stop, &plan.promised, recovered);
        }

        // If the only copy does not open, none of its writes can be read.
        let is_unreadable = matches!(stop, Stop::Finding(FailureKind::UnexpectedError, _));
        self.judge(stop, &plan.promised, recovered.or(is_unreadable.then(Counts::default)))
    }

    /// Turns the reason why the run has stopped into a finding, if the store is to blame.
    fn judge(&mut self, stop: Stop, promised: &Counts, kept: Option<Counts>) -> Result<()> {
        lock(&self.ledger).note_failure();
        let (kind, message) = match stop {
            Stop::Finding(kind, message) => (kind, message),
            Stop::Obstacle(reason) => return Err(Error::Refused { reason }),
        };

        // A disk that fails explains an error, but neither a missing write nor a wrong one.
        let is_wrong = matches!(kind, FailureKind::LostWrite | FailureKind::WrongAnswer);
        if !is_wrong && let Err(error) = self.directory.probe() {
            let dir = self.directory.path().display();
            let reason = format!(
                "the disk of {dir} has failed or is full: {error}; check `dmesg` and `df`; the \
                 store has reported this {kind}: {message}"
            );
            return Err(Error::Refused { reason });
        }

        self.report.finding = Some(Finding::new(kind, message, promised, kept));
        Ok(())
    }
}

fn fraction(random: &mut Random) -> f64 {
    random.below(1000) as f64 / 1000.0
}

fn hang(message: String) -> Stop {
    Stop::Finding(FailureKind::Hang, message)
}

#[cfg(test)]
mod tests {
    use super::super::life::Replicas;
    use super::super::workload::Workload;
    use super::*;

    /// Runs the supervisor with a shell script as the child.
    fn outcome_with(script: &str, nodes: usize, patience: Duration) -> Result<Report> {
        let directory = Directory::create(None, false).unwrap();
        let command = || {
            let mut command = Command::new("sh");
            command.args(["-c", script]);
            command
        };
        let replicas = Replicas { cluster_name: String::new(), ports: vec![0; nodes] };
        let plan = Plan::first(Workload::new(1, 0), directory.path());
        let plan = Plan { replicas: (nodes > 1).then_some(replicas), ..plan };

        let monitor = Monitor::new(&command, &directory, plan, Arc::default(), None, true);
        let monitor = Monitor { patience, ..monitor };
        let outcome = if script.starts_with(r#"echo '{"Digest""#) {
            monitor.verify()
        } else {
            monitor.crash_and_verify(Duration::ZERO)
        };
        directory.remove().unwrap();
        outcome
    }

    #[test]
    #[cfg_attr(windows, ignore = "it needs a Unix shell")]
    fn a_child_that_hangs_or_dies_is_a_finding() {
        let counts = serde_json::to_string(&Counts::default()).unwrap();
        let idle = format!(r#"echo '"Opening"'; echo '{{"Recovered":{counts}}}'; exec sleep 600"#);
        let short = Duration::from_millis(100);
        let cases = [
            ("exec sleep 600", short, FailureKind::Hang),
            (&idle, short, FailureKind::Hang),
            ("exit 0", PATIENCE, FailureKind::Panic),
            ("kill -TERM $$", PATIENCE, FailureKind::Panic),
        ];

        for (script, patience, kind) in cases {
            for nodes in [1, 3] {
                let finding = outcome_with(script, nodes, patience).unwrap().finding;
                assert_eq!(finding.map(|finding| finding.kind), Some(kind), "{nodes}: {script}");
            }
        }
    }

    /// Regression: a follower that was only slower than the load counted as hung.
    #[test]
    #[cfg_attr(windows, ignore = "it needs a Unix shell")]
    fn a_node_that_needs_many_snapshots_must_catch_up_under_a_throttled_load() {
        let script = r#"
            role() {
                echo '{"Role":{"is_leader":false,"is_receiving_snapshot":'$1',"has_all_voters":true}}'
            }
            read plan
            case $plan in *Verify*) echo '{"Digest":1}'; exec sleep 600 ;; esac
            until [ "$order" = '{"Throttle":true}' ]; do
                role true; role false
                read order
                echo '{"Done":["CurrentRead",1]}'
            done
            echo '0 1 1'
            exec sleep 600"#;

        let report = outcome_with(script, 3, PATIENCE).unwrap();
        assert!(report.finding.is_none() && report.warnings[0].contains("throttled"));
    }

    #[test]
    #[cfg_attr(windows, ignore = "it needs a Unix shell")]
    fn a_child_that_something_else_kills_gives_no_verdict() {
        let error = outcome_with("kill -KILL $$", 1, PATIENCE).unwrap_err();
        assert!(error.to_string().contains("something else has killed"), "{error}");
    }

    #[test]
    #[cfg_attr(windows, ignore = "it needs a Unix shell")]
    fn replicas_that_differ_are_a_finding() {
        for (digest, kind) in [("1", None), ("$$", Some(FailureKind::WrongAnswer))] {
            let script = format!(r#"echo '{{"Digest":'{digest}'}}'; exec sleep 600"#);
            let finding = outcome_with(&script, 3, PATIENCE).unwrap().finding;
            assert_eq!(finding.map(|finding| finding.kind), kind, "{script}");
        }
    }
}
