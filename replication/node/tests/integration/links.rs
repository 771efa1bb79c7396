//! Tests of the transport on loopback: delivery, restarts, unknown callers and tampering.

mod proxy;

use std::io::{self, Read, Write};
use std::net::{IpAddr, TcpListener, TcpStream};
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, Receiver};
use std::sync::{Arc, Barrier, Once};

use proxy::{Proxy, Tampering, VICTIM_LEN};
use strandline_node::platform::thread::JoinHandle;
use strandline_node::transport::peers::{PeerEvent, QUEUE_BYTES_MAX};
use strandline_node::transport::{
    Frame, FrameKind, Greeter, Greeting, Inbox, Peers, Secret, Security, Stripe, link,
};
use strandline_replication::cluster::{ClusterMap, MapChange};
use strandline_replication::group::{NodeId, NodeInfo, NodeList};

use crate::cluster::{PATIENCE, wait_until};

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);
const SECRET: &str = "the secret of these tests";

/// Approves every link without a call.
struct Welcoming;

impl Greeter for Welcoming {
    fn answer(self: Arc<Self>, _: Vec<u8>, _: IpAddr) -> Greeting<Option<Vec<u8>>> {
        Box::pin(std::future::ready(None))
    }

    fn approve(self: Arc<Self>, _: NodeInfo) -> Greeting<Result<bool, link::Error>> {
        Box::pin(std::future::ready(Ok(true)))
    }
}

/// A node's list of nodes, and its bound peer port.
struct Place(NodeList, TcpListener);

/// Returns the places of the nodes 1, 2, ... Each is dialed at the port that `public` returns for
/// its position and the port on which it listens.
fn places_behind<const N: usize>(mut public: impl FnMut(usize, u16) -> u16) -> [Place; N] {
    let listeners = [(); N].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let ports = listeners.iter().map(|listener| listener.local_addr().unwrap().port());
    let ports: Vec<u16> = ports.enumerate().map(|(at, port)| public(at, port)).collect();

    let mut ids = 1..;
    listeners.map(|listener| Place(nodes(ids.next().unwrap(), &ports), listener))
}

fn places<const N: usize>() -> [Place; N] {
    places_behind(|_, port| port)
}

/// Returns a list of the nodes 1, 2, ... with these peer ports.
fn nodes(own: u64, ports: &[u16]) -> NodeList {
    let list: Vec<String> =
        (1..).zip(ports).map(|(id, port)| format!("{id}=127.0.0.1:{port}")).collect();
    NodeList::parse_peers(own, &list.join(",")).unwrap()
}

fn with_secret(secret: &str) -> Security {
    Security { secret: Some(Secret::new(secret.as_bytes()).unwrap()), ..Security::default() }
}

impl Place {
    fn start(self) -> Running {
        self.start_with(with_secret(SECRET), |_| ()).unwrap()
    }

    /// Starts a node without credentials, which calls `before` with each frame that it receives.
    fn start_calling(self, before: impl Fn(&Frame) + Send + Sync + 'static) -> Running {
        self.start_with(Security::default(), before).unwrap()
    }

    fn start_with(
        self,
        security: Security,
        before: impl Fn(&Frame) + Send + Sync + 'static,
    ) -> io::Result<Running> {
        let (sender, received) = mpsc::channel();
        let inbox: Inbox = Box::new(move |from, event| {
            if let PeerEvent::Frame(frame) = event {
                before(&frame);
                // The test may have dropped the receiver.
                let _ = sender.send((from, frame));
            }
        });

        let id = self.0.own;
        let (peers, thread) =
            Peers::start(self.0, self.1.into(), security, inbox, Arc::new(Welcoming))?;
        Ok(Running { id, peers, thread, received })
    }
}

/// A node's transport and the frames that it has received.
struct Running {
    id: NodeId,
    peers: Peers,
    thread: JoinHandle<io::Result<()>>,
    received: Receiver<(NodeId, Frame)>,
}

