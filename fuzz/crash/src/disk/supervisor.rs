//! Runs one life after another, and decides how each ends.
//!
//! Most lives are killed while they write, and some while they recover or close the store. The
//! others must close it, which shows that no thread hangs. A life with a [`Job`] reads the whole
//! store, so jobs get at most a quarter of the time, and become rarer as the store grows.

use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use indicatif::{HumanBytes, HumanCount, ProgressBar};
use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::output::print_error;
use strandline_cli_common::{interrupt, progress_bar};
use strandline_disk::random::Random;
use strandline_disk::sync::lock;

use super::directory::{Directory, UNWITNESSED};
use super::life::{Job, Plan, Stop, Task};
use super::process::{self, Ledger, LifeState, Process, TICK};
use super::report::{Finding, Report};
use super::witness::Reporter;
use super::workload::Counts;
use crate::FailureKind;

/// A child hangs if a stage takes longer than `PATIENCE + size of the store / SLOWEST_RATE`. For a
/// store of 1 GiB, that is 120 s + 512 s.
const PATIENCE: Duration = Duration::from_secs(120);
const SLOWEST_RATE: u64 = 2 << 20;
/// The share of the data's size that remains after compression.
const STORED_SHARE: f64 = 0.7;
/// The interval between lines of progress, if there is no terminal for a progress bar.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ending {
    KillInRecovery,
    Kill,
    KillWhileClosing,
    Close,
}

pub(super) struct Supervisor<'a> {
    command: &'a dyn Fn() -> Command,
    directory: &'a Directory,
    /// The plan of the latest life.
    plan: Plan,
    ledger: Arc<Mutex<Ledger>>,
    reporter: Option<&'a Reporter>,
    /// Whether the directory has the mark [`UNWITNESSED`].
    is_unwitnessed: bool,
    random: Random,
    patience: Duration,
    /// The length of the run.
    time: Duration,
    /// The time that the latest complete recovery took.
    recovery_time: Duration,
    report: Report,
    progress: Progress,
}

impl<'a> Supervisor<'a> {
    /// `command` starts a child. The store must have the writes that `ledger` has acknowledged.
    pub(super) fn new(
        command: &'a dyn Fn() -> Command,
        directory: &'a Directory,
        plan: Plan,
        ledger: Arc<Mutex<Ledger>>,
        reporter: Option<&'a Reporter>,
        is_quiet: bool,
    ) -> Self {
        let seed = plan.workload.seed();
        Supervisor {
            command,
            directory,
            plan,
            ledger,
            reporter,
            is_unwitnessed: false,
            random: Random::new(seed),
            patience: PATIENCE,
            time: Duration::ZERO,
            recovery_time: Duration::from_millis(20),
            report: Report { seed, ..Report::default() },
            progress: Progress::new(is_quiet),
        }
    }

    /// Crashes the store for this long, and then checks all of it.
    pub(super) fn crash_and_verify(mut self, time: Duration) -> Result<Report> {
        let start = Instant::now();
        let end = start + time;
        self.time = time;
        self.progress.bar.set_length(time.as_secs());
        let mut jobs = [Job::Backup, Job::Checkpoint, Job::Snapshot].into_iter().cycle();
        let mut job_seconds_per_byte = 0.0;
        let mut next_job = start;

        // The first life makes sure that even the shortest run has writes and a crash.
        self.live(Task::Write(None), Ending::Kill, end)?;
        while self.report.finding.is_none() && Instant::now() < end {
            // A power cut proves nothing while the store is recovered, closed or only read.
            if self.reporter.is_some() {
                self.live(Task::Write(None), Ending::Kill, end)?;
                continue;
            }

            let now = Instant::now();
            let bytes = self.directory.store_bytes().max(1) as f64;
            if next_job <= now
                && job_seconds_per_byte * bytes < end.saturating_duration_since(now).as_secs_f64()
            {
                self.live(Task::Write(jobs.next()), Ending::Close, end)?;
                job_seconds_per_byte = now.elapsed().as_secs_f64() / bytes;
                next_job = now + 4 * now.elapsed();
                continue;
            }

            // The store should reach its size in the first half of the run.
            let share = (2.0 * (now - start).div_duration_f64(time)).min(1.0);
            let is_behind = bytes < share * self.plan.workload.bytes() as f64 * STORED_SHARE;
            let (task, ending) = match self.random.below(20) {
                0..5 => (Task::Write(None), Ending::KillInRecovery),
                5..7 => (Task::Write(None), Ending::Close),
                7..9 => (Task::Write(None), Ending::KillWhileClosing),
                9 => (Task::Write(Some(Job::Backup)), Ending::Kill),
                10..16 if is_behind => (Task::Fill, Ending::Kill),
                _ => (Task::Write(None), Ending::Kill),
            };
            self.live(task, ending, end)?;
        }
        self.verify()
    }

