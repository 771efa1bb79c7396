//! Backups on demand.
//!
//! The node that gets the command runs a *job*, which polls one *task* for each group, on a node
//! that has the group. The first poll starts the task. When all groups have a backup, each task
//! archives its log once more. All archives then cover one common moment, at which a restore can
//! find the groups in agreement even if slots were moving.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use strandline_node::backup::{self, Error, Progress};
use strandline_node::platform::clock::{Instant, Randomness};
use strandline_node::platform::task::Runtime;
use strandline_node::platform::thread;
use strandline_node::{GroupId, Node, NodeId};

use super::{back_up, candidates, configured_url, groups, open_archiver, schedule};
use crate::backup::state::{Backups, JobState, SharedArchiver, Summary, Task, TaskState};
use crate::config::backup_url;
use crate::core::events::Event;
use crate::peers::{Json, call, requests};
use crate::sync::lock;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A task is cancelled and forgotten when its job has not polled it for this long.
const ABANDONED_AFTER: Duration = Duration::from_secs(60);
/// The most tasks that a node runs at once, which is twice the number of groups that it can host.
const TASKS_MAX: usize = 64;
/// The number of jobs whose results are kept.
const JOBS_MAX: usize = 8;
/// How often a job is attempted while groups are being created.
const ATTEMPTS_MAX: u64 = 5;
/// The pause before another attempt, because groups are often created one after another.
const NEW_GROUP_PAUSE: Duration = Duration::from_secs(1);
/// The time that a new group gets to open its replica and to elect its first leader.
const OPENING_MAX: Duration = Duration::from_secs(30);

requests! {
    /// Starts or polls a task. `may_finish` says that all groups have a backup.
    #[derive(Clone)]
    pub(super) struct PollBackup { job: u64, group: u64, url: String, may_finish: bool }
        -> Json<TaskState>;
}

/// Starts backing up all groups to `url`, and returns the id of the job.
pub(crate) fn start(backups: &Arc<Backups>, url: String) -> Result<u64, String> {
    backup_url::check(&url)?;
    let mut jobs = lock(&backups.jobs);
    if jobs.iter().any(|(_, job)| !job.is_finished) {
        return Err("Background save already in progress".into());
    }
    let id = Randomness::new().draw() >> 1;
    let is_running = &backups.core.stats.is_backing_up;
    let backups = backups.clone();
    let thread = thread::spawn("backup-job", move || {
        let error = run(&backups, id, &url).err();
        if let Some(error) = &error {
            tracing::warn!(url, error, "a requested backup has failed");
        }
        update(&backups, id, |job| {
            job.is_finished = true;
            job.error = error;
            backups.core.stats.is_backing_up.store(false, Ordering::Relaxed);
        });
    });
    thread.map_err(|error| format!("cannot start a thread: {error}"))?;
    if jobs.len() == JOBS_MAX {
        jobs.pop_front();
    }
    jobs.push_back((id, JobState::default()));
    is_running.store(true, Ordering::Relaxed);
    Ok(id)
}

/// Returns the state of one of the latest jobs.
pub(crate) fn state(backups: &Backups, id: u64) -> Option<JobState> {
    let jobs = lock(&backups.jobs);
    jobs.iter().find(|(known, _)| *known == id).map(|(_, job)| job.clone())
}

fn update(backups: &Backups, id: u64, change: impl FnOnce(&mut JobState)) {
    if let Some((_, job)) = lock(&backups.jobs).iter_mut().find(|(known, _)| *known == id) {
        change(job);
    }
}

fn run(backups: &Arc<Backups>, job: u64, url: &str) -> Result<(), String> {
    let back_up = |attempt, groups: &[GroupId]| {
        if attempt > 0 {
            thread::sleep(NEW_GROUP_PAUSE);
        }
        run_tasks(backups, job, job + attempt, groups, url)
    };
    back_up_all(|| groups(backups), back_up)
}