impl Running {
    fn stop(self) -> Vec<(NodeId, Frame)> {
        self.peers.stop();
        self.thread.join().unwrap().unwrap();
        self.received.try_iter().collect()
    }

    fn next(&self) -> (NodeId, Frame) {
        self.received.recv_timeout(PATIENCE).unwrap()
    }

    /// Sends a frame as soon as there is a connection.
    fn send(&self, to: NodeId, frame: &Frame) {
        wait_until(|| self.peers.send(to, frame.clone()));
    }

    /// Sends a message, and checks that it is the next one to arrive.
    #[track_caller]
    fn assert_delivers(&self, to: &Running, text: &str) {
        self.send(to.id, &message(text));
        assert_eq!(to.next(), (self.id, message(text)));
    }
}

fn message(text: &str) -> Frame {
    Frame::new(FrameKind::Data, text)
}

#[test]
fn frames_arrive_once_and_in_order_on_every_link() {
    // Mix long and short frames, so that only some are batched.
    let frames = |from: NodeId, to: NodeId| {
        (0..60_usize).map(move |number| {
            let len = [0, 10, 1000, 40_000][number % 4] + if number == 7 { 900_000 } else { 0 };
            let byte = u8::try_from(from.0 * 10 + to.0).unwrap();
            let kind = match number % 3 {
                0 | 1 => FrameKind::Data,
                _ if len < 1000 => FrameKind::Urgent,
                _ => FrameKind::Reply,
            };
            Frame::new(kind, [&vec![byte; len][..], &number.to_le_bytes()].concat())
        })
    };
    let ids = [ONE, TWO, THREE];
    let others = |own: NodeId| ids.into_iter().filter(move |id| *id != own);

    for security in [
        Security::default(),
        with_secret(SECRET),
        #[cfg(feature = "tls")]
        Security { tls: Some(crate::cluster::tls()), ..Security::default() },
    ] {
        let cluster =
            places::<3>().map(|place| place.start_with(security.clone(), |_| ()).unwrap());
        for (from, sender) in ids.into_iter().zip(&cluster) {
            for to in others(from) {
                for frame in frames(from, to) {
                    sender.send(to, &frame);
                }
                assert!(sender.peers.is_connected(to));
            }
            assert!(!sender.peers.send(from, message("to itself")));
            assert!(!sender.peers.send(NodeId(9), message("to nobody")));
        }

        // Urgent frames may overtake others, but keep their own order. The sort is stable.
        let order = |(from, frame): &(NodeId, Frame)| (*from, frame.kind == FrameKind::Urgent);
        for (to, node) in ids.into_iter().zip(&cluster) {
            let sent = others(to).flat_map(|from| frames(from, to).map(move |frame| (from, frame)));
            let mut sent: Vec<_> = sent.collect();
            let mut received: Vec<_> = sent.iter().map(|_| node.next()).collect();
            sent.sort_by_key(order);
            received.sort_by_key(order);
            assert!(received == sent, "to {to} with {security:?}");
        }
        assert!(cluster.into_iter().all(|node| node.stop().is_empty()), "nothing arrives twice");
    }
}

#[test]
fn a_node_with_another_secret_cannot_connect() {
    // Node 3 is reached through a proxy, which counts the attempts.
    let proxy = Proxy::default();
    let [one, two, three] =
        places_behind(|at, port| if at == 2 { proxy.start(port) } else { port });
    let [one, two] = [one, two].map(Place::start);
    let three = three.start_with(with_secret("a secret of somebody else"), |_| ()).unwrap();

    one.assert_delivers(&two, "among us");
    wait_until(|| proxy.connections.load(Ordering::SeqCst) >= 6);
    for (node, to) in [(&one, THREE), (&two, THREE), (&three, ONE), (&three, TWO)] {
        assert!(!node.peers.is_connected(to));
        assert!(!node.peers.send(to, message("to an unknown node")));
    }
    assert!([three, one, two].into_iter().all(|node| node.stop().is_empty()));
}

