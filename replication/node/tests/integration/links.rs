//! Tests of the transport on loopback: delivery, restarts, unknown callers and tampering.

#![allow(clippy::unwrap_used)]

mod proxy;

use std::io::{Read, Write};
use std::net::{IpAddr, TcpListener, TcpStream};
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, Receiver};
use std::sync::{Arc, Barrier, Condvar, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use proxy::{Proxy, Tampering};
use strandline_node::transport::peers::QUEUE_BYTES_MAX;
use strandline_node::transport::{
    Frame, Greeter, Greeting, Inbox, Peers, Secret, Security, Stripe, link,
};
use strandline_replication::cluster::{ClusterMap, MapChange};
use strandline_replication::group::{NodeId, NodeInfo, NodeList};

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);
const SECRET: &str = "the secret of these tests";

type Started = (Peers, JoinHandle<std::io::Result<()>>);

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

/// A node's transport and the frames that it has received.
struct Running {
    peers: Peers,
    thread: JoinHandle<std::io::Result<()>>,
    inbox: Receiver<(NodeId, Frame)>,
}

impl Running {
    fn start(nodes: NodeList, listener: TcpListener, secret: Option<&str>) -> Running {
        let secret = secret.map(|secret| Secret::new(secret.as_bytes()).unwrap());
        Running::from(|take| {
            Peers::start(
                nodes,
                listener,
                Security { secret, ..Security::default() },
                take,
                Arc::new(Welcoming),
            )
        })
    }

    fn from(start: impl FnOnce(Inbox) -> std::io::Result<Started>) -> Running {
        let (sender, inbox) = mpsc::channel();
        let take: Inbox = Arc::new(move |from, frame| {
            // The test may have dropped the receiver.
            let _ = sender.send((from, frame));
        });
        let (peers, thread) = start(take).unwrap();
        Running { peers, thread, inbox }
    }

    #[cfg(feature = "tls")]
    fn start_with_tls(nodes: NodeList, listener: TcpListener) -> Running {
        use std::os::unix::fs::PermissionsExt;
        let dir = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/tls");
        let [certificate, key] = ["pem", "key"].map(|kind| dir.join(format!("node.{kind}")));
        // Git does not preserve this mode.
        std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o600)).unwrap();
        let tls = strandline_node::transport::tls::Tls::load(
            &certificate,
            &key,
            &dir.join("authority.pem"),
        );
        let security = Security { secret: None, tls: Some(tls.unwrap()) };
        Running::from(|take| Peers::start(nodes, listener, security, take, Arc::new(Welcoming)))
    }

    fn stop(self) -> Vec<(NodeId, Frame)> {
        self.peers.stop();
        self.thread.join().unwrap().unwrap();
        self.inbox.try_iter().collect()
    }

    fn next(&self) -> (NodeId, Frame) {
        self.inbox.recv_timeout(HANGS_AFTER).unwrap()
    }

    /// Sends a frame as soon as there is a connection.
    fn send(&self, to: NodeId, frame: &Frame) {
        wait_for(|| self.peers.send(to, frame.clone()));
    }
}

/// A test is considered hung after this time, which is generous even for a loaded machine.
const HANGS_AFTER: Duration = Duration::from_secs(300);

/// Waits until a condition holds.
fn wait_for(mut has_happened: impl FnMut() -> bool) {
    let began = Instant::now();
    while !has_happened() {
        assert!(began.elapsed() < HANGS_AFTER, "the condition never held");
        std::thread::sleep(Duration::from_millis(2));
    }
}

fn listener() -> TcpListener {
    TcpListener::bind("127.0.0.1:0").unwrap()
}

fn port(listener: &TcpListener) -> u16 {
    listener.local_addr().unwrap().port()
}

/// Returns a list of the nodes 1, 2, ... with these peer ports.
fn nodes(own: u64, ports: &[u16]) -> NodeList {
    let list: Vec<String> =
        (1..).zip(ports).map(|(id, port)| format!("{id}=127.0.0.1:{id}@{port}")).collect();
    NodeList::parse(own, &list.join(",")).unwrap()
}

/// Returns a function that starts a node for each kind of authentication.
fn ways() -> Vec<fn(NodeList, TcpListener) -> Running> {
    vec![
        |nodes, listener| Running::start(nodes, listener, None),
        |nodes, listener| Running::start(nodes, listener, Some(SECRET)),
        #[cfg(feature = "tls")]
        Running::start_with_tls,
    ]
}

