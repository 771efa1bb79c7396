//! TCP and UDP in memory, over a [`Link`] in each direction between any two machines.
//!
//! A link keeps its packets in order. While it is cut, it loses datagrams and holds back all else,
//! as TCP's retransmissions would. There is no slow start, and acknowledgements take no time.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use strandline_node::platform::simulation::{Datagrams, Listener, Stream};
use tokio::io::{ReadBuf, Ready};

use super::threads::step_time_us as now_us;
use super::{CLIENTS, record};

/// The most bytes that a connection has sent and that have not been read.
const WINDOW_LEN: usize = 4 << 20;
/// The most bytes of one connection that wait for a busy link.
const BACKLOG_LEN_MAX: usize = 32 << 10;
/// The most datagrams that wait for a stalled process.
const DATAGRAMS_MAX: usize = 256;
/// The headers of IP and TCP for one write and for its acknowledgement.
const TCP_OVERHEAD: usize = 104;
const UDP_OVERHEAD: usize = 28;
const TICK_US: u64 = 1000;

thread_local! {
    static NETWORK: RefCell<Network> = RefCell::default();
}

fn with<T>(act: impl FnOnce(&mut Network) -> T) -> T {
    NETWORK.with_borrow_mut(act)
}

/// Each machine has a loopback address, so that servers need no secret.
pub(crate) fn address_of(machine: u8, port: u16) -> SocketAddr {
    ([127, 0, 1, machine], port).into()
}

pub(crate) fn machine_of(address: SocketAddr) -> u8 {
    let IpAddr::V4(ip) = address.ip() else { panic!("{address} is not simulated") };
    ip.octets()[3]
}

/// The way from one machine to another.
#[derive(Default)]
pub(crate) struct Link {
    pub(crate) delay_ms: u64,
    /// All connections share it. `None` is no limit.
    pub(crate) bytes_per_second: Option<u64>,
    pub(crate) is_cut: bool,
    pub(crate) blocks_udp: bool,
    busy_until_us: u64,
    last_due_us: u64,
    held: Vec<Packet>,
}

/// The numbers are those of the receiving ends.
enum Packet {
    Open(usize),
    Opened(usize),
    Data(usize, Vec<u8>),
    Close(usize),
    Reset(usize),
    Datagram(SocketAddr, Vec<u8>),
}

enum Event {
    Arrive((u8, u8), Packet),
    /// The link has sent the backlog of this end.
    Drained(usize),
}

/// One end of a connection. The numbers of the two ends differ in their lowest bit.
struct End {
    address: SocketAddr,
    is_open: bool,
    has_sent_all: bool,
    has_received_all: bool,
    is_dropped: bool,
    received: VecDeque<u8>,
    in_window: usize,
    backlog: usize,
    sent_until_us: u64,
    readers: Vec<Waker>,
    writers: Vec<Waker>,
}

impl End {
    fn new(address: SocketAddr) -> End {
        End {
            address,
            is_open: false,
            has_sent_all: false,
            has_received_all: false,
            is_dropped: false,
            received: VecDeque::new(),
            in_window: 0,
            backlog: 0,
            sent_until_us: 0,
            readers: Vec::new(),
            writers: Vec::new(),
        }
    }

    fn reset(&mut self) {
        self.has_sent_all = true;
        self.has_received_all = true;
        wake(&mut self.readers);
        wake(&mut self.writers);
    }
}

fn wait<T>(waiters: &mut Vec<Waker>, context: &Context<'_>) -> Poll<T> {
    if !waiters.iter().any(|known| known.will_wake(context.waker())) {
        waiters.push(context.waker().clone());
    }
    Poll::Pending
}

fn wake(waiters: &mut Vec<Waker>) {
    while let Some(waiter) = waiters.pop() {
        waiter.wake();
    }
}

/// The connections or datagrams that have arrived at a bound port.
#[derive(Default)]
struct Queue<T>(VecDeque<T>, Vec<Waker>);

impl<T> Queue<T> {
    fn push(&mut self, item: T) {
        self.0.push_back(item);
        wake(&mut self.1);
    }

    fn poll(&mut self, context: &Context<'_>) -> Poll<T> {
        self.0.pop_front().map_or_else(|| wait(&mut self.1, context), Poll::Ready)
    }
}

