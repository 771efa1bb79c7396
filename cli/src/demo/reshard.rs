//! `strandline demo reshard`: adds a node to a sharded cluster under load, and kills the leader of a
//! group while it gives slots away.
//!
//! The writers follow `MOVED` like any cluster client. Each sends batches of keys that share a hash
//! tag, and repeats a batch until all of it is acknowledged.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use strandline_client::{Cause, Connection, Failure, Reply};
use strandline_server::monitor::status::Snapshot;

use super::load::{Check, value};
use super::report::{self, Report};
use super::{DemoArgs, TICK, progress_bar};
use crate::cluster::{decode_snapshot, slots_of};
use crate::error::{Error, Result};
use crate::harness::process::ServerProcess;
use crate::harness::{free_addresses, interrupt, join_list, temp_dir};

const WRITERS: usize = 8;
const BATCH_LEN: u64 = 16;
/// The number of hash tags. Each is nearly always a slot of its own.
const TAGS: u64 = 1024;
const DEFAULT_NODES: usize = 3;
/// How long any one step may take.
const STEP_MAX: Duration = Duration::from_secs(180);
const CONNECT_MAX: Duration = Duration::from_secs(2);

/// A client of the whole cluster.
struct Client {
    addresses: Vec<SocketAddr>,
    connections: HashMap<SocketAddr, Connection>,
    /// The node that has last served each tag.
    owners: HashMap<u64, SocketAddr>,
}

impl Client {
    fn new(addresses: &[SocketAddr]) -> Client {
        Client {
            addresses: addresses.to_vec(),
            connections: HashMap::new(),
            owners: HashMap::new(),
        }
    }

    /// Writes or reads one batch until no reply is an error, and returns the replies.
    fn run(&mut self, writer: usize, batch: u64, is_write: bool) -> Result<Vec<Reply>> {
        let began = Instant::now();
        let tag = tag_of(writer, batch);

        loop {
            interrupt::check()?;
            let address = *self.owners.entry(tag).or_insert(self.addresses[0]);
            let error = match self.send(address, writer, batch, is_write) {
                Ok(replies) => {
                    match replies.iter().find(|reply| matches!(reply, Reply::Error(_))) {
                        Some(Reply::Error(text)) => text.clone(),
                        _ => return Ok(replies),
                    }
                }
                Err(error) => {
                    self.connections.remove(&address);
                    error.to_string()
                }
            };

            if began.elapsed() > STEP_MAX {
                return Err(Error::NotReady {
                    reason: "a slot stays unavailable".into(),
                    log: error,
                });
            }

            let moved = match Failure::of(&error) {
                Failure::NotExecuted(Cause::Moved(address)) => address.parse().ok(),
                _ => None,
            };
            let next = moved.unwrap_or_else(|| {
                std::thread::sleep(Duration::from_millis(5));
                self.addresses.rotate_left(1);
                self.addresses[0]
            });
            self.owners.insert(tag, next);
        }
    }

    fn send(
        &mut self,
        address: SocketAddr,
        writer: usize,
        batch: u64,
        is_write: bool,
    ) -> std::io::Result<Vec<Reply>> {
        let known = self.connections.remove(&address);
        let connection = known.map_or_else(|| Connection::open(address, CONNECT_MAX), Ok)?;
        let connection = self.connections.entry(address).or_insert(connection);
        for number in numbers(batch) {
            let key = format!("{{{}}}:{writer}:{number}", tag_of(writer, batch));
            if is_write {
                connection.queue(&[b"SET", key.as_bytes(), &value(writer, number)])
            } else {
                connection.queue(&[b"GET", key.as_bytes()])
            }
        }
        connection.send()?;
        numbers(batch).map(|_| connection.reply()).collect()
    }
}

fn tag_of(writer: usize, batch: u64) -> u64 {
    (writer as u64 * (TAGS / WRITERS as u64) + batch) % TAGS
}

