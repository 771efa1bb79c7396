//! `fuzz witness`: keeps the records of runs in memory.
//!
//! It has no passwords, but a stranger at another IP address cannot change a verdict:
//!
//! - Only the connection that began a run can add to its record.
//! - Only the address of a run can ask to replace a record that is still to be verified, or get it
//!   without its id. Anybody can claim a host name and a directory, and cloned machines share them.
//!
//! A stranger can use up the connections and the records, whose number and size are bounded.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::json;
use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::{interrupt, outln};
use strandline_disk::sync::lock;

use super::evidence::GAP_MS_MAX;
use super::{Connection, End, Place, Record, Reply, Request, Run, SILENCE_MAX};

const CONNECTIONS_MAX: usize = 64;
/// A record takes up to 600 KiB.
const RECORDS_MAX: usize = 64;
/// A request has two paths, or 33 numbers.
const REQUEST_LEN_MAX: usize = 16 << 10;
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The flags of `fuzz witness`.
#[derive(Debug, Args)]
pub struct WitnessArgs {
    /// The address to listen on. Anybody who can reach it can use the witness.
    #[arg(long, value_name = "HOST:PORT", value_parser = crate::disk::address)]
    listen: String,
    /// Print one JSON object for each event.
    #[arg(long)]
    json: bool,
}

struct Entry {
    record: Record,
    /// Where the run has connected from.
    address: IpAddr,
    is_connected: bool,
    /// Whether `--verify` has compared the store with the record.
    is_verified: bool,
}

impl Entry {
    /// Returns whether the record may be the only proof of a loss that nobody has seen yet.
    fn awaits_verification(&self) -> bool {
        !self.is_verified && self.record.end != End::Finished && self.record.acknowledged() > 0
    }

    /// Returns whether a new run in `place` takes over from this one. A machine may get another
    /// address when it restarts. Its old record must still go, or a disk that loses the new run and
    /// brings the old directory back would pass.
    fn is_replaced_by(&self, place: &Place, address: IpAddr) -> bool {
        !self.is_connected
            && self.record.run.place == *place
            && (self.address == address || !self.awaits_verification())
    }
}

struct Witness {
    /// The oldest run is first.
    entries: Mutex<Vec<Entry>>,
    prints_json: bool,
}

/// Runs a witness until it gets a signal.
pub(crate) fn serve(args: &WitnessArgs) -> Result<bool> {
    let listen = || {
        let listener = TcpListener::bind(&args.listen)?;
        listener.set_nonblocking(true)?;
        Ok((listener.local_addr()?, listener))
    };
    let (address, listener) = listen().map_err(|error: io::Error| Error::Refused {
        reason: format!(
            "cannot listen on {}: {error}; choose an address of this machine and a free port",
            args.listen
        ),
    })?;

    let witness = Arc::new(Witness { entries: Mutex::default(), prints_json: args.json });
    if args.json {
        outln!("{}", json!({ "event": "ready", "address": address.to_string() }));
    } else {
        outln!(
            "ready: listening on {address}; keep this running until you have verified the store"
        );
    }

    while interrupt::check().is_ok() {
        match listener.accept() {
            // The thread of each connection holds one reference.
            Ok((stream, _)) if Arc::strong_count(&witness) <= CONNECTIONS_MAX => {
                let witness = Arc::clone(&witness);
                // Any failure only closes this connection, which the other side reports.
                let _ = std::thread::Builder::new().spawn(move || witness.answer(stream));
            }
            Ok(_) => {}
            Err(_) => std::thread::sleep(POLL_INTERVAL),
        }
    }
    Ok(true)
}

impl Witness {
    fn answer(&self, stream: TcpStream) -> io::Result<()> {
        let address = stream.peer_addr()?.ip();
        let mut connection = Connection::new(stream)?;
        let reply = match connection.receive(REQUEST_LEN_MAX, SILENCE_MAX)? {
            Request::Fetch(id, place) => self.fetch(id, &place, address),
            Request::Verified(id) => self.set_verified(id),
            Request::Begin { run, replaces } => {
                let id = run.id;
                match self.begin(*run, replaces, address) {
                    Reply::Recorded => self.follow(id, &mut connection),
                    refusal => refusal,
                }
            }
            _ => return Ok(()),
        };
        connection.send(&reply)
    }