/// Backs up all groups, and starts again if one is created meanwhile. The archives record the
/// cluster's layout at their end, and cannot be restored if a group of that layout is missing. It
/// also starts again if it has failed while a group was removed.
fn back_up_all(
    groups: impl Fn() -> Vec<GroupId>,
    mut back_up: impl FnMut(u64, &[GroupId]) -> Result<(), String>,
) -> Result<(), String> {
    for attempt in 0..ATTEMPTS_MAX {
        let before = groups();
        let result = back_up(attempt, &before);
        let after = groups();
        if after == before || result.is_ok() && after.iter().all(|group| before.contains(group)) {
            return result;
        }
    }
    Err("groups kept being created or removed; try again when the cluster has settled".into())
}

/// Backs up `groups` for `job`. `attempt_id` tells these tasks from those of its earlier attempts.
fn run_tasks(
    backups: &Arc<Backups>,
    job: u64,
    attempt_id: u64,
    groups: &[GroupId],
    url: &str,
) -> Result<(), String> {
    let runtime = Runtime::new("backup");
    let runtime = runtime.map_err(|error| error.to_string())?;

    let placed = groups.iter().map(|&group| Ok((group, place(backups, group, url)?)));
    let placed = placed.collect::<Result<Vec<_>, String>>()?;
    if placed.is_empty() {
        return Err("this node knows no data yet; wait until the cluster has been formed".into());
    }

    let mut may_finish = false;
    while !backups.core.shutdown.is_asked() {
        let mut states = Vec::new();
        for (group, peer) in &placed {
            let request =
                PollBackup { job: attempt_id, group: group.0, url: url.into(), may_finish };
            let state = match backups.core.node().zip(*peer) {
                None => poll(backups, &request)?,
                Some((node, peer)) => {
                    let state = runtime.block_on(call(node, peer, &request));
                    state.map_err(|error| format!("node {peer}: {error}"))?.0
                }
            };
            states.push(state);
        }

        if let Some(error) = states.iter().find_map(|state| state.error.clone()) {
            return Err(error);
        }

        may_finish = states.iter().all(|state| state.backup.is_some());
        let is_finished = states.iter().all(|state| state.is_finished);
        update(backups, job, |job| job.groups = states);
        if is_finished {
            return Ok(());
        }
        thread::sleep(POLL_INTERVAL);
    }
    Err("the node is shutting down".into())
}

/// Chooses the node that backs up a group, or `None` for this one. The configured target has the
/// tables of the node that archives the group. For any other target, the node that was asked is
/// preferred.
fn place(backups: &Backups, group: GroupId, url: &str) -> Result<Option<NodeId>, String> {
    let Some(node) = backups.core.node() else { return Ok(None) };
    let candidates = candidates(node, group);
    let first = *candidates.first().ok_or(format!("all nodes of group {group} are down"))?;
    let is_scheduled = configured_url(backups).as_deref() == Some(url);
    let reporters = lock(&backups.reporters);
    let latest = reporters.get(&group).and_then(|reporters| reporters.latest_among(&candidates));
    let first = latest.unwrap_or(first);
    let is_own = first == node.id() || !is_scheduled && candidates.contains(&node.id());
    Ok((!is_own).then_some(first))
}

/// Returns the state of a task, after starting it if this is the first poll.
pub(super) fn poll(backups: &Arc<Backups>, poll: &PollBackup) -> Result<TaskState, String> {
    let mut tasks = lock(&backups.tasks);
    tasks.retain(|_, task| {
        let is_abandoned = lock(&task.polled).0.elapsed() > ABANDONED_AFTER;
        if is_abandoned {
            task.progress.cancel();
        }
        !is_abandoned
    });
    let key = (poll.job, poll.group);
    if !tasks.contains_key(&key) {
        if tasks.values().filter(|task| !lock(&task.state).is_finished).count() >= TASKS_MAX {
            return Err("too many backups are running; wait for them to end".into());
        }
        tasks.insert(key, Task::start(backups.clone(), poll.clone())?);
    }
    let task = &tasks[&key];
    *lock(&task.polled) = (Instant::now(), poll.may_finish);
    let (done_bytes, total_bytes) = task.progress.get();
    Ok(TaskState { done_bytes, total_bytes, ..lock(&task.state).clone() })
}

