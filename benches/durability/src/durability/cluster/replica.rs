//! The child process that holds one replica, and the requests that it answers.
//!
//! It reads its [`Setup`] from standard input, and then answers one [`Request`] after another on
//! standard output. If its parent dies, it removes the directory of the run and ends.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use strandline::Db;
use strandline::replicated::{NodeOptions, Status};
use strandline_cli_common::error::{EXIT_CANNOT, Error, Result};
use strandline_disk::SyncMethod;

use super::link::{Link, Role};
use super::{activity, join, network};
use crate::disk::{DiskLimit, DiskTest, probe_time};
use crate::durability::examine;
use crate::durability::results::{Machine, Settings};
use crate::measure::TICK;
use crate::parse_sync_method;
use crate::session::Session;
use crate::store::{Load, Row, Store};
use crate::workload::Workload;

/// The longest wait for the store to be founded, and the time for retries during a failover.
pub(super) const LEADER_WAIT_MAX: Duration = Duration::from_secs(60);

/// The store's maximum, so that a stall shows in the latencies instead of failing the load. The
/// first node's command limits the time of each step, and a replica is stopped with SIGKILL.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// The longest wait for a transfer of leadership, which the store retries for [`REQUEST_TIMEOUT`].
const TRANSFER_TIME_MAX: Duration = Duration::from_secs(10);

/// The settings of one replica.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Setup {
    /// The name of the node in messages.
    pub name: String,
    /// The directory of the parent's session.
    pub dir: PathBuf,
    /// The addresses of all replicas, and the place of this one among them.
    pub addresses: Vec<String>,
    pub index: usize,
    pub secret_file: Option<PathBuf>,
    pub sync_method: Option<String>,
    pub settings: Settings,
}

/// A step of the benchmark. The reply is `()` unless another is named.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// Measures the disk alone. The reply is a [`Hardware`].
    MeasureDisk,
    /// Starts to listen for one `MeasureLink`. `Collect` then frees the port.
    OfferLink,
    /// Measures the link from that node. The reply is a `LinkSpeed`.
    MeasureLink {
        from: usize,
    },
    /// Opens the replica, and the first time waits until the store is founded.
    Open,
    /// The reply is a [`View`].
    View,
    /// Asks the leader to pass its role to that node. The reply is whether the attempt has ended.
    Lead {
        to: usize,
    },
    /// Loads the keys, and reports progress. Only a direct parent receives those reports.
    Preload,
    /// Starts to record the activity of this node. `Collect` then replies with an `Activity`.
    Watch,
    /// Runs the workload. The reply is a `Row`.
    Run,
    /// Runs only the writes of the workload, at full speed.
    Write {
        time: Duration,
    },
    /// Starts to write one key after another. `Collect` then waits for one more write, and replies
    /// with the longest time between two, in microseconds.
    KeepWriting,
    /// Ends the work that an earlier request has started, and replies with its result.
    Collect,
    /// The parent kills the replica with SIGKILL, and passes this request to a new process.
    Kill,
    Finish,
}

impl Request {
    /// Returns the time for which the step is meant to run, unless that is a few seconds at most.
    pub(super) fn planned_time(&self, load_time: Duration) -> Duration {
        match self {
            Request::Run => load_time,
            Request::Write { time } => *time,
            _ => Duration::ZERO,
        }
    }

    /// Names the step in an error message.
    pub(super) fn step(&self) -> &'static str {
        match self {
            Request::MeasureDisk => "measuring its disk",
            Request::OfferLink | Request::MeasureLink { .. } => "measuring a link",
            Request::Open => "opening its replica",
            Request::View => "reporting its status",
            Request::Lead { .. } => "transferring the leadership",
            Request::Preload => "the next part of loading the keys",
            Request::Watch | Request::KeepWriting => "starting a measurement",
            Request::Run => "running the load",
            Request::Write { .. } => "writing while a follower is stopped",
            Request::Collect => "completing a measurement",
            Request::Kill | Request::Finish => "stopping its replica",
        }
    }
}

/// A machine and its disk. The field names are those of the JSON.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Hardware {
    pub machine: Machine,
    /// Nodes with the same value share their processors.
    pub boot_id: Option<String>,
    pub disk: DiskLimit,
}

/// The store as one node sees it. A node is named by its place in [`Setup::addresses`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct View {
    pub leader: Option<usize>,
    pub voters: usize,
    /// On the leader, each follower and the bytes of log that it lacks.
    pub lag_bytes: Vec<(usize, u64)>,
}

