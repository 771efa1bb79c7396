//! `strandline bench --replicas` and `--listen`: a workload on a replicated store whose nodes are
//! separate processes.
//!
//! Each [`replica`] is a child process that answers requests. The first node's command decides
//! every step. It reaches the children on other machines through the commands there:
//!
//! ```text
//! first command ---- link ---- second command        (with --replicas, the first command
//!       |                            |                is the parent of all replicas)
//!   replica 1 ------ Raft ------ replica 2 ...
//! ```
//!
//! The steps are:
//!
//! 1. Measure each disk, and the [`network`] between each pair of nodes, without a store.
//! 2. Found the store, make the first node its leader, and load the keys.
//! 3. Run the workload in the first replica's process, while each node records its [`activity`].
//! 4. Kill a follower, write for a while, restart it, and time how fast it catches up.
//! 5. Kill the leader while another node writes, and time the pause.
//!
//! The [`report`] then names the [`limit`].

mod activity;
mod join;
mod limit;
mod link;
mod network;
mod node;
mod replica;
mod report;

use std::io::Write;
use std::net::{Ipv4Addr, TcpListener};
use std::ops::Range;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;
use strandline_cli_common::error::{Error, Result};

use super::DurabilityArgs;
use super::baseline::Baseline;
use super::results::{Results, Settings};
use crate::session::Session;
use crate::store::Row;
use activity::Activity;
use join::Joiner;
use node::{Node, Process};
pub(crate) use replica::serve_parent;
use replica::{Hardware, LEADER_WAIT_MAX, Request, Setup, View};
use report::{CatchUp, Cluster, Failover, LinkReport, NodeReport};

/// The ports of local replicas. The system picks higher ones for outgoing connections, one of which
/// could otherwise take the port of a replica while that is stopped.
const LOCAL_PORTS: Range<u16> = 20_000..32_000;
const PORT_ATTEMPTS_MAX: usize = 1000;
/// The values of a replica's status are up to this old.
const POLL: Duration = Duration::from_millis(10);
/// How often the leader is asked to pass its role to the first node, and the wait after each time.
const LEAD_ATTEMPTS_MAX: usize = 3;
const LEAD_WAIT: Duration = Duration::from_millis(300);
/// A follower is stopped for `min(STOPPED_TIME_MAX, seconds / STOPPED_TIME_DIVISOR)`.
const STOPPED_TIME_MAX: Duration = Duration::from_secs(5);
const STOPPED_TIME_DIVISOR: u32 = 3;
const CATCH_UP_TIME_MAX: Duration = Duration::from_secs(20);
/// A step hangs if it takes this much longer than planned, or reports no progress for this long.
/// A shorter stall must not end the run, because the results should show it.
const STEP_MARGIN: Duration = Duration::from_secs(300);
/// The writes run for this long before the leader is killed.
const FAILOVER_WARM_UP: Duration = Duration::from_millis(200);

/// Runs the nodes of this command. Returns the results, unless another command prints them.
pub(super) fn run(
    session: &Session,
    args: &DurabilityArgs,
    settings: Settings,
    baseline: Option<Baseline>,
) -> Result<Option<Results>> {
    let flags = &args.nodes;
    let load_time = Duration::from_secs(settings.seconds);
    let setup = |names: &[String], addresses: &[String], secret_file: &Option<_>, index| Setup {
        name: String::clone(&names[index]),
        dir: session.dir().into(),
        addresses: addresses.into(),
        index,
        secret_file: secret_file.clone(),
        sync_method: args.common.sync_method.map(|method| method.name().into()),
        settings,
    };

    let mut coordinator = if let Some(listen) = &flags.listen {
        let joiner = Joiner::new(session, flags, settings)?;
        let addresses = flags.join.iter().map(|node| join::replica_address(node));
        let addresses = addresses.collect::<Result<Vec<_>>>()?;
        let index = flags.join.iter().position(|node| node == listen).expect("checked before");
        let mut own = Process::start(setup(&flags.join, &addresses, &flags.secret_file, index))?;
        if index > 0 {
            let first = joiner.accept_first(listen)?;
            return node::relay(session, &first, &mut own)
                .inspect_err(|error| first.fail(error))
                .inspect_err(|error| session.limit_cleanup(error))
                .map(|()| None);
        }

        let mut nodes = vec![Node::Local(own)];
        nodes.extend(joiner.dial_others(listen)?.into_iter().map(Node::Remote));
        Coordinator { session, names: flags.join.clone(), nodes, load_time }
    } else {
        let count = flags.count().expect("the nodes are given");
        let names: Vec<_> = (1..=count).map(|number| number.to_string()).collect();
        let addresses = local_addresses(count)?;
        let secret_file = Some(write_secret(session)?);
        let start = |index| Process::start(setup(&names, &addresses, &secret_file, index));
        let nodes = (0..count).map(|index| start(index).map(Node::Local)).collect::<Result<_>>()?;
        Coordinator { session, names, nodes, load_time }
    };

    let (cluster, row) =
        coordinator.measure(&settings).inspect_err(|error| coordinator.fail(error))?;
    Ok(Some(report::results(cluster, row, settings, baseline)))
}