#[test]
fn no_frame_passes_a_relay_in_clear() {
    for security in [Security::default(), with_secret(SECRET)] {
        let proxy = Proxy::default();
        let places = places_behind(|at, port| if at == 1 { proxy.start(port) } else { port });
        let [one, two] = places.map(|place| place.start_with(security.clone(), |_| ()).unwrap());

        // These are written by the sender, by the link's task, and in pieces.
        for count in [1, 10_000, 50_000] {
            one.assert_delivers(&two, &"confidential".repeat(count));
        }
        let seen = std::mem::take(&mut *proxy.seen.lock().unwrap());
        assert!(seen.len() > 60_000 * "confidential".len());
        assert!(!String::from_utf8_lossy(&seen).contains("confidential"));
        one.stop();
        two.stop();
    }
}

/// A proxy tampers with one frame among others. No frame may arrive changed or out of order, and
/// the next connection must work.
#[test]
fn tampered_frames_are_not_delivered() {
    use Tampering::{Alter, Cut, Drop, Relabel, Repeat, Swap};

    let victim = message(&"v".repeat(VICTIM_LEN));
    for tampering in [Alter, Relabel, Repeat, Drop, Swap, Cut] {
        let proxy = Proxy::default();
        let places = places_behind(|at, port| if at == 1 { proxy.start(port) } else { port });
        let [one, two] = places.map(Place::start);
        one.assert_delivers(&two, "before");

        *proxy.tampering.lock().unwrap() = Some(tampering);
        one.send(TWO, &victim);
        wait_until(|| {
            // Send until a frame arrives over a new connection.
            one.peers.send(TWO, message("behind"));
            proxy.connections.load(Ordering::SeqCst) >= 2
        });
        one.send(TWO, &message("after"));

        let mut victims = 0;
        loop {
            match two.next().1 {
                frame if frame == message("after") => break,
                frame if frame == victim => victims += 1,
                frame => assert_eq!(frame, message("behind"), "{tampering:?}"),
            }
        }
        // A repeated frame is valid the first time.
        assert_eq!(victims, u64::from(tampering == Repeat), "{tampering:?}");
        one.stop();
        two.stop();
    }
}

#[test]
fn a_restarted_node_is_reconnected() {
    let [one, two] = places();
    let list = two.0.clone();
    let [one, mut two] = [one, two].map(Place::start);
    for round in ["first", "second", "third"] {
        one.assert_delivers(&two, round);
        two.assert_delivers(&one, round);

        let peers = two.peers.clone();
        two.stop();
        assert!(!peers.is_connected(ONE), "a stopped node has no connections");
        assert!(!peers.send(ONE, message("too late")));
        wait_until(|| !one.peers.is_connected(TWO));
        assert!(!one.peers.send(TWO, message("into the void")));
        two = Place(list.clone(), TcpListener::bind(&list.own().peer_address).unwrap()).start();
    }
    one.stop();
    two.stop();
}

#[test]
fn the_queue_for_a_node_that_does_not_read_is_bounded() {
    static MAY_READ: Once = Once::new();
    let [one, two] = places();
    let one = one.start_calling(|_| ());
    let two = two.start_calling(|_| MAY_READ.wait());

    let frame = Frame::new(FrameKind::Data, vec![7; 1 << 20]);
    one.send(TWO, &frame);
    let mut accepted = frame.body.len();
    // Sending ends when the queue is full or the connection has timed out.
    while one.peers.send(TWO, frame.clone()) {
        accepted += frame.body.len();
        // The bound also allows for the kernel's buffers and one read.
        assert!(accepted < 2 * QUEUE_BYTES_MAX, "the queue is unbounded");
    }

    MAY_READ.call_once(|| ());
    one.send(TWO, &frame);
    one.stop();
    two.stop();
}

