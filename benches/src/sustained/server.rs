//! The sustained load of a server or a cluster.
//!
//! Heavy clients send large `MSET`s of new keys as fast as the server takes them. Beside them, a
//! light client sets one small key at intervals. All of them write to the node that led at the
//! start. A write that fails is counted, and its client goes on.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::Result;
use serde::Serialize;
use tokio::task::JoinSet;

use super::mib;
use super::pairs::Pairs;
use super::timeline::{Latencies, Timeline};
use crate::peers::servers::cluster::{Nodes, Resp};
use crate::report::Entry;
use crate::workloads::embedded::KEY_LEN;
use crate::workloads::network;

const HEAVY_CLIENTS: u64 = 3;
const BATCH_PAIRS: u64 = 500;
const VALUE_LEN: usize = 800;
/// The wait of the light client between two writes, and of any client after an error.
const PAUSE: Duration = Duration::from_millis(20);
/// A write without a reply after this time has failed.
const REPLY_WITHIN: Duration = Duration::from_secs(60);

/// The results of one server or cluster.
#[derive(Debug, Serialize)]
pub(crate) struct ServerRun {
    store: &'static str,
    #[serde(flatten)]
    load: Option<Load>,
    /// The growth of the highest term of any node. `None` for a single server.
    elections: Option<u64>,
    /// The reason why results are missing.
    error: Option<String>,
}

#[derive(Debug, Serialize)]
struct Load {
    seconds: f64,
    /// The size of the keys and values that were acknowledged to the heavy clients.
    data_bytes: u64,
    heavy: Clients,
    light: Clients,
}

/// The results of all clients of one kind.
#[derive(Debug, Serialize)]
struct Clients {
    /// These include the writes that failed.
    #[serde(flatten)]
    latencies: Latencies,
    errors: u64,
    first_error: Option<String>,
}

/// The writes so far of all clients of one kind.
struct Record {
    timeline: Timeline,
    errors: u64,
    first_error: Option<String>,
}

/// A connection that is replaced after an error, because a reply may still be on its way.
struct Client {
    address: SocketAddr,
    connection: Option<Resp>,
    record: Rc<RefCell<Record>>,
}

/// Applies the load to `nodes`, if they could be started.
pub(crate) fn run(store: &'static str, nodes: Result<Nodes>, duration: Duration) -> ServerRun {
    let mut run = ServerRun { store, load: None, elections: None, error: None };
    let measured = nodes.and_then(|nodes| {
        let first_term = nodes.term()?;
        run.load = Some(apply_load(nodes.leader(), duration)?);
        run.elections = nodes.term()?.zip(first_term).map(|(last, first)| last - first);
        Ok(())
    });
    run.error = measured.err().map(|error| format!("{error:#}"));
    run
}

fn apply_load(address: SocketAddr, duration: Duration) -> Result<Load> {
    let start = Instant::now();
    let end = start + duration;
    let [heavy, light] = [(); 2].map(|()| {
        let timeline = Timeline::new(start);
        Rc::new(RefCell::new(Record { timeline, errors: 0, first_error: None }))
    });
    let client = |record: &Rc<_>| Client { address, connection: None, record: Rc::clone(record) };

    network::block_on(duration + 2 * REPLY_WITHIN, async {
        let mut tasks = JoinSet::new();
        for number in 0..HEAVY_CLIENTS {
            tasks.spawn_local(client(&heavy).write_batches(number, end));
        }
        tasks.spawn_local(client(&light).write_at_intervals(end));
        tasks.join_all().await;
        Ok(())
    })?;

    let seconds = start.elapsed().as_secs_f64();
    let [heavy, light] = [heavy, light].map(|record| {
        let record = Rc::into_inner(record).expect("the clients have ended").into_inner();
        let Record { timeline, errors, first_error } = record;
        Clients { latencies: timeline.finish(), errors, first_error }
    });
    let pairs = (heavy.latencies.writes - heavy.errors) * BATCH_PAIRS;
    Ok(Load { seconds, data_bytes: pairs * (KEY_LEN + VALUE_LEN) as u64, heavy, light })
}