/// Returns `count` loopback addresses that are currently unused.
fn local_addresses(count: usize) -> Result<Vec<String>> {
    let failed = |source| Error::System { what: "a free port", source };
    let mut listeners = Vec::new();
    for _ in 0..PORT_ATTEMPTS_MAX {
        let random = u16::from_le_bytes(link::random_bytes().map_err(failed)?);
        let port = LOCAL_PORTS.start + random % (LOCAL_PORTS.end - LOCAL_PORTS.start);
        listeners.extend(TcpListener::bind((Ipv4Addr::LOCALHOST, port)).map(|bound| (port, bound)));
        if listeners.len() == count {
            return Ok(listeners.iter().map(|(port, _)| format!("127.0.0.1:{port}")).collect());
        }
    }
    Err(failed(std::io::ErrorKind::AddrInUse.into()))
}

/// Creates the secret of local replicas, which keeps other users of the machine out.
fn write_secret(session: &Session) -> Result<PathBuf> {
    let path = session.dir().join("secret");
    let write = || {
        let mut file = strandline_disk::platform::create_private_file(&path)?;
        write!(file, "{:032x}", u128::from_le_bytes(link::random_bytes()?))
    };
    write().map_err(Error::path("write", &path))?;
    Ok(path)
}

/// The first node's command, which leads all nodes through the steps.
struct Coordinator<'a> {
    session: &'a Session,
    names: Vec<String>,
    nodes: Vec<Node>,
    load_time: Duration,
}