fn numbers(batch: u64) -> std::ops::Range<u64> {
    batch * BATCH_LEN..(batch + 1) * BATCH_LEN
}

/// The state that the writers share with the main thread.
#[derive(Default)]
struct Load {
    acknowledged: AtomicU64,
    /// The longest time that a batch has taken.
    longest_ms: AtomicU64,
    is_stopped: AtomicBool,
}

impl Load {
    /// Writes until the load is stopped, and then reads everything back.
    fn run(&self, addresses: &[SocketAddr], writer: usize) -> Result<Check> {
        let mut client = Client::new(addresses);
        let mut batches = 0;
        while !self.is_stopped.load(Ordering::Relaxed) {
            let began = Instant::now();
            client.run(writer, batches, true)?;
            batches += 1;
            self.acknowledged.fetch_add(BATCH_LEN, Ordering::Relaxed);
            self.longest_ms.fetch_max(report::milliseconds(began.elapsed()), Ordering::Relaxed);
        }
        let mut check = Check::default();
        for batch in 0..batches {
            for (number, reply) in numbers(batch).zip(client.run(writer, batch, false)?) {
                match reply {
                    Reply::Bulk(found) if found == value(writer, number) => check.right += 1,
                    Reply::Null => check.lost += 1,
                    _ => check.wrong += 1,
                }
            }
        }
        Ok(check)
    }
}

/// The founders of the cluster, followed by the node that joins it.
struct Cluster<'a> {
    dir: &'a Path,
    addresses: Vec<SocketAddr>,
    peers: Vec<SocketAddr>,
    processes: Vec<Option<ServerProcess>>,
    starts: usize,
}

impl Cluster<'_> {
    fn start(&mut self, index: usize) -> Result<()> {
        // The last node has the same list as the founders, although it is not in it.
        let id = index + 1;
        let founders = self.addresses.len() - 1;
        let list = join_list(&self.addresses[..founders], &self.peers);
        let peer_port = self.peers[index].port();
        let flags = format!("--cluster-enabled yes --join {list} --cluster-port {peer_port}");
        let flags: Vec<String> = flags.split(' ').map(str::to_owned).collect();

        self.starts += 1;
        let dir = self.dir.join(format!("node-{id}"));
        let log = self.dir.join(format!("log-{}", self.starts));
        self.processes[index] =
            Some(ServerProcess::start(&dir, self.addresses[index], &flags, &log)?);
        Ok(())
    }

    fn ask(&self, words: &[&[u8]]) -> Result<Reply> {
        let running = self.processes.iter().position(Option::is_some).unwrap_or(0);
        let address = self.addresses[running];
        let reply =
            Connection::open(address, CONNECT_MAX).and_then(|mut connection| connection.ask(words));
        reply.map_err(|source| Error::Connection { address: address.to_string(), source })
    }

    /// Waits until `find` returns something for the cluster's snapshot.
    fn wait<T>(&self, step: &str, find: impl Fn(&Snapshot) -> Option<T>) -> Result<T> {
        let began = Instant::now();
        while began.elapsed() < STEP_MAX {
            interrupt::check()?;
            if let Some(found) = find(&decode_snapshot(&self.ask(&[b"STATUS"])?)?) {
                return Ok(found);
            }
            std::thread::sleep(TICK / 5);
        }
        Err(Error::NotReady { reason: format!("timed out while {step}"), log: String::new() })
    }
}