impl View {
    pub(super) fn of(db: &Db, addresses: &[String]) -> Result<View> {
        let status = status(db)?;
        let index = |id| {
            let (_, address) = status.addresses.iter().find(|(node, _)| *node == id)?;
            addresses.iter().position(|listed| listed == address)
        };
        let lags = status.lag_bytes.iter().filter_map(|(id, lag)| Some((index(*id)?, *lag)));
        let leader = status.leader.and_then(index);
        Ok(View { leader, voters: status.voters.len(), lag_bytes: lags.collect() })
    }
}

fn status(db: &Db) -> Result<Status> {
    let status = db.group().expect("the store is replicated").status()?;
    match status.failure {
        None => Ok(status),
        Some(failure) => Err(Error::Refused { reason: format!("its replica stopped: {failure}") }),
    }
}

/// The main function of the child. It returns only if it was not started by the benchmark.
pub(crate) fn serve_parent() -> Error {
    let parent =
        Link::over_pipes("the parent".into(), Role::Listener, std::io::stdin(), std::io::stdout());
    let Ok(setup) = parent.receive::<Setup>(|| Ok(())) else {
        return Error::Usage { reason: "this subcommand is internal; use --replicas 3".into() };
    };

    let await_end = parent.await_end();
    let dir = setup.dir.clone();
    std::thread::spawn(move || {
        await_end();
        // Executing another program stops the threads of the store, which could create new files.
        #[cfg(unix)]
        let _ = std::os::unix::process::CommandExt::exec(
            std::process::Command::new("rm").arg("-rf").arg(dir),
        );
        // Windows cannot do that, and keeps the files that the store still has open.
        #[cfg(windows)]
        let _ = std::fs::remove_dir_all(dir);
        std::process::exit(EXIT_CANNOT.into());
    });

    let error = match Session::within(&setup.dir) {
        Ok(session) => session.classify(Replica::new(&session, &setup).serve(&parent)),
        Err(error) => error,
    };
    parent.fail(&error);
    loop {
        std::thread::park();
    }
}

struct Replica<'a> {
    session: &'a Session,
    setup: &'a Setup,
    workload: Workload,
    /// The results of `MeasureDisk`.
    disk: DiskLimit,
    db: Option<Db>,
    background: Option<Background>,
}

/// Work that goes on between requests, until `Collect`.
struct Background {
    is_collected: Arc<AtomicBool>,
    thread: JoinHandle<Result<Value>>,
}

impl<'a> Replica<'a> {
    fn new(session: &'a Session, setup: &'a Setup) -> Self {
        let workload = setup.settings.workload.expect("nodes always get a workload");
        Replica { session, setup, workload, disk: DiskLimit::default(), db: None, background: None }
    }

    fn serve(&mut self, parent: &Link) -> Error {
        loop {
            // A parent that is silent may be suspended. Its death is noticed by another thread.
            let Ok(request) = parent.receive(|| Ok(())) else {
                std::thread::sleep(TICK);
                continue;
            };
            match self.answer(&request, parent) {
                Ok(reply) => parent.send(&reply),
                Err(error) => return error,
            }
        }
    }

    fn answer(&mut self, request: &Request, parent: &Link) -> Result<Value> {
        let addresses = self.setup.addresses.clone();
        Ok(match *request {
            Request::MeasureDisk => self.measure_disk()?,
            Request::OfferLink => json!(self.offer_link()?),
            Request::MeasureLink { from } => json!(self.measure_link(&addresses[from])?),

            Request::Open => json!(self.open()?),
            Request::View => json!(View::of(self.db(), &addresses)?),
            Request::Lead { to } => json!(self.pass_leadership(&addresses[to])?),
            Request::Preload => {
                json!(self.store().preload_reporting(&self.workload, || parent.report_progress())?)
            }

            Request::Watch => {
                let db = self.db().clone();
                let time = self.time();
                self.start(move |is_over| {
                    Ok(json!(activity::watch(&db, &addresses, time, is_over)?))
                })
            }
            Request::Run => json!(self.run()?),

            Request::Write { time } => {
                let writes = Workload { read_percent: 0, rate: None, ..self.workload };
                json!(Load::new(writes).run(&self.store(), time, 1, u64::MAX)?)
            }
            Request::KeepWriting => {
                let db = self.db().clone();
                self.start(move |is_over| {
                    Ok(json!(longest_pause(&db, is_over)?.as_secs_f64() * 1e6))
                })
            }

            Request::Collect => {
                let background = self.background.take().expect("an earlier request has started it");
                background.is_collected.store(true, SeqCst);
                background.thread.join().expect("the work does not panic")?
            }
            Request::Kill | Request::Finish => Value::Null,
        })
    }

    fn start(&mut self, work: impl FnOnce(&AtomicBool) -> Result<Value> + Send + 'static) -> Value {
        let is_collected = Arc::new(AtomicBool::new(false));
        let is_over = Arc::clone(&is_collected);
        let thread = std::thread::spawn(move || work(&is_over));
        self.background = Some(Background { is_collected, thread });
        Value::Null
    }