fn message(text: &str) -> Frame {
    Frame::Data(text.as_bytes().to_vec())
}

#[test]
fn frames_arrive_once_and_in_order_on_every_link() {
    for start in ways() {
        let listeners = [listener(), listener(), listener()];
        let ports: Vec<u16> = listeners.iter().map(port).collect();
        let cluster: Vec<Running> =
            (1..).zip(listeners).map(|(id, listener)| start(nodes(id, &ports), listener)).collect();
        // Mix long and short frames, so that only some are batched.
        let frames = |from: u64, to: u64| {
            (0..60_usize).map(move |number| {
                let len = [0, 10, 1000, 40_000][number % 4] + if number == 7 { 900_000 } else { 0 };
                let byte = u8::try_from(from * 100 + to * 10 + 1).unwrap_or(255);
                let mut body = vec![byte; len];
                body.extend_from_slice(&number.to_le_bytes());
                match number % 3 {
                    0 | 1 => Frame::Data(body),
                    _ if len < 1000 => Frame::Urgent(body),
                    _ => Frame::Reply(body),
                }
            })
        };
        for from in 1..=3_u64 {
            let sender = &cluster[usize::try_from(from - 1).unwrap()];
            for to in (1..=3).filter(|to| *to != from) {
                for frame in frames(from, to) {
                    sender.send(NodeId(to), &frame);
                }
                assert!(sender.peers.is_connected(NodeId(to)));
            }
            assert!(!sender.peers.send(NodeId(from), message("to itself")));
            assert!(!sender.peers.send(NodeId(9), message("to nobody")));
        }
        for (to, node) in (1..).zip(&cluster) {
            // Urgent frames may overtake others, but keep their own order.
            let is_time = |frame: &Frame| matches!(frame, Frame::Urgent(_));
            let expected = [true, false].map(|of_time| {
                let frames = |from| frames(from, to).filter(move |one| is_time(one) == of_time);
                (0..=3).map(frames).collect::<Vec<_>>()
            });
            let [mut times, mut others] = expected;
            for _ in 0..120 {
                let (from, frame) = node.next();
                let place = usize::try_from(from.0).unwrap();
                let expected = if is_time(&frame) { &mut times } else { &mut others };
                assert!(Some(frame) == expected[place].next(), "from {from} to {to}");
            }
        }
        for node in cluster {
            assert!(node.stop().is_empty(), "nothing arrives twice");
        }
    }
}

#[test]
fn a_node_with_another_secret_cannot_connect() {
    // Node 1 reaches each peer through a proxy, which counts its attempts.
    let listeners = [listener(), listener(), listener()];
    let proxies: Vec<Proxy> =
        listeners.iter().map(|listener| Proxy::start(port(listener))).collect();
    let ports: Vec<u16> = proxies.iter().map(|proxy| proxy.port).collect();
    let secrets = [SECRET, SECRET, "a secret of somebody else"];
    let [one, two, three]: [Running; 3] = (1..)
        .zip(listeners)
        .zip(secrets)
        .map(|((id, listener), secret)| Running::start(nodes(id, &ports), listener, Some(secret)))
        .collect::<Vec<_>>()
        .try_into()
        .map_err(|_| "three")
        .unwrap();
    one.send(TWO, &message("among us"));
    assert_eq!(two.next(), (ONE, message("among us")));
    wait_for(|| proxies[2].connections.load(Ordering::SeqCst) >= 6);
    for (node, to) in [(&one, THREE), (&two, THREE), (&three, ONE), (&three, TWO)] {
        assert!(!node.peers.is_connected(to));
        assert!(!node.peers.send(to, message("to an unknown node")));
    }
    assert!(three.stop().is_empty());
    one.stop();
    two.stop();
}