pub(super) fn show(args: &DemoArgs) -> Result<Report> {
    let count = match args.nodes {
        1 => DEFAULT_NODES,
        2 => return Err(Error::Usage { reason: "this demo needs --nodes 3 or more".into() }),
        count => count as usize,
    };
    interrupt::watch()?;
    let temp = temp_dir(None, "demo")?;
    let bar = progress_bar(args.json);
    let mut addresses = free_addresses(2 * (count + 1))?;
    let peers = addresses.split_off(count + 1);
    let processes = (0..=count).map(|_| None).collect();
    let mut cluster = Cluster { dir: temp.path(), addresses, peers, processes, starts: 0 };
    bar.set_message("starting the nodes");
    (0..count).try_for_each(|index| cluster.start(index))?;
    cluster.wait("electing leaders", |snapshot| {
        let led = snapshot.groups.iter().filter(|group| group.leadership.leader_id.is_some());
        (led.count() == count).then_some(())
    })?;

    let load = Load::default();
    let founders = cluster.addresses[..count].to_vec();
    let report = std::thread::scope(|scope| {
        let load = &load;
        let founders = &founders;
        let writers: Vec<_> =
            (0..WRITERS).map(|at| scope.spawn(move || load.run(founders, at))).collect();
        let report = grow(args, &mut cluster, load, &bar);
        bar.set_message("reading back every acknowledged write");
        load.is_stopped.store(true, Ordering::Relaxed);
        let mut report = report?;
        for writer in writers {
            report.take_check(&writer.join().expect("writers do not panic")?);
        }
        Ok::<_, Error>(report)
    })?;
    bar.finish_and_clear();
    let resumed_after = Duration::from_millis(load.longest_ms.into_inner());
    Ok(Report { acknowledged: load.acknowledged.into_inner(), resumed_after, ..report })
}

/// Adds the last node, kills the first leader that moves slots, and waits for the balance.
fn grow(
    args: &DemoArgs,
    cluster: &mut Cluster<'_>,
    load: &Load,
    bar: &ProgressBar,
) -> Result<Report> {
    let began = Instant::now();
    let count = cluster.addresses.len();
    while began.elapsed().as_secs() < args.seconds {
        interrupt::check()?;
        std::thread::sleep(TICK);
        bar.set_message(format!(
            "{} writes acknowledged",
            load.acknowledged.load(Ordering::Relaxed)
        ));
    }
    let writes_per_s =
        report::per_second(load.acknowledged.load(Ordering::Relaxed), began.elapsed());
    load.longest_ms.store(0, Ordering::Relaxed);

    bar.set_message(format!("adding node {count}"));
    let added = Instant::now();
    cluster.start(count - 1)?;
    let victim = cluster.wait("waiting for a slot move", |snapshot| {
        // If every move was too quick to be seen, any leader will do.
        let source = snapshot
            .moves
            .first()
            .map(|one| one.from)
            .or(even_shares(snapshot, count).map(|_| 1))?;
        snapshot.groups.iter().find(|group| group.id == source)?.leadership.leader_id
    })?;
    bar.set_message(format!("kill -9 of node {victim}"));
    let killed = Instant::now();
    let index = victim as usize - 1;
    cluster.processes[index].take().map_or(Ok(()), ServerProcess::kill)?;
    std::thread::sleep(super::AFTERWARDS);
    cluster.start(index)?;
    let ready_after = killed.elapsed();

    bar.set_message("moving slots");
    let shares = cluster.wait("moving slots", |snapshot| even_shares(snapshot, count))?;
    let shares: Vec<String> = shares.iter().map(usize::to_string).collect();
    let details = vec![
        ("killed", format!("node {victim}")),
        ("slots_per_group", shares.join(" ")),
        ("balanced_after", format!("{} ms", report::milliseconds(added.elapsed()))),
    ];
    let nodes = count as u32;
    let seconds = args.seconds;
    Ok(Report { nodes, seconds, writes_per_s, ready_after, details, ..Report::default() })
}

/// Returns the slots of each group, if there are `count` groups with about as many keys.
fn even_shares(snapshot: &Snapshot, count: usize) -> Option<Vec<usize>> {
    let keys: Vec<u64> = snapshot.groups.iter().map(|group| group.keys).collect::<Option<_>>()?;
    let is_even = keys.iter().max()? * 10 <= keys.iter().min()? * 12;
    let is_done = keys.len() == count && is_even && snapshot.moves.is_empty();
    is_done.then(|| snapshot.groups.iter().map(|group| slots_of(group).len()).collect())
}