    fn db(&self) -> &Db {
        self.db.as_ref().expect("an earlier request has opened it")
    }

    fn store(&self) -> Store<'a> {
        Store::of_replica(self.session, self.db().clone())
    }

    fn store_dir(&self) -> PathBuf {
        self.setup.dir.join(format!("replica-{}", self.setup.index + 1))
    }

    fn time(&self) -> Duration {
        Duration::from_secs(self.setup.settings.seconds)
    }

    fn examine(&self) -> Result<(Machine, SyncMethod)> {
        let chosen = self.setup.sync_method.as_deref().map(parse_sync_method).transpose()?;
        examine(self.session, self.setup.dir.parent().unwrap_or(Path::new("")), chosen)
    }

    fn measure_disk(&mut self) -> Result<Value> {
        let (machine, sync_method) = self.examine()?;
        let dir = strandline_cli_common::temp_dir(Some(&self.setup.dir), "disk")?;
        let mut test = DiskTest::new(dir.path(), sync_method)?;
        let disk = test.before_load(self.session, self.time(), self.setup.settings.rounds)?;

        let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok();
        let hardware = Hardware { machine, boot_id: boot_id.map(|id| id.trim().into()), disk };
        let reply = json!(hardware);
        self.disk = hardware.disk;
        Ok(reply)
    }

    fn offer_link(&mut self) -> Result<()> {
        let listener = join::listen(&self.setup.addresses[self.setup.index])?;
        let secret = join::load_secret(self.setup.secret_file.as_deref())?;
        self.start(move |_| {
            network::serve(&listener, &secret);
            Ok(Value::Null)
        });
        Ok(())
    }

    fn measure_link(&self, address: &str) -> Result<network::LinkSpeed> {
        let secret = join::load_secret(self.setup.secret_file.as_deref())?;
        network::measure(address, &secret, probe_time(self.time())).map_err(|error| {
            Error::Refused {
                reason: format!("cannot reach {address}: {error}; open that port for TCP and UDP"),
            }
        })
    }

    fn open(&mut self) -> Result<()> {
        let Setup { addresses, index, secret_file, settings, .. } = self.setup;
        let mut node = NodeOptions::new(&addresses[*index], &addresses.join(","))
            .join_timeout(LEADER_WAIT_MAX)
            .request_timeout(REQUEST_TIMEOUT);
        if let Some(file) = secret_file {
            node = node.secret_file(file);
        }

        let options = settings.store.options(self.examine()?.1).replicated(node);
        self.db = Some(options.open(self.store_dir())?);
        Ok(())
    }

    fn pass_leadership(&self, address: &str) -> Result<bool> {
        let nodes = status(self.db())?.addresses;
        let Some((id, _)) = nodes.into_iter().find(|(_, listed)| listed == address) else {
            return Ok(true);
        };

        // The store may refuse. The first node looks which node leads in the end.
        let group = self.db().group().expect("the store is replicated");
        let (sender, outcome) = mpsc::channel();
        std::thread::spawn(move || sender.send(group.transfer_leadership(id)).is_ok());
        Ok(outcome.recv_timeout(TRANSFER_TIME_MAX).is_ok())
    }

    fn run(&self) -> Result<Row> {
        let store = self.store();
        let mut load = Load::new(self.workload);
        load.run(&store, self.time(), self.setup.settings.rounds, u64::MAX)?;

        let space = Some(load.space(&store, &self.store_dir())?);
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        Ok(Row { space, ..Row::of(&load, &self.disk, processors, None) })
    }
}

/// Writes one key after another, and returns the longest time without an acknowledgement. The last
/// write starts after `is_over` was set. Every acknowledged key is then read back.
fn longest_pause(db: &Db, is_over: &AtomicBool) -> Result<Duration> {
    let key = |number: usize| format!("failover:{number}");
    let mut acknowledged = 0;
    let mut last = Instant::now();
    let mut longest = Duration::ZERO;

    loop {
        let is_last = is_over.load(SeqCst);
        match db.put(key(acknowledged), "") {
            Err(strandline::Error::Unavailable(_) | strandline::Error::Unknown)
                if last.elapsed() < LEADER_WAIT_MAX =>
            {
                continue;
            }
            result => result?,
        }

        acknowledged += 1;
        longest = longest.max(last.elapsed());
        last = Instant::now();
        if is_last {
            break;
        }
    }

    let snapshot = db.snapshot();
    for key in (0..acknowledged).map(key) {
        if snapshot.get(db, &key)?.is_none() {
            let reason = format!("the key {key} was lost in the failover; please report this");
            return Err(Error::Wrong { reason });
        }
    }
    Ok(longest)
}
