//! Starts a child, follows its events, and pauses or kills it.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::process::{end_children_with_this_process, is_kill, set_paused};
use strandline_disk::sync::lock;

use super::life::{Activity, Event, Order, Plan, Role, Stop};
use super::witness::GAP_MS_MAX;
use super::workload::{Counts, WRITERS};
use crate::FailureKind;

/// The interval at which the parent looks at a child.
pub(super) const TICK: Duration = Duration::from_millis(1);
/// How long acknowledgements collect before they are read, and again before they are reported. It
/// saves a wake-up for each write, and must be well below the age of the writes in a small cache.
pub(super) const BATCH_TIME: Duration = Duration::from_micros(200);
/// How long a killed process may take to end its last I/O.
const EXIT_WAIT: Duration = Duration::from_secs(120);

/// What the children of a run have reported.
#[derive(Clone, Debug, Default)]
pub(super) struct Ledger {
    /// The writes that must survive a kill.
    pub acknowledged: Counts,
    /// The writes that must survive a power cut.
    pub synced: Counts,
    /// The writes that were read back after a crash.
    pub checked: Counts,
    pub acknowledgements: u64,
    pub activities: BTreeMap<Activity, u64>,
    /// When the last synced write was acknowledged, unless the load was interrupted after that.
    last_synced: Option<Instant>,
    /// When a child first failed. After a power cut of the disk alone, that is the time of the cut.
    first_failure: Option<Instant>,
}

/// The reports of one child.
#[derive(Clone, Debug, Default)]
pub(super) struct LifeState {
    pub is_opening: bool,
    pub recovered: Option<Counts>,
    pub acknowledgements: u64,
    /// The number of [`Order::Read`] that the child has answered.
    pub reads: u64,
    pub role: Role,
    pub digest: Option<u64>,
    pub is_closed: bool,
    pub stop: Option<Stop>,
}

impl Ledger {
    /// Returns a ledger for a store that must have these writes.
    pub(super) fn with(acknowledged: Counts) -> Ledger {
        Ledger { acknowledged, ..Ledger::default() }
    }

    /// Returns the time from the last synced write until now, or until the first failure. It is
    /// `None` while the load is interrupted.
    pub(super) fn idle_time(&self) -> Option<Duration> {
        let end = self.first_failure.unwrap_or_else(Instant::now);
        Some(end.saturating_duration_since(self.last_synced?))
    }

    /// Notes that the supervisor has interrupted the load, until the next synced write. Writes
    /// that were blocked already still count as load, because the disk may have lost its power.
    pub(super) fn interrupt_load(&mut self) {
        if !self.is_failing() {
            self.last_synced = None;
        }
    }

    /// Returns whether a child has failed, or the writes are blocked.
    pub(super) fn is_failing(&self) -> bool {
        let gap = Duration::from_millis(GAP_MS_MAX);
        self.first_failure.is_some() || self.idle_time().is_some_and(|time| time > gap)
    }

    pub(super) fn note_failure(&mut self) {
        self.first_failure.get_or_insert_with(Instant::now);
    }

    pub(super) fn count(&mut self, activity: Activity, times: u64) {
        *self.activities.entry(activity).or_default() += times;
    }

    fn record(&mut self, plan: &Plan, life: &mut LifeState, line: &str) {
        match Event::decode(line) {
            Some(Event::Opening) => life.is_opening = true,
            Some(Event::Recovered(counts)) => {
                life.recovered = Some(*counts);
                // The disk works, so no power cut has blocked the earlier writes.
                if self.first_failure.is_none() {
                    self.last_synced = None;
                }
            }
            Some(Event::Checked) => {
                // A program may rely on what it has read, even if that write never returned. But a
                // count can include writes without an effect, which only its own writer skips.
                for writer in (0..WRITERS).filter(|writer| plan.owns(*writer)) {
                    self.checked[writer] = life.recovered.unwrap_or(self.checked)[writer];
                    self.acknowledged[writer] = self.checked[writer];
                }
            }
            Some(Event::Acknowledged { writer: writer @ 0..WRITERS, count, is_synced }) => {
                life.acknowledgements += 1;
                self.acknowledgements += 1;
                self.acknowledged[writer] = count;
                if is_synced {
                    self.synced[writer] = count;
                    self.last_synced = Some(Instant::now());
                }
            }
            Some(Event::Done(activity, times)) => {
                life.reads += u64::from(activity == Activity::CurrentRead);
                self.count(activity, times);
            }
            Some(Event::Role(role)) => {
                let has_begun = role.is_receiving_snapshot && !life.role.is_receiving_snapshot;
                self.count(Activity::SnapshotTransfer, has_begun.into());
                life.role = role;
            }
            Some(Event::Digest(digest)) => life.digest = Some(digest),
            Some(Event::Closed) => life.is_closed = true,
            Some(Event::Stopped(stop)) => {
                self.note_failure();
                life.stop.get_or_insert(stop);
            }
            Some(Event::Acknowledged { .. }) | None => {
                let reason = format!("the child process has printed {line:?}; please report this");
                life.stop.get_or_insert(Stop::Obstacle(reason));
            }
        }
    }
}

