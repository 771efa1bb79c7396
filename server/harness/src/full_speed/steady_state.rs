//! The phase of a soak test in which clients write as fast as they can.
//!
//! The clients write short-lived keys and collections, fill and trim queues, and overwrite a fixed
//! set of keys. The live data therefore has a fixed size, and so must everything else. The phase
//! fails if the median of a series in its last third is clearly above that in its middle third, or
//! if deletion stays behind.
//!
//! If the faults include `wipe`, one node first loses its disk and must be rebuilt under that load.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use strandline_client::Connection;
use strandline_disk::simulated::Random;

use super::{Router, has_error};
use crate::check::Anomaly;
use crate::nemesis::{Fault, Nemesis, Step, Stop};
use crate::nodes::{Nodes, RESOURCES};

/// Each workload has this many clients, whose keys are in different slots.
const CLIENTS_PER_WORKLOAD: usize = 2;
/// The pause after a pipeline that has failed, which leaves the processors to the nodes.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// The commands in a pipeline, and the elements in a command.
const PIPELINE_LEN: usize = 200;
const ELEMENTS: usize = 500;
/// The keys that each client overwrites.
const OVERWRITTEN_KEYS: u64 = 1000;

const SAMPLES: u32 = 120;
const SAMPLE_INTERVAL_MIN: Duration = Duration::from_millis(500);

/// How much each of the [`RESOURCES`] and each backlog in bytes may grow beyond an eighth.
const RESOURCE_SLACKS: [u64; RESOURCES.len()] = [64, 256, 64, 16];
const BACKLOG_SLACK_MIB: u64 = 256;
/// Caches, memtables and the log take about this long to fill. A shorter phase gets more slack.
const FILL_TIME: Duration = Duration::from_secs(120);
/// Deletion gets its largest share of the work at about half of this age.
const DELETION_AGE_MS_MAX: u64 = 7_000;
const DELETIONS: [&str; 5] = ["expiry", "flushes", "departed-slots", "collections", "receipts"];

#[derive(Clone, Copy, Debug)]
enum Workload {
    ExpiringKeys,
    ExpiringLists,
    Queue,
    Overwrites,
}

/// The condition that the last third of a series must satisfy.
#[derive(Clone, Copy, Debug)]
enum Bound {
    /// It exceeds the middle third by no more than an eighth and this much.
    Growth(u64),
    /// It is no more than this.
    Level(u64),
}

/// The samples of each series, by its description.
#[derive(Debug, Default)]
struct Curves(BTreeMap<String, (Bound, Vec<u64>)>);

/// Runs the phase on a healthy cluster.
pub(crate) fn run(nemesis: &mut Nemesis<'_>, time: Duration, mut random: Random) -> Step {
    use Workload::*;

    let addresses = nemesis.nodes.addresses();
    let is_stopped = &AtomicBool::new(false);
    let workloads = [ExpiringKeys, ExpiringLists, Queue, Overwrites].repeat(CLIENTS_PER_WORKLOAD);

    let (curves, have_all_written) = std::thread::scope(|scope| {
        let clients = workloads.into_iter().enumerate().map(|(tag, workload)| {
            let random = random.split();
            let router = Router::new(&addresses, tag);
            scope.spawn(move || write(router, workload, tag, random, is_stopped))
        });
        let clients: Vec<_> = clients.collect();

        let curves = rebuild(nemesis, time).and_then(|()| observe(nemesis, time));
        is_stopped.store(true, Ordering::Relaxed);
        (curves, clients.into_iter().all(|client| client.join().expect("it does not panic")))
    });

    if let Some(text) = curves?.judge(time) {
        return Err(Stop::Found(Anomaly::NotLevel, text));
    }
    if !have_all_written {
        return Err(Stop::Found(Anomaly::NotHealed, "writes at full speed keep failing".into()));
    }
    nemesis.await_health()
}

/// Wipes a node after a tenth of `time`, and waits until it has caught up.
fn rebuild(nemesis: &mut Nemesis<'_>, time: Duration) -> Step {
    if !nemesis.faults.contains(&Fault::Wipe) {
        return Ok(());
    }
    nemesis.bar.set_message("writing at full speed");
    nemesis.sleep(time / 10)?;
    nemesis.fail(Fault::Wipe)?;
    nemesis.await_health()
}

fn observe(nemesis: &mut Nemesis<'_>, time: Duration) -> Step<Curves> {
    nemesis.bar.set_message("writing at full speed");
    nemesis.bar.set_length((nemesis.history.now() + time).as_secs());

    let began = Instant::now();
    let mut curves = Curves::default();
    while began.elapsed() < time {
        nemesis.sleep(SAMPLE_INTERVAL_MIN.max(time / SAMPLES))?;
        for id in nemesis.nodes.ids() {
            curves.sample(&nemesis.nodes, id)?;
        }
    }
    Ok(curves)
}