impl Coordinator<'_> {
    fn measure(&mut self, settings: &Settings) -> Result<(Cluster, Row)> {
        let count = self.nodes.len();
        self.session.expect(count + 5);

        // Nodes can share a disk or a link, so these are measured one after another.
        let mut hardware = Vec::<Hardware>::new();
        for node in 0..count {
            self.session.announce(format!("the disk of node {}", self.names[node]));
            hardware.push(self.call(node, &Request::MeasureDisk)?);
        }
        let links = self.measure_links()?;

        self.session.announce("founding the store, and loading its keys".into());
        self.call_all::<()>(&Request::Open)?;
        self.make_first_node_lead()?;
        self.call::<()>(0, &Request::Preload)?;

        self.session.announce(format!("running the load for {} s", settings.seconds));
        self.call_all::<()>(&Request::Watch)?;
        let row = self.call(0, &Request::Run)?;
        let activities: Vec<Activity> = self.call_all(&Request::Collect)?;

        let catch_up = self.measure_catch_up()?;
        let failover = self.measure_failover()?;
        self.finish()?;

        let nodes = NodeReport::all(&self.names, hardware, activities);
        Ok((Cluster { nodes, links, catch_up, failover }, row))
    }

    fn measure_links(&mut self) -> Result<Vec<LinkReport>> {
        self.session.announce("the network".into());
        let mut links = Vec::new();
        for from in 0..self.nodes.len() {
            for to in from + 1..self.nodes.len() {
                self.call::<()>(from, &Request::OfferLink)?;
                let speed = self.call(to, &Request::MeasureLink { from })?;
                self.call::<()>(from, &Request::Collect)?;
                links.push(LinkReport { from, to, speed });
            }
        }
        Ok(links)
    }

    /// Tries to move the leader to the load, so that each run measures the same path.
    fn make_first_node_lead(&mut self) -> Result<()> {
        for _ in 0..LEAD_ATTEMPTS_MAX {
            let (leader, _) = self.find_leader()?;
            if leader == 0 {
                break;
            }
            if !self.call::<bool>(leader, &Request::Lead { to: 0 })? {
                // Only a restart ends the retries of the transfer, which would disturb the load.
                self.call::<()>(leader, &Request::Kill)?;
                self.call::<()>(leader, &Request::Open)?;
            }
            std::thread::sleep(LEAD_WAIT);
        }
        Ok(())
    }

    fn measure_catch_up(&mut self) -> Result<CatchUp> {
        let (leader, _) = self.find_leader()?;
        let node = (1..self.nodes.len()).rfind(|node| *node != leader).expect("there are three");
        self.session.announce(format!("stopping and restarting node {}", self.names[node]));

        self.call::<()>(node, &Request::Kill)?;
        let time = STOPPED_TIME_MAX.min(self.load_time / STOPPED_TIME_DIVISOR);
        self.call::<()>(0, &Request::Write { time })?;
        let missed_bytes = self.lag_of(node)?;

        // The replica can receive log before it replies, so the clock must already run.
        let start = Instant::now();
        self.call::<()>(node, &Request::Open)?;
        let deadline = Instant::now() + CATCH_UP_TIME_MAX;
        let mut left_bytes = missed_bytes;
        while left_bytes > 0 && Instant::now() < deadline {
            std::thread::sleep(POLL);
            left_bytes = self.lag_of(node)?;
        }

        let seconds = start.elapsed().as_secs_f64();
        let bytes_per_s = missed_bytes.saturating_sub(left_bytes) as f64 / seconds;
        Ok(CatchUp { node, missed_bytes, left_bytes, seconds, bytes_per_s })
    }

    fn measure_failover(&mut self) -> Result<Failover> {
        let (killed, _) = self.find_leader()?;
        let writer = usize::from(killed == 0);
        self.session.announce(format!("killing the leader, node {}", self.names[killed]));

        self.call::<()>(writer, &Request::KeepWriting)?;
        std::thread::sleep(FAILOVER_WARM_UP);
        self.call::<()>(killed, &Request::Kill)?;
        let pause_us = self.call(writer, &Request::Collect)?;
        Ok(Failover { killed, writer, pause_us })
    }

    /// Waits until all nodes are voters and one of them leads. Returns that node and its view.
    fn find_leader(&mut self) -> Result<(usize, View)> {
        let start = Instant::now();
        while start.elapsed() < LEADER_WAIT_MAX {
            self.session.check()?;
            let first: View = self.call(0, &Request::View)?;
            if let Some(leader) = first.leader {
                let view = if leader == 0 { first } else { self.call(leader, &Request::View)? };
                let count = self.nodes.len();
                if view.voters == count && view.lag_bytes.len() == count - 1 {
                    return Ok((leader, view));
                }
            }
            std::thread::sleep(POLL);
        }

        let reason = format!(
            "the nodes had no leader for {} s; check that they reach each other with TCP and UDP, \
             and that their disks respond",
            LEADER_WAIT_MAX.as_secs()
        );
        Err(Error::Refused { reason })
    }

    /// Returns the bytes of log that a node lacks, which is nothing if it has become the leader.
    fn lag_of(&mut self, node: usize) -> Result<u64> {
        let (_, view) = self.find_leader()?;
        Ok(view.lag_bytes.iter().find(|(follower, _)| *follower == node).map_or(0, |(_, lag)| *lag))
    }

    /// Lets the other commands end. They no longer count as failed from then on.
    fn finish(&mut self) -> Result<()> {
        while let Some(last) = self.nodes.len().checked_sub(1) {
            self.call::<()>(last, &Request::Finish)?;
            self.nodes.pop();
        }
        Ok(())
    }

    /// Tells the other commands why the run has ended.
    fn fail(&self, error: &Error) {
        self.session.limit_cleanup(error);
        for node in &self.nodes {
            if let Node::Remote(link) = node {
                link.fail(error);
            }
        }
    }

    fn call<T: DeserializeOwned>(&mut self, node: usize, request: &Request) -> Result<T> {
        self.nodes[node].send(request)?;
        self.receive(node, request)
    }

    /// Lets all nodes work on a request at the same time.
    fn call_all<T: DeserializeOwned>(&mut self, request: &Request) -> Result<Vec<T>> {
        for node in &mut self.nodes {
            node.send(request)?;
        }
        (0..self.nodes.len()).map(|node| self.receive(node, request)).collect()
    }

    /// Waits for a reply. The failure of any node ends the wait, and so does a step that hangs.
    fn receive<T: DeserializeOwned>(&self, node: usize, request: &Request) -> Result<T> {
        let link = self.nodes[node].link();
        let time_max = request.planned_time(self.load_time) + STEP_MARGIN;
        link.receive(|| {
            self.session.check()?;
            link.check_progress(request.step(), time_max)?;
            let mut others = self.nodes.iter().enumerate().filter(|(other, _)| *other != node);
            others.try_for_each(|(_, other)| other.link().check())
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::link::{Link, Role};
    use super::*;

    /// Returns a coordinator of three nodes that reply with `answer`.
    fn scripted(
        session: &Session,
        answer: impl Fn(Request) -> Value + Clone + Send + 'static,
    ) -> Coordinator<'_> {
        let start = |name: &String| {
            let (requests, request_writer) = std::io::pipe().unwrap();
            let (replies, reply_writer) = std::io::pipe().unwrap();
            let parent = Link::over_pipes("parent".into(), Role::Listener, requests, reply_writer);
            let answer = answer.clone();
            std::thread::spawn(move || {
                while let Ok(request) = parent.receive(|| Ok(())) {
                    parent.send(&answer(request));
                }
            });
            let name = format!("node {name}");
            Node::Remote(Link::over_pipes(name, Role::Dialler, replies, request_writer))
        };
        let names = Vec::from(["a", "b", "c"].map(String::from));
        let nodes = names.iter().map(start).collect();
        Coordinator { session, names, nodes, load_time: Duration::from_secs(600) }
    }

    /// Regression: log that arrived before the reply to `Open` seemed to take no time.
    #[test]
    fn the_time_of_a_catch_up_includes_opening_the_replica() {
        const OPEN_TIME: Duration = Duration::from_millis(200);
        let session = Session::within(&std::env::temp_dir()).unwrap();
        let lag = std::sync::Arc::new(std::sync::Mutex::new(1000));
        let answer = move |request| match request {
            Request::View => {
                let lag_bytes = vec![(1, 0), (2, *lag.lock().unwrap())];
                json!(View { leader: Some(0), voters: 3, lag_bytes })
            }
            Request::Open => {
                std::thread::sleep(OPEN_TIME);
                *lag.lock().unwrap() = 0;
                Value::Null
            }
            _ => Value::Null,
        };

        let catch_up = scripted(&session, answer).measure_catch_up().unwrap();
        assert_eq!((catch_up.missed_bytes, catch_up.left_bytes), (1000, 0));
        assert!(catch_up.bytes_per_s <= 1000.0 / OPEN_TIME.as_secs_f64(), "{catch_up:?}");
    }

    /// Regression: a node whose disk hung still sent heartbeats, so all commands waited for ever.
    #[test]
    fn a_step_that_hangs_ends_the_run_and_is_named() {
        let session = Session::within(&std::env::temp_dir()).unwrap();
        let coordinator = scripted(&session, |_| Value::Null);
        coordinator.nodes[1].link().pretend_to_wait(coordinator.load_time + 2 * STEP_MARGIN);
        let error = coordinator.receive::<()>(1, &Request::Run).unwrap_err().to_string();
        assert!(
            error.starts_with("node b did not finish running the load within 900 s"),
            "{error}"
        );
    }

    #[test]
    fn a_leader_whose_transfer_does_not_end_is_restarted() {
        let session = Session::within(&std::env::temp_dir()).unwrap();
        let (sender, restarts) = std::sync::mpsc::channel();
        let answer = move |request| match request {
            Request::View => {
                json!(View { leader: Some(1), voters: 3, lag_bytes: vec![(0, 0), (2, 0)] })
            }
            Request::Lead { .. } => json!(false),
            request => json!(sender.send(format!("{request:?}")).unwrap()),
        };

        scripted(&session, answer).make_first_node_lead().unwrap();
        let restarts: Vec<_> = restarts.try_iter().collect();
        assert_eq!(restarts, ["Kill", "Open"].repeat(LEAD_ATTEMPTS_MAX));
    }
}
