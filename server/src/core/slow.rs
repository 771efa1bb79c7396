//! Runs the work that is too long for a connection's thread, and needs no executor.
//!
//! Such work has threads of its own, so that it cannot occupy those that read from the disk. It is
//! stopped after [`TIME_MAX`], or when its connection is killed.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use strandline_node::platform::{task, thread};
use strandline_redis::memory::{Meter, RequestMemory};
use strandline_redis::state::kill_switch::{Cause, KillSwitch, TIME_MAX};
use tokio::sync::Semaphore;

/// The most jobs of one connection thread that run at once. Each can hold a large reply.
const JOBS_MAX: usize = 4;

/// The interval at which a job that waits for memory asks again.
const MEMORY_PAUSE: Duration = Duration::from_millis(10);

thread_local! {
    static TURNS: Arc<Semaphore> = Arc::new(Semaphore::new(JOBS_MAX));
}

/// Stops a job when nobody waits for it any more.
struct StopOnDrop(KillSwitch);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.stop_current(Cause::Abandoned);
    }
}

/// Runs `job` on another thread, and returns its result. The job must watch the switch.
pub(crate) async fn run<T: Send + 'static>(
    job: impl FnOnce(&KillSwitch) -> T + Send + 'static,
) -> T {
    let turn = TURNS.with(Arc::clone).acquire_owned().await.expect("it is never closed");
    let switch = KillSwitch::default();
    let watched = switch.clone();
    let task = task::spawn_blocking(move || {
        let _turn = turn;
        job(&watched)
    });

    watch(switch, task).await.expect("the job does not panic")
}

/// Returns the meter for a job, which waits for memory until `switch` stops it.
pub(crate) fn meter(memory: &Arc<RequestMemory>, switch: &KillSwitch) -> Arc<Meter> {
    static JOBS: AtomicU64 = AtomicU64::new(1);

    let switch = switch.clone();
    let pause = move || {
        thread::sleep(MEMORY_PAUSE);
        switch.cause().map_or(Ok(()), |cause| Err(cause.into()))
    };
    Arc::new(Meter::waiting(memory.clone(), JOBS.fetch_add(1, Ordering::Relaxed), pause))
}

/// Waits for the result of a job on another thread. Stops it through `switch` if it takes too long,
/// or if this future is dropped.
pub(crate) async fn watch<T>(switch: KillSwitch, mut task: impl Future<Output = T> + Unpin) -> T {
    let stop = StopOnDrop(switch);
    match tokio::time::timeout(TIME_MAX, &mut task).await {
        Ok(result) => result,
        Err(_) => {
            stop.0.stop_current(Cause::TooSlow);
            task.await
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_is_stopped_when_its_connection_is_killed() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let (started, has_started) = tokio::sync::oneshot::channel();
        let (ended, has_ended) = std::sync::mpsc::channel();
        let job = run(move |switch| {
            started.send(()).unwrap();
            while switch.cause().is_none() {
                std::thread::yield_now();
            }
            ended.send(switch.cause()).unwrap();
        });

        runtime.block_on(async {
            tokio::select! {
                () = job => panic!("the job has ended by itself"),
                _ = has_started => {}
            }
        });
        assert_eq!(has_ended.recv().unwrap(), Some(Cause::Abandoned));
    }
}
