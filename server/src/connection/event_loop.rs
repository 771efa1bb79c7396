//! A connection thread: accepts connections, delivers write completions, closes idle connections
//! and drains at shutdown.
//!
//! Other threads reach it only through its [`Inbox`]. The group delivers completions there and the
//! listener delivers connections. One wake-up handles everything delivered so far.
//!
//! On a standalone server these threads also drive the log, so a brief write involves no other
//! thread:
//!
//! ```text
//! ready sockets        --> connections submit --> run a round, flush the log --> sleep
//! completion descriptor --> apply and deliver --> connections reply --> flush --> sleep
//! ```
//!
//! Each thread flushes its own appends. One or two of those that write also
//! watch the log's completion descriptor, which becomes readable when a disk write
//! finishes.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use strandline_node::platform::clock::{self, Instant};
use strandline_node::platform::task::Runtime;
use strandline_node::{Completion, NodeId};
use tokio::task::LocalSet;

use crate::connection::commands::lanes;
use crate::connection::mailbox::Mailbox;
use crate::connection::watch::{Descriptor, Watch};
use crate::connection::{Connection, Server};
use crate::core::client::Client;
use crate::net::socket::{Accepted, Pipe};
use crate::proxy::{Opening, Tunnel};
use crate::sync::lock;

/// A busy thread flushes its appends after this many turns. A turn handles a few dozen requests.
const TURNS_MAX: u32 = 4;
/// The interval between checks for idle connections.
const TICK: Duration = Duration::from_secs(1);
/// The seconds in which a client must log in.
const LOGIN_MAX_S: u64 = 15;
/// The time that connections get to finish at shutdown.
const DRAIN_MAX: Duration = Duration::from_secs(5);

/// The channel from other threads to a connection thread.
#[derive(Debug, Default)]
pub struct Inbox {
    /// Completed write batches. Its wake-up also announces new connections.
    pub mailbox: Arc<Mailbox>,
    /// New connections.
    connections: Mutex<Vec<Arrival>>,
}

/// A connection that a thread has yet to serve.
#[derive(Debug)]
struct Arrival {
    stream: Accepted,
    client: Arc<Client>,
    /// Set for a lane of a proxy, with the node of that proxy if it is another one.
    lane: Option<(Box<Opening>, Option<NodeId>)>,
}

impl Inbox {
    /// Hands a new connection to the thread.
    pub fn connect(&self, stream: Accepted, client: Arc<Client>) {
        self.push(Arrival { stream, client, lane: None });
    }

    /// Hands a new lane of this node's proxy to the thread.
    pub(super) fn connect_lane(&self, pipe: Pipe, client: Arc<Client>, opening: Opening) {
        let lane = Some((Box::new(opening), None));
        self.push(Arrival { stream: Accepted::Pipe(pipe), client, lane });
    }

    fn push(&self, arrival: Arrival) {
        lock(&self.connections).push(arrival);
        self.mailbox.notify.notify_one();
    }
}

/// The place where a connection waits for its write batch to complete.
#[derive(Debug, Default)]
pub struct Slot {
    /// The number of the awaited batch.
    awaited: Cell<u64>,
    /// The completion of that batch.
    finished: RefCell<Option<Completion>>,
    /// Wakes the connection's task.
    waker: RefCell<Option<Waker>>,
    /// Whether the connection is waiting for input with no request outstanding.
    pub idle: Cell<bool>,
    /// Whether the connection must end, because the node is stopping or cannot serve.
    is_dismissed: Cell<bool>,
    /// The number of ticks since the connection began, and whether it waits for the next.
    age_s: Cell<u64>,
    awaits_tick: Cell<bool>,
}

impl Slot {
    /// Starts waiting for the batch with this number.
    pub fn expect(&self, number: u64) {
        self.awaited.set(number);
        self.finished.borrow_mut().take();
    }