    /// Checks all of the store, unless something was found already.
    pub(super) fn verify(mut self) -> Result<Report> {
        if self.report.finding.is_none() {
            self.live(Task::Verify, Ending::Close, Instant::now())?;
        }

        let ledger = lock(&self.ledger).clone();
        Ok(Report {
            seconds: self.progress.bar.elapsed().as_secs_f64(),
            acknowledged: ledger.acknowledgements,
            activities: ledger.activities,
            store_bytes: self.directory.store_bytes(),
            ..self.report
        })
    }

    /// Runs one child. It stops writing at `end` at the latest.
    fn live(&mut self, task: Task, ending: Ending, end: Instant) -> Result<()> {
        let Ledger { acknowledged, checked, .. } = *lock(&self.ledger);
        let seed = self.random.next_u64();
        self.plan = Plan { seed, promised: acknowledged, checked, task, ..self.plan.clone() };
        self.report.store_bytes = self.directory.store_bytes();

        let mut process = Process::start((self.command)(), &self.plan, &self.ledger)?;
        let hang = self.accompany(&mut process, ending, end);
        let was_killed = !process.has_ended();
        let status = process.kill()?;

        // The signal of a terminal also reaches the child, which may have died of it.
        let life = lock(&self.ledger).life.clone();
        let hang = hang?;
        interrupt::check()?;
        let death = || process::explain(status, was_killed).filter(|_| !life.is_closed);
        if let Some(stop) = life.stop.or(hang).or_else(death) {
            lock(&self.ledger).note_failure();
            self.report.finding = Some(self.judge(stop, life.recovered)?);
            return Ok(());
        }

        lock(&self.ledger).interrupt_load();
        self.report.kills += u64::from(!life.is_closed);
        self.report.kills_in_recovery += u64::from(life.recovered.is_none());
        self.directory.remove_copies()
    }

    /// Returns when the child is to be killed or has ended, with a finding if it hangs.
    fn accompany(
        &mut self,
        process: &mut Process,
        ending: Ending,
        end: Instant,
    ) -> Result<Option<Stop>> {
        let hang = |what| Ok(Some(Stop::Finding(FailureKind::Hang, format!("the child {what}"))));
        if !self.wait_until(process, |life| life.is_opening)? {
            return hang("does not start");
        }
        if ending == Ending::KillInRecovery {
            let delay = self.recovery_time.mul_f64(self.fraction());
            return self.wait(process, delay, |_| false).map(|_| None);
        }

        let started = Instant::now();
        if !self.wait_until(process, |life| life.recovered.is_some())? {
            return hang("does not finish opening the store");
        }
        self.recovery_time = started.elapsed();

        if self.plan.task != Task::Verify {
            if !self.wait_until(process, |life| life.is_writing)? {
                return hang("gets no write acknowledged");
            }
            let time = self.writing_time().min(end.saturating_duration_since(Instant::now()));
            self.wait(process, time, |_| false)?;
        }

        if ending != Ending::Kill {
            process.ask_to_close();
        }
        if ending == Ending::KillWhileClosing {
            let delay = Duration::from_millis(self.random.below(100));
            self.wait(process, delay, |_| false)?;
        }
        if ending == Ending::Close && !self.wait_until(process, |_| false)? {
            return hang("does not finish its calls and close the store");
        }
        Ok(None)
    }

    fn fraction(&mut self) -> f64 {
        self.random.below(1000) as f64 / 1000.0
    }

    /// Returns 30 ms to 3 s, with as many short times as long ones on a logarithmic scale. With a
    /// witness it is 5 to 15 s, because a power cut between two lives would prove little. A life
    /// that fills the store gets up to a fortieth of the run.
    fn writing_time(&mut self) -> Duration {
        let fraction = self.fraction();
        Duration::from_secs_f64(match self.reporter {
            Some(_) => 5.0 + 10.0 * fraction,
            None if self.plan.task == Task::Fill => self.time.as_secs_f64() * fraction / 40.0,
            None => 0.03 * 100_f64.powf(fraction),
        })
    }