/// A proxy tampers with one frame among others. No frame may arrive changed or out of order, and
/// the next connection must work.
#[test]
fn tampered_frames_are_not_delivered() {
    let tamperings = [
        Tampering::Alter,
        Tampering::Relabel,
        Tampering::Repeat,
        Tampering::Drop,
        Tampering::Swap,
        Tampering::Cut,
    ];
    for tampering in tamperings {
        let listeners = [listener(), listener()];
        let proxy = Proxy::start(port(&listeners[1]));
        let ports = [port(&listeners[0]), proxy.port];
        let [one, two] = listeners;
        let one = Running::start(nodes(1, &ports), one, Some(SECRET));
        let two = Running::start(nodes(2, &ports), two, Some(SECRET));
        one.send(TWO, &message("before"));
        assert_eq!(two.next(), (ONE, message("before")), "{tampering:?}");

        *proxy.tampering.lock().unwrap() = Some(tampering);
        one.send(TWO, &message("victim"));
        wait_for(|| {
            // Send until a frame arrives over a new connection.
            one.peers.send(TWO, message("behind"));
            proxy.connections.load(Ordering::SeqCst) >= 2
        });
        one.send(TWO, &message("after"));
        let mut victims = 0;
        loop {
            match two.next().1 {
                frame if frame == message("after") => break,
                frame if frame == message("victim") => victims += 1,
                frame => assert_eq!(frame, message("behind"), "{tampering:?}"),
            }
        }
        // A repeated frame is valid the first time.
        assert_eq!(victims, u64::from(tampering == Tampering::Repeat), "{tampering:?}");
        one.stop();
        two.stop();
    }
}

#[test]
fn a_restarted_node_is_reconnected() {
    let listeners = [listener(), listener()];
    let ports = [port(&listeners[0]), port(&listeners[1])];
    let [one, two] = listeners;
    let one = Running::start(nodes(1, &ports), one, Some(SECRET));
    let mut two = Running::start(nodes(2, &ports), two, Some(SECRET));
    for round in ["first", "second", "third"] {
        one.send(TWO, &message(round));
        assert_eq!(two.next(), (ONE, message(round)));
        two.send(ONE, &message(round));
        assert_eq!(one.next(), (TWO, message(round)));
        let peers = two.peers.clone();
        two.stop();
        assert!(!peers.is_connected(ONE), "a stopped node has no connections");
        assert!(!peers.send(ONE, message("too late")));
        wait_for(|| !one.peers.is_connected(TWO));
        assert!(!one.peers.send(TWO, message("into the void")));
        let listener = Peers::bind(&nodes(2, &ports)).unwrap();
        two = Running::start(nodes(2, &ports), listener, Some(SECRET));
    }
    one.stop();
    two.stop();
}

#[test]
fn the_queue_for_a_node_that_does_not_read_is_bounded() {
    let listeners = [listener(), listener()];
    let ports = [port(&listeners[0]), port(&listeners[1])];
    let [one, two] = listeners;
    let one = Running::start(nodes(1, &ports), one, None);
    let gate = Arc::new((Mutex::new(false), Condvar::new()));
    let behind = gate.clone();
    let inbox: Inbox = Arc::new(move |_, _| {
        let open = behind.0.lock().unwrap();
        drop(behind.1.wait_while(open, |open| !*open).unwrap());
    });
    let (peers, thread) =
        Peers::start(nodes(2, &ports), two, Security::default(), inbox, Arc::new(Welcoming))
            .unwrap();
    let frame = Frame::Data(vec![7; 1 << 20]);
    one.send(TWO, &frame);
    let mut accepted = frame.body().len();
    // Sending ends when the queue is full or the connection has timed out.
    while one.peers.send(TWO, frame.clone()) {
        accepted += frame.body().len();
        // The bound also allows for the kernel's buffers and one read.
        assert!(accepted < 2 * QUEUE_BYTES_MAX, "the queue is unbounded");
    }
    *gate.0.lock().unwrap() = true;
    gate.1.notify_all();
    one.send(TWO, &frame);
    one.stop();
    peers.stop();
    thread.join().unwrap().unwrap();
}

#[test]
fn a_blocked_thread_does_not_hold_up_the_groups_of_other_stripes() {
    let listeners = [listener(), listener()];
    let ports = [port(&listeners[0]), port(&listeners[1])];
    let [one, two] = listeners;
    let one = Running::start(nodes(1, &ports), one, None);

    // Each frame blocks its thread until all four have arrived.
    let arrived = Arc::new(Barrier::new(4));
    let two = Running::from(|take| {
        let inbox: Inbox = Arc::new(move |from, frame| {
            if frame == message("block") {
                arrived.wait();
            }
            take(from, frame);
        });
        Peers::start(nodes(2, &ports), two, Security::default(), inbox, Arc::new(Welcoming))
    });

    // The first thread performs the handshakes, so all stripes connect before it is blocked.
    let on_stripe = |number| one.peers.on_stripe(Stripe::new(number, 4).unwrap());
    let stripes = [one.peers.clone(), on_stripe(1), on_stripe(2), on_stripe(3)];
    for text in ["hello", "block"] {
        stripes.iter().for_each(|peers| wait_for(|| peers.send(TWO, message(text))));
        stripes.iter().for_each(|_| assert_eq!(two.next(), (ONE, message(text))));
    }

    two.stop();
    wait_for(|| stripes.iter().all(|peers| !peers.is_connected(TWO)));
    one.stop();
}