    /// Waits for the completion of the expected batch.
    pub async fn finished(&self) -> Completion {
        std::future::poll_fn(|context| match self.finished.borrow_mut().take() {
            Some(run) => Poll::Ready(run),
            None => self.wake_later(context),
        })
        .await
    }

    /// Returns whether the connection must end.
    pub fn is_dismissed(&self) -> bool {
        self.is_dismissed.get()
    }

    /// Waits until the connection must end. Unlike a wait for the server's flag, it takes no lock.
    pub async fn dismissed(&self) {
        std::future::poll_fn(|context| {
            if self.is_dismissed.get() { Poll::Ready(()) } else { self.wake_later(context) }
        })
        .await;
    }

    /// Returns the age of the connection in whole seconds. It reads no clock.
    pub fn age_s(&self) -> u64 {
        self.age_s.get()
    }

    /// Waits until the age changes. Unlike a timer, this is cheap enough for every request.
    pub async fn next_second(&self) {
        let age_s = self.age_s();
        self.awaits_tick.set(true);
        std::future::poll_fn(|context| {
            if self.age_s() > age_s { Poll::Ready(()) } else { self.wake_later(context) }
        })
        .await;
    }

    fn tick(&self) {
        self.age_s.set(self.age_s() + 1);
        if self.awaits_tick.take() {
            self.wake();
        }
    }

    fn wake_later<T>(&self, context: &Context<'_>) -> Poll<T> {
        let mut waker = self.waker.borrow_mut();
        match &*waker {
            Some(known) if known.will_wake(context.waker()) => {}
            _ => *waker = Some(context.waker().clone()),
        }
        Poll::Pending
    }

    fn wake(&self) {
        if let Some(waker) = &*self.waker.borrow() {
            waker.wake_by_ref();
        }
    }

    fn dismiss(&self) {
        if !self.is_dismissed.replace(true) {
            self.wake();
        }
    }

    fn deliver(&self, run: Completion) {
        // Ignore late completions. Their writes were already reported as unknown.
        if run.tag.sequence == self.awaited.get() {
            *self.finished.borrow_mut() = Some(run);
            self.wake();
        }
    }
}

/// Flushes the log if a connection has appended to it.
fn flush_if_requested(server: &Server, mailbox: &Mailbox) {
    if mailbox.take_flush_request() {
        server.stores.flush();
    }
}

/// A connection's task on this thread.
struct Task {
    slot: Rc<Slot>,
    client: Arc<Client>,
    is_lane: bool,
}

/// The state of one connection thread.
pub struct EventLoop {
    /// The state shared by all threads.
    pub server: Arc<Server>,
    /// Deliveries from other threads.
    pub inbox: Arc<Inbox>,
    connections: RefCell<HashMap<u64, Task>>,
    /// Tells when a log write finishes, if the connection threads drive the log.
    watch: Option<Watch>,
}

impl EventLoop {
    /// Runs until shutdown is requested and all connections have ended.
    ///
    /// # Errors
    ///
    /// If the system cannot create an event loop.
    pub(crate) fn run(
        server: Arc<Server>,
        inbox: Arc<Inbox>,
        descriptor: Option<Arc<Descriptor>>,
    ) -> std::io::Result<()> {
        let parking = server.clone();
        let mailbox = inbox.mailbox.clone();
        let runtime =
            Runtime::with_hook("connections", move || flush_if_requested(&parking, &mailbox))?;
        let watch = runtime.block_on(async { descriptor.map(Watch::new).transpose() })?;

        let connections = RefCell::new(HashMap::new());
        let event_loop = Rc::new(EventLoop { server, inbox, connections, watch });
        let busy = event_loop.clone();
        let tasks = LocalSet::new();
        let mut serving = std::pin::pin!(tasks.run_until(event_loop.serve()));
        let mut turns = 0_u32;

        // A thread that is always busy never parks, so it must also flush between turns.
        runtime.block_on(std::future::poll_fn(|context| {
            turns = turns.wrapping_add(1);
            if turns.is_multiple_of(TURNS_MAX) {
                flush_if_requested(&busy.server, &busy.inbox.mailbox);
            }
            let polled = serving.as_mut().poll(context);
            busy.watch_own_writes();
            polled
        }));
        Ok(())
    }