impl Client {
    /// Runs the heavy client with this number.
    async fn write_batches(mut self, number: u64, end: Instant) {
        // The values have no compressible words, and their seed is not the number of any key.
        let mut batch = Pairs::new(u64::MAX - number, VALUE_LEN, 0);
        // Each client has its own range of key numbers.
        let mut next = number << 48;
        loop {
            batch.refill(next..next + BATCH_PAIRS);
            next += BATCH_PAIRS;

            let mut command: Vec<&[u8]> = vec![b"MSET"];
            command.extend(batch.iter().flat_map(|(key, value)| [key, value]));
            self.write(&command).await;
            if Instant::now() >= end {
                return;
            }
        }
    }

    /// Runs the light client.
    async fn write_at_intervals(mut self, end: Instant) {
        loop {
            self.write(&[b"SET", b"light", b"1"]).await;
            if Instant::now() >= end {
                return;
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Sends one write, and records its outcome.
    async fn write(&mut self, command: &[&[u8]]) {
        let began = Instant::now();
        let reply = tokio::time::timeout(REPLY_WITHIN, self.send(command)).await;
        self.record.borrow_mut().timeline.add(began, Instant::now());

        if let Err(error) = reply.unwrap_or_else(|timeout| Err(timeout.into())) {
            self.record.borrow_mut().errors += 1;
            self.record.borrow_mut().first_error.get_or_insert(format!("{error:#}"));
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn send(&mut self, command: &[&[u8]]) -> Result<()> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => network::connect(self.address).await?,
        };
        connection.execute(command).await?;
        self.connection = Some(connection);
        Ok(())
    }
}

impl Entry for ServerRun {
    fn is_skipped(&self) -> bool {
        self.load.is_none()
    }

    fn json(&self) -> String {
        serde_json::to_string(self).expect("a result has only string keys")
    }

    fn text(&self) -> String {
        let rate = |load: &Load| {
            let data = mib(load.data_bytes);
            format!("{data:.0} MiB in {:.1} s, {:.1} MiB/s", load.seconds, data / load.seconds)
        };
        let describe = |clients: &Clients| {
            let example = clients.first_error.as_ref().map(|error| format!(", such as: {error}"));
            format!(
                "{}; {} errors{}",
                clients.latencies,
                clients.errors,
                example.unwrap_or_default()
            )
        };

        let load = self.load.as_ref();
        let results = [
            ("load", load.map(rate)),
            ("heavy", load.map(|load| describe(&load.heavy))),
            ("light", load.map(|load| describe(&load.light))),
            ("elections", self.elections.map(|count| count.to_string())),
            ("error", self.error.clone()),
        ];
        super::paragraph(self.store, results)
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Read, Write};
    use std::net::{TcpListener, TcpStream};

    use super::*;

    /// Reads the length after a `*` or a `$`.
    fn read_len(stream: &mut impl BufRead) -> Option<usize> {
        let mut line = String::new();
        stream.read_line(&mut line).ok()?;
        line.get(1..)?.trim_end().parse().ok()
    }

    /// Acknowledges every `MSET`, and refuses every `SET`.
    fn answer(stream: TcpStream) -> Option<()> {
        let mut stream = BufReader::new(stream);
        loop {
            let arguments = read_len(&mut stream)?;
            for _ in 0..arguments {
                let len = read_len(&mut stream)?;
                stream.read_exact(&mut vec![0; len + 2]).ok()?;
            }

            // An `MSET` has its name and 500 pairs.
            let reply = if arguments == 1001 { "+OK\r\n" } else { "-UNKNOWN too slow\r\n" };
            stream.get_mut().write_all(reply.as_bytes()).ok()?;
        }
    }

    #[test]
    fn errors_are_counted_for_each_kind_of_client_and_do_not_end_the_run() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                std::thread::spawn(|| answer(stream.unwrap()));
            }
        });

        let Load { data_bytes, heavy, light, .. } = apply_load(address, 5 * PAUSE).unwrap();
        assert!(heavy.latencies.writes >= HEAVY_CLIENTS);

        // A pair has a key of 24 bytes and a value of 800.
        assert_eq!((heavy.errors, data_bytes), (0, heavy.latencies.writes * 500 * 824));
        assert_eq!(light.errors, light.latencies.writes);
        assert_eq!(light.first_error.as_deref(), Some("UNKNOWN too slow"));
    }
}