#[test]
fn a_blocked_thread_does_not_hold_up_the_groups_of_other_stripes() {
    let [one, two] = places();
    let one = one.start_calling(|_| ());

    // Each frame blocks its thread until all four have arrived.
    let arrived = Barrier::new(4);
    let two = two.start_calling(move |frame| {
        if *frame == message("block") {
            arrived.wait();
        }
    });

    // The first thread performs the handshakes, so all stripes connect before it is blocked.
    let on_stripe = |number| one.peers.on_stripe(Stripe::new(number, 4).unwrap());
    let stripes = [one.peers.clone(), on_stripe(1), on_stripe(2), on_stripe(3)];
    for text in ["hello", "block"] {
        for peers in &stripes {
            wait_until(|| peers.send(TWO, message(text)));
        }
        for _ in &stripes {
            assert_eq!(two.next(), (ONE, message(text)));
        }
    }

    two.stop();
    wait_until(|| stripes.iter().all(|peers| !peers.is_connected(TWO)));
    one.stop();
}

#[test]
#[ignore = "slow"]
fn unknown_callers_do_not_keep_nodes_out() {
    let [one, two] = places();
    let address = two.1.local_addr().unwrap();
    let two = two.start();

    // Open more connections than may be pending. They send garbage or nothing.
    let call = |number: u8| {
        let mut unknown_caller = TcpStream::connect(address).unwrap();
        // The node may have closed already.
        let _ = unknown_caller.write_all(&vec![number; usize::from(number)]);
        unknown_caller
    };
    let unknown_callers: Vec<TcpStream> = (0..150).map(call).collect();

    let one = one.start();
    one.assert_delivers(&two, "in spite of them");
    for mut unknown_caller in unknown_callers {
        let mut response = Vec::new();
        let _ = unknown_caller.read_to_end(&mut response);
        assert!(response.is_empty(), "an unknown caller gets no answer");
    }
    one.stop();
    assert!(two.stop().is_empty());
}

#[test]
fn without_a_secret_there_are_no_links_beyond_this_machine() {
    let [Place(_, listener)] = places();
    let nodes = NodeList::parse_peers(1, "1=127.0.0.1:2,2=192.0.2.1:2").unwrap();
    let refused = Place(nodes, listener).start_with(Security::default(), |_| ()).err().unwrap();
    assert!(refused.to_string().contains("cluster secret"), "{refused}");
}

#[test]
fn a_panic_in_the_inbox_ends_the_thread_and_closes_the_queues() {
    let [one, two] = places();
    let one = one.start_calling(|_| ());
    let Running { peers, thread, .. } = two.start_calling(|_| panic!("on purpose"));

    wait_until(|| peers.is_connected(ONE));
    one.send(TWO, &message("the last one"));
    assert!(thread.join().is_err());
    assert!(!peers.is_connected(ONE));
    assert!(!peers.send(ONE, message("nobody sends it")));
    one.stop();
}

#[test]
fn a_new_node_is_admitted_and_a_removed_node_is_disconnected() {
    let all = places::<3>();
    let ports = all.each_ref().map(|place| place.1.local_addr().unwrap().port());
    let [Place(_, one), Place(_, two), Place(joining, three)] = all;
    let before = nodes(1, &ports[..2]);
    let one = Place(before.clone(), one).start();
    let two = Place(nodes(2, &ports[..2]), two).start();
    one.assert_delivers(&two, "two are there");

    let add = MapChange::add_node(joining.own());
    let mut map = ClusterMap::founding(&before).apply(&add).unwrap().unwrap();
    one.peers.update(Arc::new(before.after(&map)));
    let three = Place(joining.after(&map), three).start();
    one.assert_delivers(&three, "welcome");
    // Node 2 does not know node 3 yet, but admits it because its id is higher than all known ids.
    three.assert_delivers(&two, "from who joined");

    map.nodes.remove(&TWO);
    one.peers.update(Arc::new(before.after(&map)));
    assert!(!one.peers.send(TWO, message("to who is gone")));
    wait_until(|| !two.peers.is_connected(ONE));
    one.assert_delivers(&three, "we are left");
    for node in [one, two, three] {
        node.stop();
    }
}