/// Waits while this node's replica of a new group is opening. If it stays unavailable, the backup
/// reports why.
fn await_opening(backups: &Backups, group: GroupId) {
    let core = &backups.core;
    let is_opening = || {
        let Some(map) = core.node().and_then(Node::map) else { return false };
        // The node of the job may have a newer map.
        let exists = map.groups.contains_key(&group) || group.0 > map.last_group;
        let has_leader = core.routing().leader(group).is_some();
        exists
            && core.store(group).is_none_or(|store| !has_leader && store.engine().applied().0 == 0)
    };

    let began = Instant::now();
    while is_opening() && began.elapsed() < OPENING_MAX && !core.shutdown.is_asked() {
        thread::sleep(POLL_INTERVAL);
    }
}

impl Task {
    fn start(backups: Arc<Backups>, poll: PollBackup) -> Result<Arc<Task>, String> {
        let polled = Mutex::new((Instant::now(), false));
        let task =
            Arc::new(Task { progress: Progress::default(), state: Mutex::default(), polled });
        let running = task.clone();
        let thread = thread::spawn("backup", move || {
            let group = GroupId(poll.group);
            let url = &poll.url;
            await_opening(&backups, group);
            let scheduled = schedule::archiver_of(&backups, group, url);
            let error = running.run(&backups, &scheduled.clone().unwrap_or_default(), group, url);
            let error = error.err();
            // The schedule may not run into the same problem. It ends the alert when it succeeds.
            if let Some(error @ (Error::Target { .. } | Error::Vanished { .. })) = error.as_ref()
                && scheduled.is_some()
            {
                let reason = error.to_string();
                backups.core.events.emit(Event::BackupFailed { group: group.0, reason });
            }

            let error = error.map(|error| error.to_string());
            if error.is_some() {
                // Scripts that use `BGSAVE` look for the failure in `INFO`.
                super::publish_error(&backups, group, url, error.clone());
            }
            let mut state = lock(&running.state);
            state.is_finished = true;
            state.error = error;
        });
        thread.map(|_| task).map_err(|error| format!("cannot start a thread: {error}"))
    }

    fn run(
        &self,
        backups: &Arc<Backups>,
        shared: &SharedArchiver,
        group: GroupId,
        url: &str,
    ) -> backup::Result<()> {
        let mut slot = lock(&shared.archiver);
        let archiver = open_archiver(backups, &mut slot, group, url)?;
        let created = back_up(backups, shared, archiver, url, &self.progress)?;
        lock(&self.state).backup = Some(Summary {
            group: group.0,
            url: archiver.archive().store_url().into(),
            name: created.backup.name(),
            index: created.backup.index().0,
            digest: format!("{:016x}", created.backup.digest()),
            table_bytes: created.backup.table_bytes(),
            uploaded_bytes: created.uploaded_bytes,
        });

        // The schedule keeps archiving the log while the other groups are backed up.
        drop(slot);
        loop {
            let (polled, may_finish) = *lock(&self.polled);
            if may_finish {
                let mut slot = lock(&shared.archiver);
                let archiver = open_archiver(backups, &mut slot, group, url)?;
                archiver.archive_log()?;
                let all = groups(backups).into_iter().map(|group| (group, 0));
                return super::check_complete(archiver.archive(), all);
            } else if polled.elapsed() > ABANDONED_AFTER || backups.core.shutdown.is_asked() {
                return Err(Error::Cancelled);
            }
            thread::sleep(POLL_INTERVAL);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn a_job_starts_again_if_the_groups_have_changed_under_it() {
        // The cluster has two groups, and `later` once the first attempt has begun.
        for (later, is_first_ok, expected) in [
            (2, true, (true, vec![2])),
            (2, false, (false, vec![2])),
            (3, true, (true, vec![2, 3])),
            (1, true, (true, vec![2])),
            (1, false, (true, vec![2, 1])),
        ] {
            let (count, mut attempts) = (Cell::new(2), Vec::new());
            let groups = || (1..=count.get()).map(GroupId).collect();
            let result = back_up_all(groups, |attempt, groups| {
                attempts.push(groups.len());
                count.set(later);
                (is_first_ok || attempt > 0).then_some(()).ok_or("it has failed".into())
            });

            assert_eq!((result.is_ok(), attempts), expected, "{later} groups, {is_first_ok}");
        }
    }
}