    /// Starts to watch for the completion of the writes that this turn has submitted, if possible.
    fn watch_own_writes(&self) {
        if let Some(watch) = &self.watch
            && self.inbox.mailbox.take_submission()
            && watch.note_write()
        {
            // `woken` is still waiting without the descriptor.
            self.inbox.mailbox.notify.notify_one();
        }
    }

    async fn serve(self: Rc<Self>) {
        let mut tick = tokio::time::interval(TICK);
        let server = self.server.clone();
        let asked = server.shutdown.asked();
        tokio::pin!(asked);
        tokio::task::spawn_local(self.clone().accept_lanes());

        loop {
            tokio::select! {
                biased;
                () = self.woken() => self.take_inbox(),
                _ = tick.tick() => {
                    server.monitor.heartbeat();
                    // A watcher that is always slower than the other never sees a completion.
                    if let Some(watch) = &self.watch {
                        watch.note_wake();
                    }
                    self.age_connections();
                    self.end_idle();
                    self.dismiss_waiting();
                    server.users.disconnect_deleted(&server.clients);
                }
                () = &mut asked => break,
            }
        }
        self.drain().await;
    }

    /// Serves this thread's share of the lanes that other nodes open.
    async fn accept_lanes(self: Rc<Self>) {
        loop {
            let (opening, tunnel) = self.server.tunnels.accept().await;
            self.begin_remote_lane(opening, tunnel);
        }
    }

    fn begin_remote_lane(self: &Rc<Self>, opening: Box<Opening>, tunnel: Tunnel) {
        let client = self.server.clients.admit_lane(opening.address.clone());
        let [near, far] = Pipe::pair();
        let lane = Some((opening, Some(tunnel.peer())));
        self.begin(Arrival { stream: Accepted::Pipe(far), client: client.clone(), lane });

        // A request that is still running or blocked must not outlast its client.
        tokio::task::spawn_local(async move {
            tunnel.pump(near).await;
            client.kill();
        });
    }

    /// Waits for a delivery or a finished log write. After a log write it applies the newly durable
    /// entries, which delivers their completions.
    async fn woken(&self) {
        let Some(watch) = &self.watch else {
            return self.inbox.mailbox.notify.notified().await;
        };
        tokio::select! {
            biased;
            ready = watch.ready() => match ready {
                Ok(()) => {
                    self.poll_completions();
                    watch.note_wake();
                }
                // This happens only while the runtime shuts down.
                Err(error) => tracing::debug!(%error, "cannot poll the log's completion descriptor"),
            },
            () = self.inbox.mailbox.notify.notified() => {}
        }
    }

    fn poll_completions(&self) {
        // The caller takes the completions next, so they need no wake-up.
        self.inbox.mailbox.stay_awake();
        if self.server.stores.poll_completions() {
            self.inbox.mailbox.request_flush();
        }
    }

    /// Handles all pending deliveries.
    fn take_inbox(self: &Rc<Self>) {
        let mut runs = Vec::new();
        self.inbox.mailbox.take(&mut runs);
        for run in runs {
            let cost = usize::try_from(run.tag.cost).expect("u32 fits");
            self.server.in_flight.add_permits(cost);
            if let Some(task) = self.connections.borrow().get(&run.tag.client) {
                task.slot.deliver(run);
            }
        }

        let connections = std::mem::take(&mut *lock(&self.inbox.connections));
        for arrival in connections {
            self.begin(arrival);
        }
    }