#[test]
fn unknown_callers_do_not_keep_nodes_out() {
    let listeners = [listener(), listener()];
    let ports = [port(&listeners[0]), port(&listeners[1])];
    let [one, two] = listeners;
    let two = Running::start(nodes(2, &ports), two, Some(SECRET));
    // Open more connections than may be pending. They send garbage or nothing.
    let unknown_callers: Vec<TcpStream> = (0..150_u8)
        .map(|number| {
            let mut unknown_caller = TcpStream::connect(("127.0.0.1", ports[1])).unwrap();
            let garbage = vec![number; usize::from(number)];
            // The node may have closed already.
            let _ = unknown_caller.write_all(&garbage);
            unknown_caller
        })
        .collect();
    let one = Running::start(nodes(1, &ports), one, Some(SECRET));
    one.send(TWO, &message("in spite of them"));
    assert_eq!(two.next(), (ONE, message("in spite of them")));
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
    let nodes = NodeList::parse(1, "1=127.0.0.1:1@2,2=192.0.2.1:1@2").unwrap();
    let inbox: Inbox = Arc::new(|_, _| {});
    let refused = Peers::start(nodes, listener(), Security::default(), inbox, Arc::new(Welcoming))
        .unwrap_err();
    assert!(refused.to_string().contains("cluster secret"), "{refused}");
}

#[test]
fn a_panic_in_the_inbox_ends_the_thread_and_closes_the_queues() {
    let listeners = [listener(), listener()];
    let ports = [port(&listeners[0]), port(&listeners[1])];
    let [one, two] = listeners;
    let one = Running::start(nodes(1, &ports), one, None);
    let inbox: Inbox = Arc::new(|_, _| panic!("on purpose"));
    let (peers, thread) =
        Peers::start(nodes(2, &ports), two, Security::default(), inbox, Arc::new(Welcoming))
            .unwrap();
    wait_for(|| peers.is_connected(ONE));
    one.send(TWO, &message("the last one"));
    assert!(thread.join().is_err());
    assert!(!peers.is_connected(ONE));
    assert!(!peers.send(ONE, message("nobody sends it")));
    one.stop();
}

/// A new node is admitted, and a removed node is disconnected.
#[test]
fn a_new_node_is_admitted_and_a_removed_node_is_disconnected() {
    let listeners = [listener(), listener(), listener()];
    let ports: Vec<u16> = listeners.iter().map(port).collect();
    let [one, two, three] = listeners;
    let before = nodes(1, &ports[..2]);
    let one = Running::start(before.clone(), one, Some(SECRET));
    let two = Running::start(nodes(2, &ports[..2]), two, Some(SECRET));
    let own = NodeInfo::parse(&format!("3=127.0.0.1:3@{}", ports[2])).unwrap();
    one.send(TWO, &message("two are there"));
    assert_eq!(two.next(), (ONE, message("two are there")));

    let mut map = ClusterMap::founding(&before).apply(&MapChange::add_node(&own)).unwrap().unwrap();
    one.peers.update(Arc::new(before.after(&map)));
    let joins = Running::start(nodes(3, &ports).after(&map), three, Some(SECRET));
    one.send(THREE, &message("welcome"));
    assert_eq!(joins.next(), (ONE, message("welcome")));
    joins.send(TWO, &message("from who joined"));
    // Node 2 does not know node 3 yet, but admits it because its id is higher than all known ids.
    assert_eq!(two.next(), (THREE, message("from who joined")));

    map.nodes.remove(&TWO);
    one.peers.update(Arc::new(before.after(&map)));
    assert!(!one.peers.send(TWO, message("to who is gone")));
    wait_for(|| !two.peers.is_connected(ONE));
    one.send(THREE, &message("we are left"));
    assert_eq!(joins.next(), (ONE, message("we are left")));
    one.stop();
    two.stop();
    joins.stop();
}