    fn wait_until(&mut self, process: &Process, is_done: fn(&LifeState) -> bool) -> Result<bool> {
        let allowance = Duration::from_secs(self.directory.store_bytes() / SLOWEST_RATE);
        self.wait(process, self.patience + allowance, is_done)
    }

    /// Waits until `is_done` or the child has ended. Returns false if `time` passes first.
    fn wait(
        &mut self,
        process: &Process,
        time: Duration,
        is_done: fn(&LifeState) -> bool,
    ) -> Result<bool> {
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

            let ledger = lock(&self.ledger);
            if is_done(&ledger.life) || process.has_ended() {
                return Ok(true);
            }
            let acknowledgements = ledger.acknowledgements;
            drop(ledger);
            self.progress.show(acknowledgements, &self.report);

            // A longer gap means that the run was suspended, which is no hang.
            std::thread::sleep(TICK);
            waited += started.elapsed().min(Duration::from_secs(1));
        }
        Ok(false)
    }

    /// Turns the reason why a child has stopped into a finding, if the store is to blame.
    fn judge(&self, stop: Stop, recovered: Option<Counts>) -> Result<Finding> {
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

        // If the store does not open, none of its writes can be read.
        let is_unreadable = recovered.is_none() && kind == FailureKind::UnexpectedError;
        let kept = recovered.or(is_unreadable.then(Counts::default));
        Ok(Finding::new(kind, message, &self.plan.promised, kept))
    }
}

/// Shows how far the run has come, on standard error.
struct Progress {
    bar: ProgressBar,
    prints_lines: bool,
    last_update: Instant,
    has_invited: bool,
}

impl Progress {
    fn new(is_quiet: bool) -> Progress {
        let bar = progress_bar(is_quiet).with_finish(indicatif::ProgressFinish::AndClear);
        let prints_lines = bar.is_hidden() && !is_quiet;
        Progress { bar, prints_lines, last_update: Instant::now(), has_invited: false }
    }

    fn show(&mut self, acknowledged: u64, report: &Report) {
        let interval = if self.prints_lines { PROGRESS_INTERVAL } else { 200 * TICK };
        if self.last_update.elapsed() < interval {
            return;
        }
        self.last_update = Instant::now();

        let seconds = self.bar.elapsed().as_secs();
        let writes = HumanCount(acknowledged);
        let size = HumanBytes(report.store_bytes);
        let message = format!("{writes} writes, {} kills, {size}", report.kills);
        if self.prints_lines {
            print_error(format_args!("{seconds} s: {message}"));
        }
        self.bar.set_position(seconds);
        self.bar.set_message(message);
    }

    /// Scripts wait for this line, so it is printed with `--json` too.
    fn invite_power_cut(&mut self, reporter: &Reporter) {
        if !self.has_invited && reporter.has_reported_writes() {
            self.has_invited = true;
            let line = "the witness is recording writes: cut the power at any time";
            self.bar.suspend(|| print_error(format_args!("{line}")));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::workload::Workload;
    use super::*;

    /// Runs the supervisor with a shell script as the child.
    fn outcome_with(script: &str, patience: Duration) -> Result<Report> {
        let directory = Directory::create(None, false).unwrap();
        let command = || {
            let mut command = Command::new("sh");
            command.args(["-c", script]);
            command
        };
        let plan = Plan::first(Workload::new(1, 0), directory.path());

        let supervisor = Supervisor::new(&command, &directory, plan, Arc::default(), None, true);
        let outcome = Supervisor { patience, ..supervisor }.crash_and_verify(Duration::ZERO);
        directory.remove().unwrap();
        outcome
    }

    #[test]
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
            let finding = outcome_with(script, patience).unwrap().finding;
            assert_eq!(finding.map(|finding| finding.kind), Some(kind), "{script}");
        }
    }

    #[test]
    fn a_child_that_something_else_kills_gives_no_verdict() {
        let error = outcome_with("kill -KILL $$", PATIENCE).unwrap_err();
        assert!(error.to_string().contains("something else has killed"), "{error}");
    }
}
