//! The side of the protocol that `fuzz disk` speaks.

use std::io::{self, ErrorKind};
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use strandline_cli_common::error::{Error, Result};
use strandline_disk::sync::lock;

use super::evidence::GAP_MS_MAX;
use super::{Connection, End, Place, Record, Reply, Request, Run, SILENCE_MAX};
use crate::disk::process::{BATCH_TIME, Ledger};
use crate::disk::workload::Counts;

const HEARTBEAT: Duration = Duration::from_millis(20);
/// A record has at most 1,024 samples of 33 numbers.
const REPLY_LEN_MAX: usize = 1 << 20;

pub(in crate::disk) struct Client {
    address: String,
    connection: Connection,
}

impl Client {
    pub(in crate::disk) fn connect(address: &str) -> Result<Client> {
        let connect = || {
            let mut stream = Err(ErrorKind::AddrNotAvailable.into());
            for resolved in address.to_socket_addrs()? {
                stream = stream.or_else(|_| TcpStream::connect_timeout(&resolved, SILENCE_MAX));
            }
            Connection::new(stream?)
        };
        let connection = connect().map_err(|error| Error::Refused {
            reason: format!(
                "cannot reach the witness at {address}: {error}; check the address, and that \
                 `fuzz witness` is running there"
            ),
        })?;
        Ok(Client { address: address.into(), connection })
    }

    fn ask(&mut self, request: &Request, time: Duration) -> Result<Reply> {
        let Client { address, connection } = self;
        let reply = connection.send(request).and_then(|()| connection.receive(REPLY_LEN_MAX, time));
        let reason = match reply {
            Ok(Reply::Refused(reason)) => {
                format!("the witness at {address} {}", reason.replace(char::is_control, " "))
            }
            Ok(reply) => return Ok(reply),
            Err(error) => lost(address, &error),
        };
        Err(Error::Refused { reason })
    }

    fn tell(&mut self, request: &Request) -> Result<()> {
        match self.ask(request, SILENCE_MAX)? {
            Reply::Recorded => Ok(()),
            _ => Err(self.wrong_reply()),
        }
    }

    fn wrong_reply(&self) -> Error {
        Error::Refused { reason: lost(&self.address, &ErrorKind::InvalidData.into()) }
    }

    pub(in crate::disk) fn fetch(mut self, id: Option<u64>, place: Place) -> Result<Record> {
        // The witness first waits for the connection of the run to time out.
        match self.ask(&Request::Fetch(id, place), 3 * SILENCE_MAX)? {
            Reply::Record(record) => Ok(*record),
            _ => Err(self.wrong_reply()),
        }
    }

    /// Lets a new run replace the record with this id.
    pub(in crate::disk) fn set_verified(mut self, id: u64) -> Result<()> {
        self.tell(&Request::Verified(id))
    }

    /// Registers the run, and starts to report the synced writes in `ledger`. Unless the run
    /// `replaces` it, an earlier record that was never verified makes this fail.
    pub(in crate::disk) fn begin(
        mut self,
        run: Run,
        replaces: bool,
        ledger: Arc<Mutex<Ledger>>,
    ) -> Result<Reporter> {
        let nodes = run.replicas.as_ref().map_or(1, |replicas| replicas.ports.len());
        self.tell(&Request::Begin { run: Box::new(run), replaces })?;

        let shared = Arc::new(Shared::default());
        let state = Arc::clone(&shared);
        let thread = std::thread::spawn(move || {
            if let Err(error) = self.report(&ledger, &state, nodes) {
                state.failure.get_or_init(|| error.to_string());
            }
            self
        });
        Ok(Reporter { shared, thread })
    }

    fn report(&mut self, ledger: &Mutex<Ledger>, shared: &Shared, nodes: usize) -> Result<()> {
        let mut reported = Counts::default();
        let mut last_report = Instant::now();
        loop {
            let is_last = shared.should_stop.load(SeqCst);
            let ledger = lock(ledger);
            let synced = ledger.synced;
            let idle_ms = ledger.idle_time().map(|time| time.as_millis() as u64);
            drop(ledger);

            if synced != reported || last_report.elapsed() >= HEARTBEAT || is_last {
                self.tell(&Request::Synced { counts: Box::new(synced), idle_ms })?;

                // `--verify` can miss the replica of a node only if that has acknowledged a write.
                let has_written =
                    |node| synced.iter().skip(node).step_by(nodes).any(|count| *count > 0);
                shared.has_reported_writes.store((0..nodes).all(has_written), SeqCst);
                reported = synced;
                last_report = Instant::now();
                *lock(&shared.last_reply) = Some(last_report);
            }

            if is_last {
                return Ok(());
            }
            std::thread::sleep(BATCH_TIME);
        }
    }
}

fn lost(address: &str, error: &io::Error) -> String {
    format!(
        "the witness at {address} does not answer: {error}; check the network, and that the same \
         version of `fuzz witness` is running there"
    )
}

#[derive(Default)]
struct Shared {
    should_stop: AtomicBool,
    has_reported_writes: AtomicBool,
    last_reply: Mutex<Option<Instant>>,
    failure: OnceLock<String>,
}

impl Shared {
    fn check(&self) -> Result<()> {
        self.failure.get().map_or(Ok(()), |reason| Err(Error::Refused { reason: reason.clone() }))
    }
}

/// Keeps the witness informed from a thread of its own, which never waits for the disk.
pub(in crate::disk) struct Reporter {
    shared: Arc<Shared>,
    thread: JoinHandle<Client>,
}

impl Reporter {
    /// Fails if the witness is lost.
    pub(in crate::disk) fn check(&self) -> Result<()> {
        self.shared.check()
    }

    /// Returns whether the witness has heard of a write from every node.
    pub(in crate::disk) fn has_reported_writes(&self) -> bool {
        self.shared.has_reported_writes.load(SeqCst)
    }

    /// Returns whether the witness may lack the writes that a power cut would now put at risk.
    pub(in crate::disk) fn is_late(&self) -> bool {
        let last_reply = *lock(&self.shared.last_reply);
        last_reply.is_some_and(|time| time.elapsed() > Duration::from_millis(GAP_MS_MAX))
    }

    /// Sends the last writes, and tells the witness why the run has ended.
    pub(in crate::disk) fn end(self, end: End) -> Result<()> {
        self.stop()?.tell(&Request::End(end))
    }

    /// Makes the witness forget the run, which would otherwise take a removed store for a lost one.
    pub(in crate::disk) fn discard(self) -> Result<()> {
        self.stop()?.tell(&Request::Discard)
    }

    /// Sends the last writes.
    fn stop(self) -> Result<Client> {
        self.shared.should_stop.store(true, SeqCst);
        let client = self.thread.join().expect("the reporter does not panic");
        self.shared.check().map(|()| client)
    }
}