#[derive(Default)]
struct Network {
    links: BTreeMap<(u8, u8), Link>,
    events: BTreeMap<u64, VecDeque<Event>>,
    ends: Vec<End>,
    listeners: BTreeMap<SocketAddr, Queue<usize>>,
    sockets: BTreeMap<SocketAddr, Queue<Vec<u8>>>,
    /// The next connection between servers that carries this text breaks instead.
    fatal_text: Option<String>,
    /// The ends whose data is lost on the way.
    silenced: Vec<usize>,
    /// The bytes that each server has sent to the others.
    traffic: BTreeMap<u8, usize>,
}

impl Network {
    fn link(&mut self, (from, to): (u8, u8)) -> &mut Link {
        let delay_ms = u64::from(from != to && from != CLIENTS && to != CLIENTS);
        self.links.entry((from, to)).or_insert_with(|| Link { delay_ms, ..Link::default() })
    }

    fn route(&self, end: usize) -> (u8, u8) {
        (machine_of(self.ends[end].address), machine_of(self.ends[end ^ 1].address))
    }

    fn plan(&mut self, due_us: u64, event: Event) {
        self.events.entry(due_us - due_us % TICK_US).or_default().push_back(event);
    }

    /// Returns when the packet will have left.
    fn send(&mut self, route: (u8, u8), packet: Packet) -> u64 {
        *self.traffic.entry(route.0).or_default() += match &packet {
            _ if route.0 == CLIENTS || route.1 == CLIENTS => 0,
            Packet::Data(_, bytes) => bytes.len() + TCP_OVERHEAD,
            Packet::Datagram(_, bytes) => bytes.len() + UDP_OVERHEAD,
            _ => TCP_OVERHEAD,
        };

        let link = self.link(route);
        link.busy_until_us = link.busy_until_us.max(now_us());
        if let Packet::Data(_, bytes) | Packet::Datagram(_, bytes) = &packet {
            record(crc32fast::hash(bytes));
            let time_us = link.bytes_per_second.map(|rate| bytes.len() as u64 * 1_000_000 / rate);
            link.busy_until_us += time_us.unwrap_or(0);
        }

        link.last_due_us = link.last_due_us.max(link.busy_until_us + 1000 * link.delay_ms);
        let Link { busy_until_us, last_due_us, .. } = *link;
        self.plan(last_due_us, Event::Arrive(route, packet));
        busy_until_us
    }

    fn arrive(&mut self, route: (u8, u8), packet: Packet) {
        if self.is_silenced(route, &packet) {
            return;
        }

        let link = self.link(route);
        let back = (route.1, route.0);

        match packet {
            Packet::Datagram(..) if link.is_cut || link.blocks_udp => {}
            _ if link.is_cut => link.held.push(packet),
            Packet::Datagram(to, bytes) => {
                if let Some(queue) = self.sockets.get_mut(&to)
                    && queue.0.len() < DATAGRAMS_MAX
                {
                    queue.push(bytes);
                }
            }
            Packet::Open(end) => match self.listeners.get_mut(&self.ends[end].address) {
                Some(queue) if !self.ends[end ^ 1].is_dropped => {
                    queue.push(end);
                    self.ends[end].is_open = true;
                    self.send(back, Packet::Opened(end ^ 1));
                }
                _ => _ = self.send(back, Packet::Reset(end ^ 1)),
            },
            Packet::Opened(end) => {
                self.ends[end].is_open = true;
                wake(&mut self.ends[end].readers);
            }
            Packet::Data(end, _) if self.ends[end].has_received_all => {
                self.send(back, Packet::Reset(end ^ 1));
            }
            Packet::Data(end, bytes) if self.is_fatal(route, &bytes) => {
                self.ends[end].reset();
                self.ends[end ^ 1].reset();
            }
            Packet::Data(end, bytes) => {
                self.ends[end].received.extend(&bytes);
                wake(&mut self.ends[end].readers);
            }
            Packet::Close(end) => {
                self.ends[end].has_received_all = true;
                wake(&mut self.ends[end].readers);
            }
            Packet::Reset(end) => self.ends[end].reset(),
        }
    }

    fn is_silenced(&self, route: (u8, u8), packet: &Packet) -> bool {
        let is_in_use = |end: &usize| self.route(*end) == route && !self.ends[*end].is_dropped;
        match packet {
            Packet::Data(end, _) => self.silenced.contains(&(end ^ 1)),
            Packet::Datagram(..) => self.silenced.iter().any(is_in_use),
            _ => false,
        }
    }

