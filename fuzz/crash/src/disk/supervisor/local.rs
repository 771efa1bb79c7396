//! Runs one life of a local store after another, and decides how each ends.
//!
//! Most lives are killed while they write, and some while they recover or close the store. The
//! others must close it, which shows that no thread hangs. A life with a [`Job`] reads the whole
//! store, so jobs get at most a quarter of the time, and become rarer as the store grows.

use std::time::{Duration, Instant};

use strandline_cli_common::error::Result;
use strandline_disk::random::Random;

use super::{Monitor, fraction, hang};
use crate::disk::life::{Job, Order, Stop, Task};
use crate::disk::process::{LifeState, Process};

/// The share of the data's size that remains after compression.
const STORED_SHARE: f64 = 0.7;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ending {
    KillInRecovery,
    Kill,
    KillWhileClosing,
    Close,
}

pub(super) struct Local<'a, 'b> {
    monitor: &'a mut Monitor<'b>,
    random: Random,
    /// The length of the run.
    time: Duration,
    /// The time that the latest complete recovery took.
    recovery_time: Duration,
}

impl<'a, 'b> Local<'a, 'b> {
    pub(super) fn new(monitor: &'a mut Monitor<'b>) -> Self {
        let random = Random::new(monitor.plan().workload.seed());
        Local { monitor, random, time: Duration::ZERO, recovery_time: Duration::from_millis(20) }
    }

    /// Crashes the store for this long, or until something is found.
    pub(super) fn crash(mut self, time: Duration) -> Result<()> {
        let start = Instant::now();
        let end = start + time;
        self.time = time;
        let mut jobs = [Job::Backup, Job::Checkpoint, Job::Snapshot].into_iter().cycle();
        let mut job_seconds_per_byte = 0.0;
        let mut next_job = start;

        // The first life makes sure that even the shortest run has writes and a crash.
        self.live(Task::Write(None), Ending::Kill, end)?;
        while !self.monitor.has_finding() && Instant::now() < end {
            // A power cut proves nothing while the store is recovered, closed or only read.
            if self.monitor.plan().has_witness {
                self.live(Task::Write(None), Ending::Kill, end)?;
                continue;
            }

            let now = Instant::now();
            let bytes = self.monitor.store_bytes().max(1) as f64;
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
            let is_behind =
                bytes < share * self.monitor.plan().workload.bytes() as f64 * STORED_SHARE;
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
        Ok(())
    }

    /// Checks all of the store.
    pub(super) fn verify(mut self) -> Result<()> {
        self.live(Task::Verify, Ending::Close, Instant::now())
    }

    /// Runs one child. It stops writing at `end` at the latest.
    fn live(&mut self, task: Task, ending: Ending, end: Instant) -> Result<()> {
        let mut process = self.monitor.start(task, 0, self.random.next_u64())?;
        let hang = self.accompany(&mut process, ending, end);
        self.monitor.end(vec![process], hang)?;
        self.monitor.remove_copies()
    }

    /// Returns when the child is to be killed or has ended, with a finding if it hangs.
    fn accompany(
        &mut self,
        process: &mut Process,
        ending: Ending,
        end: Instant,
    ) -> Result<Option<Stop>> {
        let hang = |what| Ok(Some(hang(format!("the child {what}"))));
        if !self.wait_until(process, |life| life.is_opening)? {
            return hang("does not start");
        }
        if ending == Ending::KillInRecovery {
            let delay = self.recovery_time.mul_f64(fraction(&mut self.random));
            return self.wait(process, delay, |_| false).map(|_| None);
        }

        let started = Instant::now();
        if !self.wait_until(process, |life| life.recovered.is_some())? {
            return hang("does not finish opening the store");
        }
        self.recovery_time = started.elapsed();

        let task = process.plan().task;
        if task != Task::Verify {
            if !self.wait_until(process, |life| life.acknowledgements > 0)? {
                return hang("gets no write acknowledged");
            }
            let time = self.writing_time(task).min(end.saturating_duration_since(Instant::now()));
            self.wait(process, time, |_| false)?;
        }

        if ending != Ending::Kill {
            process.order(&Order::Close);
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

    /// A life that fills the store gets up to a fortieth of the run.
    fn writing_time(&mut self, task: Task) -> Duration {
        match task {
            Task::Fill => self.time.mul_f64(fraction(&mut self.random) / 40.0),
            _ => self.monitor.writing_time(&mut self.random),
        }
    }

    fn wait_until(&mut self, process: &Process, is_done: fn(&LifeState) -> bool) -> Result<bool> {
        self.wait(process, self.monitor.patience(), is_done)
    }

    /// Waits until `is_done` or the child has ended. Returns false if `time` passes first.
    fn wait(
        &mut self,
        process: &Process,
        time: Duration,
        is_done: fn(&LifeState) -> bool,
    ) -> Result<bool> {
        self.monitor.wait(time, || is_done(&process.life()) || process.has_ended())
    }
}