    fn begin(&self, run: Run, replaces: bool, address: IpAddr) -> Reply {
        let mut entries = lock(&self.entries);
        if entries.iter().any(|entry| entry.record.run.id == run.id) {
            return Reply::Refused("has a run with the same id; start again".into());
        }

        // A disk that has lost the whole directory looks like one that was never tested.
        let is_earlier =
            |entry: &&Entry| entry.record.run.place == run.place && entry.address == address;
        if let Some(earlier) = entries.iter().rfind(is_earlier)
            && earlier.awaits_verification()
            && !replaces
        {
            return Reply::Refused(format!(
                "has an earlier run in this directory, whose {} writes were never verified; add \
                 --verify to check them, or --replace to give them up",
                earlier.record.acknowledged()
            ));
        }

        // A directory holds one run at a time, so the store of an earlier one is gone.
        entries.retain(|entry| !entry.is_replaced_by(&run.place, address));
        if entries.len() >= RECORDS_MAX {
            let reason = format!("has {RECORDS_MAX} runs already; verify them, and restart it");
            return Reply::Refused(reason);
        }

        let record = Record::new(run);
        self.announce("began", &record);
        entries.push(Entry { record, address, is_connected: true, is_verified: false });
        Reply::Recorded
    }

    /// Records the reports of a run until it ends. Returns the reply to its last request.
    fn follow(&self, id: u64, connection: &mut Connection) -> Reply {
        let started = Instant::now();
        loop {
            let request = next_request(connection);
            let mut entries = lock(&self.entries);
            let index = entries.iter().position(|entry| entry.record.run.id == id);
            let index = index.expect("the entry of a connected run stays");
            let Entry { record, is_connected, .. } = &mut entries[index];

            if let Ok(Request::Synced { counts, idle_ms }) = &request {
                record.add_report(started.elapsed().as_millis() as u64, counts, *idle_ms);
                continue;
            }
            *is_connected = false;
            match request {
                Ok(Request::End(end)) => {
                    record.end = end;
                    self.announce(
                        if end == End::Finished { "finished" } else { "stopped" },
                        record,
                    );
                }
                Ok(Request::Discard) => self.announce("cancelled", &entries.remove(index).record),
                other => {
                    record.end = other.err().unwrap_or(End::Closed);
                    self.announce("disconnected", record);
                    return Reply::Refused("got no report in time; check the network".into());
                }
            }
            return Reply::Recorded;
        }
    }

    /// A run that is still connected may acknowledge more than a copy of its directory has, so this
    /// waits until the connection has ended. After a power cut, only the timeout ends it.
    fn fetch(&self, id: Option<u64>, place: &Place, address: IpAddr) -> Reply {
        let started = Instant::now();
        while started.elapsed() < SILENCE_MAX + Duration::from_secs(2) {
            let entries = lock(&self.entries);
            let found = entries.iter().rfind(|entry| match id {
                Some(id) => entry.record.run.id == id,
                None => entry.record.run.place == *place && entry.address == address,
            });
            match found {
                Some(entry) if entry.is_connected => {}
                Some(entry) => return Reply::Record(Box::new(entry.record.clone())),
                None => return Reply::Refused(unknown(id, place, &entries)),
            }

            drop(entries);
            std::thread::sleep(POLL_INTERVAL);
        }
        Reply::Refused("still gets reports from this run; wait until it has ended".into())
    }

    fn set_verified(&self, id: u64) -> Reply {
        if let Some(entry) = lock(&self.entries).iter_mut().find(|entry| entry.record.run.id == id)
        {
            entry.is_verified = true;
        }
        Reply::Recorded
    }