    fn is_fatal(&mut self, (from, to): (u8, u8), bytes: &[u8]) -> bool {
        let is_carried = |text: &mut String| String::from_utf8_lossy(bytes).contains(&*text);
        from != CLIENTS && to != CLIENTS && self.fatal_text.take_if(is_carried).is_some()
    }

    fn drop_end(&mut self, number: usize) {
        let end = &mut self.ends[number];
        if std::mem::replace(&mut end.is_dropped, true) {
            return;
        }

        end.reset();
        let has_read_all = std::mem::take(&mut end.received).is_empty();
        let packet = if has_read_all { Packet::Close } else { Packet::Reset };
        self.send(self.route(number), packet(number ^ 1));
    }

    fn write(&mut self, number: usize, context: &Context<'_>, bytes: &[u8]) -> Poll<usize> {
        let end = &mut self.ends[number];
        if end.sent_until_us < now_us() + TICK_US {
            end.backlog = 0;
        }
        let len = bytes.len().min(WINDOW_LEN - end.in_window).min(BACKLOG_LEN_MAX - end.backlog);
        if len == 0 && !bytes.is_empty() {
            return wait(&mut end.writers, context);
        }

        end.in_window += len;
        end.backlog += len;
        let sent_us = self.send(self.route(number), Packet::Data(number ^ 1, bytes[..len].into()));
        self.ends[number].sent_until_us = sent_us;
        if self.ends[number].backlog == BACKLOG_LEN_MAX {
            self.plan(sent_us, Event::Drained(number));
        }
        Poll::Ready(len)
    }
}

/// Handles the events that are due, and returns the time of the next one.
pub(super) fn deliver() -> Option<u64> {
    with(|network| {
        loop {
            let first = network.events.first_entry()?;
            if *first.key() > now_us() {
                return Some(*first.key());
            }
            for event in first.remove() {
                match event {
                    Event::Arrive(route, packet) => network.arrive(route, packet),
                    Event::Drained(end) => wake(&mut network.ends[end].writers),
                }
            }
        }
    })
}

/// Returns the bytes that each server has sent to the others, with the headers of the packets.
pub(crate) fn traffic() -> BTreeMap<u8, usize> {
    with(|network| network.traffic.clone())
}

/// Changes the link from one machine to another, but not the one back.
pub(crate) fn change_link(from: u8, to: u8, change: impl FnOnce(&mut Link)) {
    with(|network| {
        let link = network.link((from, to));
        change(link);
        for packet in std::mem::take(&mut link.held) {
            network.arrive((from, to), packet);
        }
    });
}

/// Breaks the connections between two machines, and loses the bytes that are on their way.
pub(crate) fn reset(one: u8, other: u8) {
    with(|network| {
        for end in 0..network.ends.len() {
            if [(one, other), (other, one)].contains(&network.route(end)) {
                network.ends[end].reset();
            }
        }
    });
}

/// Loses all that `from` sends on the connections that it has dialed to `to`, and its datagrams
/// until it has closed them. It still receives keepalives on them, and new connections work.
pub(crate) fn silence(from: u8, to: u8) {
    with(|network| {
        // The dialer has the first end of each pair.
        for end in (0..network.ends.len()).step_by(2) {
            if network.route(end) == (from, to) {
                network.silenced.push(end);
            }
        }
    });
}

/// Sets the text that breaks the next connection between servers that carries it. Returns the
/// previous one if no connection has carried that.
pub(crate) fn break_at(text: Option<String>) -> Option<String> {
    with(|network| std::mem::replace(&mut network.fatal_text, text))
}

/// Closes the sockets of a process that has ended.
pub(crate) fn close_all(machine: u8) {
    with(|network| {
        network.listeners.retain(|address, _| machine_of(*address) != machine);
        network.sockets.retain(|address, _| machine_of(*address) != machine);
        for end in 0..network.ends.len() {
            if network.route(end).0 == machine {
                network.drop_end(end);
            }
        }
    });
}

fn claim<T: Default>(
    ports: &mut BTreeMap<SocketAddr, Queue<T>>,
    machine: u8,
    wanted: SocketAddr,
) -> io::Result<SocketAddr> {
    let address = address_of(machine, wanted.port());
    if wanted != address && !wanted.ip().is_unspecified() {
        return Err(ErrorKind::AddrNotAvailable.into());
    }
    if ports.contains_key(&address) {
        return Err(ErrorKind::AddrInUse.into());
    }

    ports.insert(address, Queue::default());
    Ok(address)
}

