//! Replication over a link that breaks or flips bits at arbitrary offsets.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::common::client::Client;
use crate::common::directory::Directory;
use crate::common::node::Node;
use crate::common::process::{PATIENCE, await_true, own_port};
use crate::common::relay::{pass_through, relay};

/// A proxy that injects one fault into each of its first connections.
struct Proxy {
    port: u16,
    /// The number of connections so far.
    count: Arc<AtomicU64>,
}

impl Proxy {
    /// Starts a proxy for the node at `port`. The first `bad` connections are alternately cut or
    /// have one bit flipped in the node's output.
    fn start(port: u16, bad: u64) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let own = listener.local_addr().unwrap().port();
        let count = Arc::new(AtomicU64::new(0));
        let counted = count.clone();
        let back = move |node: &TcpStream, replica: &TcpStream| {
            let number = counted.fetch_add(1, Ordering::Relaxed);
            // Leave the text handshake intact, because this test is about the binary stream.
            let fault = (number < bad).then(|| (400 + number * 977, number % 2 == 1));
            carry(node, replica, fault)
        };
        relay(listener, ([127, 0, 0, 1], port).into(), pass_through, back);
        Self { port: own, count }
    }
}

/// Copies bytes until either side closes. At offset `fault.0` it flips a bit if `fault.1` is true,
/// and otherwise cuts the link.
fn carry(
    mut from: &TcpStream,
    mut to: &TcpStream,
    mut fault: Option<(u64, bool)>,
) -> io::Result<()> {
    let mut bytes = [0; 4096];
    let mut carried = 0;
    while let Ok(len @ 1..) = from.read(&mut bytes) {
        let end = carried + u64::try_from(len).unwrap();
        let mut kept = len;
        if let Some((at, changes)) = fault
            && at < end
        {
            let index = usize::try_from(at - carried).unwrap();
            if changes {
                bytes[index] ^= 4;
            } else {
                kept = index;
            }
            fault = None;
        }
        if to.write_all(&bytes[..kept]).is_err() || kept < len {
            break;
        }
        carried = end;
    }
    let _ = from.shutdown(Shutdown::Both);
    to.shutdown(Shutdown::Both)
}

#[test]
#[ignore = "slow"]
fn a_faulty_link_delivers_every_write_in_order() {
    const BAD: u64 = 12;
    let primary = Node::standalone("");
    let replica = Node::standalone("");
    let proxy = Proxy::start(primary.port, BAD);
    assert_eq!(replica.ask(&format!("replicaof 127.0.0.1 {}", proxy.port)), "OK");
    let mut client = primary.client();
    let began = std::time::Instant::now();
    let mut written = 0;
    while proxy.count.load(Ordering::Relaxed) <= BAD {
        let value = "v".repeat(written % 700);
        assert_eq!(client.ask(&format!("set key:{} {value}.", written % 100)), "OK");
        assert_eq!(client.ask("incr count"), (written + 1).to_string());
        written += 1;
        assert!(began.elapsed() < PATIENCE, "after {written} writes");
    }
    // Despite the faults, the replica must have every write that it acknowledged.
    replica.await_link();
    assert_eq!(client.ask("wait 1 60000"), "1");
    assert_eq!(replica.ask("get count"), written.to_string());
    assert_eq!(replica.ask("debug digest"), client.ask("debug digest"));
}

/// A failure to write a log line must not end the replication thread.
#[test]
fn a_closed_log_pipe_does_not_stop_replication() {
    let (dir, port, primary) = (Directory::new(), own_port(), own_port());
    let (reads, log) = io::pipe().unwrap();
    drop(reads);
    let mut server = Node::new(dir, port, 0, &format!("--listen 127.0.0.1:{port}"), "--dir data");
    let started = server.start_with(|command| {
        command.stderr(log);
    });
    started.unwrap();
    let mut client = Client::connect(port).unwrap();
    assert!(client.ask(&format!("replicaof 127.0.0.1 {primary}")).starts_with("OK"));
    client.await_word("info replication", "refused");
    // Allow a few more attempts, so that the failure has been logged.
    std::thread::sleep(std::time::Duration::from_millis(100));
    let listener = TcpListener::bind(("127.0.0.1", primary)).unwrap();
    listener.set_nonblocking(true).unwrap();
    await_true("another attempt", || listener.accept().is_ok());
}
