//! The *floor*: a minimal replicator, which `compare cluster` runs beside the real systems. It
//! shows the least that a write costs on this machine if two of three nodes must sync it.
//!
//! Each node is one thread of this process. The leader sends the requests that have arrived to both
//! followers, syncs them, and answers `+OK` once a follower has synced them too. Nothing is parsed,
//! checksummed, indexed or elected, so this is a bound and not a store.
//!
//! It assumes that a client has one short request in flight, which loopback delivers in one piece.

use std::collections::{HashMap, VecDeque};
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::path::Path;

use anyhow::Result;
use durability_bench::disk::{RawFile, RawWriter};
use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::peers::strandline::system_call;

/// The length of each node's file.
const LOG_LEN: u64 = 16 << 20;
/// The most bytes that a node reads at once.
const READ_LEN: usize = 1 << 20;
/// The most sockets that the leader reads for one sync.
const EVENTS_MAX: usize = 1024;

/// Three running nodes, which end when this value is dropped.
pub(super) struct Floor {
    /// The leader's address for clients.
    pub(super) address: SocketAddr,
    pub(super) durable_by: &'static str,
    /// Closing this pipe ends the leader. The followers end when their connections close.
    _stop: io::PipeWriter,
}

impl Floor {
    /// Starts the nodes, with their files in `dir`.
    pub(super) fn start(dir: &Path) -> Result<Self> {
        // Raise the limit on open files, because this process has both ends of every connection.
        let limit = getrlimit(Resource::Nofile);
        setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })?;

        let listener = TcpListener::bind("127.0.0.1:0")?;
        let address = listener.local_addr()?;
        let mut followers = Vec::new();
        for name in ["follower-1", "follower-2"] {
            let leader = TcpStream::connect(address)?;
            let log = RawFile::create(dir, name, LOG_LEN)?.writer()?;
            followers.push(accept(&listener)?);
            std::thread::spawn(move || follow(leader, log));
        }

        // A leader that fails closes its sockets, and the clients report that.
        let file = RawFile::create(dir, "leader", LOG_LEN)?;
        let durable_by = system_call(file.sync_method());
        let log = file.writer()?;
        let (stopped, _stop) = io::pipe()?;
        std::thread::spawn(move || lead(&listener, &followers, &stopped, log));
        Ok(Self { address, durable_by, _stop })
    }
}

fn accept(listener: &TcpListener) -> io::Result<TcpStream> {
    let (stream, _) = listener.accept()?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Syncs whatever arrives, and answers with the number of bytes that are durable.
fn follow(mut leader: TcpStream, mut log: RawWriter) -> Result<()> {
    leader.set_nodelay(true)?;
    let mut buffer = vec![0; READ_LEN];
    let mut durable = 0;

    while let len @ 1.. = leader.read(&mut buffer)? {
        log.append(&buffer[..len])?;
        durable += len;
        leader.write_all(&durable.to_le_bytes())?;
    }
    Ok(())
}

/// Serves the clients until the other end of `stopped` is closed.
fn lead(
    listener: &TcpListener,
    followers: &[TcpStream],
    stopped: &io::PipeReader,
    mut log: RawWriter,
) -> Result<()> {
    let poller = epoll::create(CreateFlags::CLOEXEC)?;
    let id = |fd: BorrowedFd<'_>| fd.as_raw_fd() as u64;
    let watch =
        |fd: BorrowedFd<'_>| epoll::add(&poller, fd, EventData::new_u64(id(fd)), EventFlags::IN);
    let others = [listener.as_fd(), stopped.as_fd()];
    for descriptor in followers.iter().map(AsFd::as_fd).chain(others) {
        watch(descriptor)?;
    }

    let mut clients: HashMap<u64, TcpStream> = HashMap::new();
    // Each unanswered client, with the length of the log after its request.
    let mut waiting = VecDeque::new();
    let mut events = Vec::with_capacity(EVENTS_MAX);
    let mut buffer = vec![0; READ_LEN];

    // The bytes that the leader has synced, and the most that either follower has.
    let mut logged = 0;
    let mut replicated = 0;

    loop {
        rustix::io::retry_on_intr(|| epoll::wait(&poller, spare_capacity(&mut events), None))?;
        let mut len = 0;
        for ready in events.drain(..).map(|event| event.data.u64()) {
            if let Some(mut client) = clients.get(&ready) {
                match client.read(&mut buffer[len..]) {
                    Ok(0) | Err(_) => drop(clients.remove(&ready)),
                    Ok(more) => {
                        len += more;
                        waiting.push_back((ready, logged + len));
                    }
                }
            } else if let Some(mut follower) = followers.iter().find(|one| id(one.as_fd()) == ready)
            {
                let mut durable = [0; size_of::<usize>()];
                follower.read_exact(&mut durable)?;
                replicated = usize::from_le_bytes(durable).max(replicated);
            } else if ready == id(listener.as_fd()) {
                let client = accept(listener)?;
                watch(client.as_fd())?;
                clients.insert(id(client.as_fd()), client);
            } else if ready == id(stopped.as_fd()) {
                return Ok(());
            }
        }

        // One follower completes a majority, because the leader syncs the bytes that it has sent
        // before it reads any acknowledgement of them.
        while let Some(&(ready, _)) = waiting.front().filter(|(_, end)| *end <= replicated) {
            waiting.pop_front();
            if let Some(mut client) = clients.get(&ready) {
                // A client that has gone must not end the leader. The next read removes it.
                let _ = client.write_all(b"+OK\r\n");
            }
        }

        if len > 0 {
            for mut follower in followers {
                follower.write_all(&buffer[..len])?;
            }
            log.append(&buffer[..len])?;
            logged += len;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_acknowledged_request_is_on_the_leader_and_on_a_follower() {
        let dir = tempfile::tempdir().unwrap();
        let floor = Floor::start(dir.path()).unwrap();
        let mut client = TcpStream::connect(floor.address).unwrap();
        client.write_all(b"request").unwrap();
        client.read_exact(&mut [0; 5]).unwrap();

        let has = |name| std::fs::read(dir.path().join(name)).unwrap().starts_with(b"request");
        assert!(has("leader") && (has("follower-1") || has("follower-2")));

        drop(floor);
        assert_eq!(client.read(&mut [0]).unwrap(), 0, "the leader ends with its handle");
    }
}