/// A running child. Dropping it kills the child.
pub(super) struct Process {
    child: Child,
    plan: Plan,
    life: Arc<Mutex<LifeState>>,
    reader: JoinHandle<()>,
    is_paused: bool,
    /// The number of [`Order::Read`] that were sent.
    reads: u64,
}

impl Process {
    pub(super) fn start(
        mut command: Command,
        plan: Plan,
        ledger: &Arc<Mutex<Ledger>>,
    ) -> Result<Process> {
        end_children_with_this_process();
        let spawned = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let program = command.get_program().into();
        let mut child = spawned.map_err(|source| Error::Spawn { program, source })?;

        let output = child.stdout.take().expect("the output is piped");
        let line = serde_json::to_string(&plan).expect("the directory's name is UTF-8");
        let life = Arc::<Mutex<LifeState>>::default();
        let reader = std::thread::spawn({
            let ledger = Arc::clone(ledger);
            let life = Arc::clone(&life);
            let plan = plan.clone();
            move || follow(output, |line| lock(&ledger).record(&plan, &mut lock(&life), line))
        });

        let mut process = Process { child, plan, life, reader, is_paused: false, reads: 0 };
        process.send(line);
        Ok(process)
    }

    pub(super) fn plan(&self) -> &Plan {
        &self.plan
    }

    /// The ledger must not be locked while this guard exists.
    pub(super) fn life(&self) -> MutexGuard<'_, LifeState> {
        lock(&self.life)
    }

    pub(super) fn role(&self) -> Role {
        self.life().role
    }

    fn send(&mut self, line: String) {
        // This fails only if the child has ended, which its output shows too.
        let input = self.child.stdin.as_mut().expect("the input is piped");
        let _ = input.write_all((line + "\n").as_bytes());
    }

    pub(super) fn order(&mut self, order: &Order) {
        self.reads += u64::from(matches!(order, Order::Read(_)));
        self.send(serde_json::to_string(order).expect("an order is plain data"));
    }

    /// Returns whether the child is running, and has answered every [`Order::Read`]. Waiting for
    /// that keeps its input from filling up, which would block the parent.
    pub(super) fn takes_read(&self) -> bool {
        !self.is_paused && self.life().reads == self.reads
    }

    pub(super) fn set_paused(&mut self, is_paused: bool) {
        set_paused(&self.child, is_paused);
        self.is_paused = is_paused;
    }

    /// Returns whether the child has ended, and all its events are in the ledger.
    pub(super) fn has_ended(&self) -> bool {
        self.reader.is_finished()
    }

    /// Kills the child without waiting for its end. Returns whether it was still running.
    pub(super) fn send_kill(&mut self) -> bool {
        let was_running = !self.has_ended();
        let _ = self.child.kill();
        was_running
    }

    /// Waits until a killed child has ended, and all its events are in the ledger.
    pub(super) fn wait(&mut self) -> Result<ExitStatus> {
        let failed = |source| Error::System { what: "the status of the child process", source };
        let started = Instant::now();
        while started.elapsed() < EXIT_WAIT {
            match self.child.try_wait().map_err(failed)? {
                Some(status) if self.has_ended() => return Ok(status),
                _ => std::thread::sleep(TICK),
            }
        }
        let reason = "the killed child process does not end, so the disk hangs; check `dmesg`";
        Err(Error::Refused { reason: reason.into() })
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
    }
}

fn follow(output: ChildStdout, record: impl Fn(&str)) {
    let mut output = BufReader::with_capacity(64 << 10, output);
    let mut line = String::new();
    while output.read_line(&mut line).is_ok() && line.ends_with('\n') {
        record(line.trim_end());
        line.clear();

        // Let lines collect, instead of being woken for each write.
        if output.buffer().is_empty() {
            std::thread::sleep(BATCH_TIME);
        }
    }
}

/// Explains the end of a child that has neither closed the store nor said why it stops.
pub(super) fn explain(status: ExitStatus, was_killed: bool) -> Option<Stop> {
    if !is_kill(status) {
        let reason = format!("the child process died ({status})");
        return Some(Stop::Finding(FailureKind::Panic, reason));
    }

    let reason = "something else has killed the child process; check `dmesg` for a lack of memory";
    (!was_killed).then(|| Stop::Obstacle(reason.into()))
}

#[cfg(test)]
mod tests {
    use super::super::workload::Workload;
    use super::*;

    #[test]
    fn blocked_writes_count_as_load_until_the_disk_works_again() {
        let synced_at = |time| Ledger { last_synced: Some(time), ..Ledger::default() };
        let mut running = synced_at(Instant::now() + Duration::from_secs(3600));
        running.interrupt_load();
        assert!(running.idle_time().is_none() && !running.is_failing());

        let mut blocked = synced_at(Instant::now() - Duration::from_secs(2));
        blocked.interrupt_load();
        assert!(blocked.idle_time().is_some() && blocked.is_failing());

        let plan = Plan::first(Workload::new(1, 0), "/".as_ref());
        let line = serde_json::json!({ "Recovered": Counts::default() }).to_string();
        blocked.record(&plan, &mut LifeState::default(), &line);
        assert_eq!(blocked.idle_time(), None);
    }
}