pub(super) fn listen(machine: u8, address: SocketAddr) -> io::Result<Arc<dyn Listener>> {
    Ok(Arc::new(TcpPort(with(|network| claim(&mut network.listeners, machine, address))?)))
}

pub(super) fn bind(machine: u8, address: SocketAddr) -> io::Result<Arc<dyn Datagrams>> {
    Ok(Arc::new(UdpPort(with(|network| claim(&mut network.sockets, machine, address))?)))
}

pub(super) async fn connect(machine: u8, to: SocketAddr) -> io::Result<Box<dyn Stream>> {
    let socket = with(|network| {
        let number = network.ends.len();
        let from = address_of(machine, 1 << 15 | (number / 2) as u16);
        network.ends.extend([from, to].map(End::new));
        network.send(network.route(number), Packet::Open(number ^ 1));
        Socket(number)
    });

    let opened = poll_fn(|context| {
        with(|network| match &mut network.ends[socket.0] {
            End { is_open: true, .. } => Poll::Ready(Ok(())),
            End { has_received_all: true, .. } => Poll::Ready(Err(ErrorKind::ConnectionRefused)),
            end => wait(&mut end.readers, context),
        })
    });
    opened.await?;
    Ok(Box::new(socket))
}

#[derive(Debug)]
struct TcpPort(SocketAddr);

impl Listener for TcpPort {
    fn address(&self) -> SocketAddr {
        self.0
    }

    fn poll_accept(&self, context: &mut Context<'_>) -> Poll<Box<dyn Stream>> {
        let accepted = with(|network| network.listeners.get_mut(&self.0).unwrap().poll(context));
        accepted.map(|end| Box::new(Socket(end)) as _)
    }
}

impl Drop for TcpPort {
    fn drop(&mut self) {
        with(|network| {
            for end in network.listeners.remove(&self.0).unwrap_or_default().0 {
                network.drop_end(end);
            }
        });
    }
}

#[derive(Debug)]
struct UdpPort(SocketAddr);

impl Datagrams for UdpPort {
    fn send(&self, bytes: &[u8], to: SocketAddr) {
        let route = (machine_of(self.0), machine_of(to));
        with(|network| network.send(route, Packet::Datagram(to, bytes.into())));
    }

    fn poll_receive(&self, context: &mut Context<'_>) -> Poll<Vec<u8>> {
        with(|network| network.sockets.get_mut(&self.0).unwrap().poll(context))
    }
}

impl Drop for UdpPort {
    fn drop(&mut self) {
        with(|network| network.sockets.remove(&self.0));
    }
}

#[derive(Debug)]
struct Socket(usize);

impl Stream for Socket {
    fn addresses(&self) -> (SocketAddr, SocketAddr) {
        with(|network| (network.ends[self.0].address, network.ends[self.0 ^ 1].address))
    }

    fn poll_readable(&self, context: &mut Context<'_>) -> Poll<Ready> {
        with(|network| match &mut network.ends[self.0] {
            end if end.has_received_all => Poll::Ready(Ready::READABLE | Ready::READ_CLOSED),
            end if end.received.is_empty() => wait(&mut end.readers, context),
            _ => Poll::Ready(Ready::READABLE),
        })
    }

    fn read(&self, into: &mut ReadBuf<'_>, is_peek: bool) {
        with(|network| {
            let received = &mut network.ends[self.0].received;
            let len = received.len().min(into.remaining());
            into.put_slice(&received.make_contiguous()[..len]);

            if !is_peek {
                received.drain(..len);
                let sender = &mut network.ends[self.0 ^ 1];
                sender.in_window -= len;
                wake(&mut sender.writers);
            }
        });
    }

    fn unread_len(&self) -> usize {
        with(|network| network.ends[self.0].received.len())
    }

    fn poll_write(&self, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        with(|network| {
            if network.ends[self.0].has_sent_all {
                return Poll::Ready(Err(ErrorKind::BrokenPipe.into()));
            }
            network.write(self.0, context, bytes).map(Ok)
        })
    }

    fn shut_down(&self) {
        with(|network| {
            network.ends[self.0].has_sent_all = true;
            network.send(network.route(self.0), Packet::Close(self.0 ^ 1));
        });
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        with(|network| network.drop_end(self.0));
    }
}
