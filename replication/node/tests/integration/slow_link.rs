//! A cluster whose nodes are connected by slow links.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use socket2::SockRef;

use crate::cluster::{Cluster, Writes, get, term, unused_address};
use crate::relay::{pass_through, relay};

const LINK_BYTES_PER_SECOND: u32 = 4 << 20;

/// Kernel buffers on the way would delay heartbeats in a manner that no sender can prevent.
const PROXY_BUFFER_LEN: usize = 64 << 10;

/// Forwards connections from `public` to a free port at a limited rate, and returns that port.
pub(crate) fn start_slow_proxy(public: &str) -> io::Result<SocketAddr> {
    let listener = TcpListener::bind(public)?;
    SockRef::from(&listener).set_recv_buffer_size(PROXY_BUFFER_LEN)?;
    let private = unused_address();
    // A node sends its frames only on the connections that it has dialed.
    relay(listener, private, copy_slowly, pass_through);
    Ok(private)
}

fn copy_slowly(mut from: &TcpStream, mut to: &TcpStream) -> io::Result<()> {
    let mut buffer = vec![0; PROXY_BUFFER_LEN];
    while let len @ 1.. = from.read(&mut buffer)? {
        to.write_all(&buffer[..len])?;
        let len = u32::try_from(len).expect("the buffer is small");
        std::thread::sleep(Duration::from_secs(1) * len / LINK_BYTES_PER_SECOND);
    }
    Ok(())
}

#[test]
#[ignore = "slow"]
fn a_32_mib_value_on_a_slow_link_causes_no_election() {
    let mut cluster = Cluster::new(3);
    cluster.options.db.wal.segment_size = 64 << 20;
    for node in &mut cluster.nodes[..3] {
        node.listen = Some(start_slow_proxy(&node.entry.peer_address).unwrap().to_string());
    }
    cluster.start_all();
    for group in &cluster.groups {
        group.put("key", b"small").unwrap();
    }
    let before: Vec<u64> = cluster.groups.iter().map(term).collect();

    let value = vec![7; 32 << 20];
    let started = Instant::now();
    cluster.groups[cluster.leader()].put("key", &value).unwrap();
    assert!(started.elapsed() > 3 * cluster.options.election_timeout, "the link must be slow");
    assert!(cluster.groups.iter().all(|group| get(group, "key").as_ref() == Some(&value)));
    assert_eq!(cluster.groups.iter().map(term).collect::<Vec<_>>(), before);
}