    fn announce(&self, event: &str, record: &Record) {
        let Place { host, dir } = &record.run.place;
        let acknowledged = record.acknowledged();
        if self.prints_json {
            let object =
                json!({ "event": event, "host": host, "dir": dir, "acknowledged": acknowledged });
            outln!("{object}");
        } else {
            // The debug format escapes what a stranger may have put into the names.
            outln!("{event}: the run in {dir:?} on {host:?}, with {acknowledged} writes");
        }
    }
}

/// Confirms the last request of a run, and returns the next one, or how the connection has ended.
fn next_request(connection: &mut Connection) -> std::result::Result<Request, End> {
    let gap = Duration::from_millis(GAP_MS_MAX);
    connection.send(&Reply::Recorded).map_err(|_| End::Closed)?;
    if !connection.stays_silent(gap) {
        // A machine that has restarted resets its old connections too, but later.
        return connection.receive(REQUEST_LEN_MAX, SILENCE_MAX).map_err(|error| {
            if error.kind() == ErrorKind::TimedOut { End::Silence } else { End::Closed }
        });
    }

    connection.send_probe().map_err(|_| End::Closed)?;
    connection.receive(REQUEST_LEN_MAX, SILENCE_MAX - gap).map_err(|error| match error.kind() {
        ErrorKind::UnexpectedEof => End::Closed,
        _ if connection.is_all_acknowledged() => End::Suspended,
        _ => End::Silence,
    })
}

/// Explains why there is no record for a directory with this id.
fn unknown(id: Option<u64>, place: &Place, entries: &[Entry]) -> String {
    let at_place = entries.iter().rfind(|entry| entry.record.run.place == *place);

    match (id, at_place, entries.last()) {
        (Some(_), Some(Entry { record, .. }), _) => format!(
            "knows another run in this directory; if this is the right witness and nobody has \
             replaced the directory, the disk has lost that run with all its {} writes",
            record.acknowledged()
        ),
        (None, Some(Entry { record, address, .. }), _) => format!(
            "knows a run in this directory only from the address {address}; if that was this \
             machine and the disk is mounted, it has lost files of that run, which had {} writes; \
             verify from that address to get a verdict",
            record.acknowledged()
        ),
        (None, None, Some(Entry { record, .. })) => {
            let Place { host, dir } = &record.run.place;
            let dir = dir.parent().unwrap_or(dir);
            format!(
                "knows no run in this directory, which holds none either; check --dir: its latest \
                 run was in {dir:?} on {host:?}"
            )
        }
        (None, None, None) => "does not know this run, and the directory holds none; check --dir, \
                               and use the witness that the run has reported to; if that was \
                               restarted, repeat the test"
            .into(),
        _ => "does not know this run, so there is no verdict; use the witness that the run has \
              reported to; if that was restarted, repeat the test"
            .into(),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    /// The run stays silent until the probe arrives, and then closes its socket. As after a kill,
    /// that resets the connection if the probe is still unread.
    fn end_after_probe(reads_probe: bool) -> End {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut run = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let mut connection = Connection::new(listener.accept().unwrap().0).unwrap();
        let socket = Connection::new(connection.0.get_ref().try_clone().unwrap()).unwrap();
        let witness = std::thread::spawn(move || next_request(&mut connection).unwrap_err());

        run.read_exact(&mut [0; b"\"Recorded\"\n".len()]).unwrap();
        run.peek(&mut [0]).unwrap();
        if reads_probe {
            run.read_exact(&mut [0]).unwrap();
        }
        while !reads_probe && !socket.is_all_acknowledged() && !witness.is_finished() {
            std::thread::sleep(POLL_INTERVAL);
        }
        drop(run);
        witness.join().unwrap()
    }

    #[test]
    fn a_connection_that_is_closed_after_a_silence_is_no_power_cut() {
        assert_eq!(end_after_probe(true), End::Closed);
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn a_silent_run_whose_kernel_answers_is_suspended() {
        assert_eq!(end_after_probe(false), End::Suspended);
    }
}