impl Curves {
    fn sample(&mut self, nodes: &Nodes<'_>, id: u64) -> Step {
        for ((name, slack), value) in RESOURCES.iter().zip(RESOURCE_SLACKS).zip(nodes.usage(id)) {
            if let Some(value) = value {
                self.push(format!("node {id}: {name}"), Bound::Growth(slack), value);
            }
        }

        for backlog in nodes.backlogs(id).unwrap_or_default() {
            let name = format!("node {id}: backlog {} of group {}", backlog.name, backlog.group);
            if backlog.is_stalled {
                return Err(Stop::Found(Anomaly::NotLevel, format!("{name} is stalled")));
            }
            if DELETIONS.contains(&backlog.name.as_str()) {
                let bound = Bound::Level(DELETION_AGE_MS_MAX);
                self.push(format!("{name}, age in ms"), bound, backlog.age_ms);
            } else if backlog.unit == "bytes" {
                let bound = Bound::Growth(BACKLOG_SLACK_MIB);
                self.push(format!("{name}, MiB"), bound, backlog.size >> 20);
            }
        }
        Ok(())
    }

    fn push(&mut self, name: String, bound: Bound, value: u64) {
        self.0.entry(name).or_insert((bound, Vec::new())).1.push(value);
    }

    /// Describes the series that have not levelled off in a phase of this length, if there are any.
    fn judge(&self, time: Duration) -> Option<String> {
        let leniency = FILL_TIME.as_secs().div_ceil(time.as_secs().max(1));
        let failures = self.0.iter().filter_map(|(name, (bound, values))| {
            let third = values.len() / 3;
            let (earlier, last) = values.split_at(values.len() - third);
            let middle = median(&earlier[earlier.len() - third..])?;
            let last = median(last)?;

            let limit = match bound {
                Bound::Growth(slack) => middle + middle / 8 + slack * leniency,
                Bound::Level(limit) => *limit,
            };
            (last > limit).then(|| format!("{name}: from {middle} to {last}, above {limit}"))
        });

        let failures: Vec<_> = failures.collect();
        (!failures.is_empty()).then(|| failures.join("\n  "))
    }
}

fn median(values: &[u64]) -> Option<u64> {
    let mut values = values.to_vec();
    values.sort_unstable();
    values.get(values.len() / 2).copied()
}

/// Sends pipelines until it is stopped. Returns whether any has succeeded.
fn write(
    mut router: Router,
    workload: Workload,
    tag: usize,
    mut random: Random,
    is_stopped: &AtomicBool,
) -> bool {
    let mut has_written = false;
    while !is_stopped.load(Ordering::Relaxed) {
        let mut replies = Vec::new();
        let queue = |connection: &mut Connection| workload.queue(connection, tag, &mut random);
        if router.exchange(tag as u64, &mut replies, queue).is_ok() && !has_error(&replies) {
            has_written = true;
        } else {
            std::thread::sleep(RETRY_PAUSE);
        }
    }
    has_written
}

impl Workload {
    /// Queues one pipeline, and returns the number of its commands.
    fn queue(self, connection: &mut Connection, tag: usize, random: &mut Random) -> usize {
        let key = |number: u64| format!("{{full-speed-{tag}}}{number}").into_bytes();
        let bytes: Vec<u8> = (0..4096).flat_map(|_| random.next_u64().to_le_bytes()).collect();
        let push = |connection: &mut Connection, key: &[u8]| {
            let words = [&b"RPUSH"[..], key].into_iter().chain(bytes.chunks(64).take(ELEMENTS));
            connection.queue(&words.collect::<Vec<_>>());
        };

        match self {
            Workload::ExpiringKeys => {
                for value in bytes.chunks(64).take(PIPELINE_LEN) {
                    connection.queue(&[b"SET", &key(random.next_u64()), value, b"PX", b"1000"]);
                }
                PIPELINE_LEN
            }
            // The transaction leaves no list without an expiry time if the connection fails.
            Workload::ExpiringLists => {
                let key = key(random.next_u64());
                connection.queue(&[b"MULTI"]);
                push(connection, &key);
                connection.queue(&[b"PEXPIRE", &key, b"1000"]);
                connection.queue(&[b"EXEC"]);
                4
            }
            // The trim is large enough to leave its rows to the background.
            Workload::Queue => {
                for _ in 0..4 {
                    push(connection, &key(0));
                }
                connection.queue(&[b"LPOP", &key(0), b"100"]);
                connection.queue(&[b"LTRIM", &key(0), b"-100", b"-1"]);
                6
            }
            Workload::Overwrites => {
                let values = bytes.chunks(4096);
                let count = values.len();
                for value in values {
                    connection.queue(&[b"SET", &key(random.below(OVERWRITTEN_KEYS)), value]);
                }
                count
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steady_growth_fails_but_a_ramp_or_a_sawtooth_does_not() {
        type Curve = fn(u64) -> u64;
        let cases: [(Bound, Curve, bool); 5] = [
            (Bound::Growth(64), |time| 300 + 5 * time, false),
            (Bound::Growth(64), |time| 20 * time.min(45), true),
            (Bound::Growth(64), |time| 300 + 100 * (time % 10), true),
            (Bound::Level(7), |_| 8, false),
            (Bound::Level(7), |time| if time % 10 == 0 { 99 } else { 2 }, true),
        ];
        for (number, (bound, curve, is_level)) in cases.into_iter().enumerate() {
            let mut curves = Curves::default();
            for time in 0..120 {
                curves.push(String::new(), bound, curve(time));
            }
            assert_eq!(curves.judge(FILL_TIME).is_none(), is_level, "case {number}");
        }
    }
}