    fn begin(self: &Rc<Self>, Arrival { stream, client, lane }: Arrival) {
        let slot = Rc::new(Slot::default());
        let task = Task { slot: slot.clone(), client: client.clone(), is_lane: lane.is_some() };
        self.connections.borrow_mut().insert(client.id, task);
        let registration = Registration { event_loop: self.clone(), id: client.id };

        let server = self.server.clone();
        let inbox = self.inbox.clone();
        let handle = tokio::task::spawn_local({
            let client = client.clone();
            async move {
                let _registration = registration;
                slot.idle.set(true);
                let established = tokio::select! {
                    biased;
                    established = stream.establish() => established,
                    () = slot.dismissed() => return,
                };
                match established {
                    Ok(stream) => {
                        let mut connection = Connection::new(server, inbox, client, slot, stream);
                        if let Some((opening, peer)) = lane {
                            Box::pin(lanes::begin(&mut connection, &opening, peer)).await;
                        }
                        connection.run().await;
                    }
                    Err(error) => {
                        #[cfg(feature = "tls")]
                        if strandline_node::transport::tls::rejects_certificate(&error) {
                            server.logins.fail("tls", client.address.ip());
                        }
                        tracing::debug!(client = client.id, %error, "handshake failed");
                    }
                }
            }
        });

        client.set_abort(handle.abort_handle());
    }

    /// Adds a second to the age of each connection, and closes those whose login is overdue.
    fn age_connections(&self) {
        // Without a password, a silent client of a port with optional TLS is not known either.
        let needs_password = self.server.needs_password();
        for Task { slot, client, .. } in self.connections.borrow().values() {
            slot.tick();
            if needs_password && slot.age_s() > LOGIN_MAX_S && !client.has_logged_in() {
                client.kill();
            }
        }
    }

    /// Closes connections that have been idle for longer than the `timeout` setting.
    fn end_idle(&self) {
        let timeout_s = self.server.config().timeout;
        if timeout_s == 0 {
            return;
        }
        let now_ms = clock::now_ms();
        for task in self.connections.borrow().values() {
            let idle_ms = now_ms.saturating_sub(task.client.active_ms.load(Ordering::Relaxed));
            if task.slot.idle.get()
                && !task.is_lane
                && idle_ms > timeout_s.saturating_mul(1000)
                && !task.client.activity().is_waiting()
            {
                task.client.kill();
            }
        }
    }

    /// Ends the connections that wait for the server, while the node cannot serve. A client of the
    /// Sentinel port stays, because it waits for news of just such failures.
    fn dismiss_waiting(&self) {
        if !self.server.shutdown.is_letting_go() {
            return;
        }

        let sentinel_port = self.server.config().sentinel_port;
        // A lane is withdrawn by its client's connection, which may be on a healthy node.
        for Task { slot, client, .. } in
            self.connections.borrow().values().filter(|one| !one.is_lane)
        {
            let activity = client.activity();
            let is_waiting = activity.is_waiting() || activity.tracking.is_some();
            if is_waiting && !client.local_address.has_port(sentinel_port) {
                slot.dismiss();
            }
        }
    }

    /// Tells the connections to finish, and aborts those that remain after [`DRAIN_MAX`].
    async fn drain(self: &Rc<Self>) {
        let deadline = Instant::now() + DRAIN_MAX;
        loop {
            self.server.stores.stop_slow_requests();
            let is_late = Instant::now() > deadline;
            for task in self.connections.borrow().values() {
                task.slot.dismiss();
                if is_late {
                    task.client.kill();
                }
            }
            if self.connections.borrow().is_empty() {
                return;
            }
            tokio::select! {
                () = self.woken() => self.take_inbox(),
                () = tokio::time::sleep(Duration::from_millis(5)) => {
                    // The threads that watch the completion descriptor may have exited.
                    self.poll_completions();
                    self.take_inbox();
                }
            }
        }
    }
}

/// Unregisters a connection when its task ends, even by abort.
struct Registration {
    event_loop: Rc<EventLoop>,
    id: u64,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.event_loop.connections.borrow_mut().remove(&self.id);
        self.event_loop.server.clients.remove(self.id);
    }
}
