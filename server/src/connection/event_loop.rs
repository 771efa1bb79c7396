//! A thread of sessions: takes connections in, hands finished runs to their sessions, sees to idle
//! ones, and drains.
//!
//! Everything here lives on one thread. Other threads reach it through its [`Post`] only: the
//! machine delivers finished runs, the listener delivers connections. One wake-up serves all that has
//! been delivered.
//!
//! In a store that stands alone these threads drive the log as well, and no other thread is on the way of
//! a write:
//!
//! ```text
//! sockets that are ready --> sessions append --> submit what is due --> sleep
//!            the disk's bell --> apply, deliver --> sessions answer --> submit ... --> sleep
//! ```
//!
//! Every thread submits what its sessions have appended; the first one is told by the disk's *bell*, a
//! descriptor among its sockets, when something has become durable.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::task::{AbortHandle, LocalSet};

use crate::connection::Connection;
use crate::connection::client::Client;
use crate::connection::mailbox::Mailbox;
use crate::connection::socket::Accepted;
use crate::runtime::server::Server;
use strandline_node::Completion;
use strandline_node::clock;

/// What was appended waits for so many turns of a busy thread at the most; each is some dozens of requests.
const TURNS_MAX: u32 = 4;
/// How often idle sessions are looked for.
const TICK: Duration = Duration::from_secs(1);
/// How long sessions may take to finish when the server stops.
const DRAIN_MAX: Duration = Duration::from_secs(5);

/// How other threads reach a thread of sessions.
#[derive(Debug, Default)]
pub struct Inbox {
    /// Finished runs; its notification is for connections as well.
    pub mailbox: Arc<Mailbox>,
    /// New connections.
    connections: Mutex<Vec<(Accepted, Arc<Client>)>>,
}

impl Inbox {
    /// Hands a connection over.
    pub fn connect(&self, stream: Accepted, client: Arc<Client>) {
        self.connections.lock().unwrap_or_else(PoisonError::into_inner).push((stream, client));
        self.mailbox.notify.notify_one();
    }
}

/// Where a session waits for its run.
#[derive(Debug, Default)]
pub struct Slot {
    /// Which run it waits for.
    awaited: Cell<u64>,
    /// That run, finished.
    finished: RefCell<Option<Completion>>,
    /// Wakes the session.
    waker: RefCell<Option<Waker>>,
    /// Whether the session waits for requests, and has none that is not answered.
    pub idle: Cell<bool>,
}

impl Slot {
    /// Begins to wait for a run.
    pub fn expect(&self, number: u64) {
        self.awaited.set(number);
        self.finished.borrow_mut().take();
    }

    /// The run that was waited for.
    pub async fn finished(&self) -> Completion {
        std::future::poll_fn(|context| match self.finished.borrow_mut().take() {
            Some(run) => Poll::Ready(run),
            None => {
                let mut waker = self.waker.borrow_mut();
                match &*waker {
                    Some(known) if known.will_wake(context.waker()) => {}
                    _ => *waker = Some(context.waker().clone()),
                }
                Poll::Pending
            }
        })
        .await
    }

    fn deliver(&self, run: Completion) {
        // A run that came too late was answered as unknown.
        if run.tag.sequence == self.awaited.get() {
            *self.finished.borrow_mut() = Some(run);
            if let Some(waker) = &*self.waker.borrow() {
                waker.wake_by_ref();
            }
        }
    }
}

/// Submits what was appended and is due, if anything was.
fn flush_if_requested(server: &Server, mailbox: &Mailbox) {
    if mailbox.take_flush_request() {
        server.store.group().flush();
    }
}

/// A session of this thread.
struct Task {
    slot: Rc<Slot>,
    client: Arc<Client>,
    abort: Option<AbortHandle>,
}

/// See the module's documentation.
pub struct EventLoop {
    /// What all share.
    pub server: Arc<Server>,
    /// How others reach this thread.
    pub inbox: Arc<Inbox>,
    connections: RefCell<HashMap<u64, Task>>,
    /// Tells that something has become durable.
    completion_fd: Option<AsyncFd<OwnedFd>>,
}

impl EventLoop {
    /// Runs until the server is asked to stop and all sessions have ended. `bell` tells when the log is
    /// to be looked after.
    ///
    /// # Errors
    ///
    /// If the system has no resources for a loop.
    pub fn run(
        server: Arc<Server>,
        inbox: Arc<Inbox>,
        completion_fd: Option<OwnedFd>,
    ) -> std::io::Result<()> {
        let (parking, mailbox) = (server.clone(), inbox.mailbox.clone());
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .on_thread_park(move || flush_if_requested(&parking, &mailbox))
            .build()?;
        let completion_fd = {
            let _entered = runtime.enter();
            completion_fd.map(watch).transpose()?
        };
        let connections = RefCell::new(HashMap::new());
        let event_loop = Rc::new(EventLoop { server, inbox, connections, completion_fd });
        let (busy, tasks) = (event_loop.clone(), LocalSet::new());
        let mut serving = std::pin::pin!(tasks.run_until(event_loop.serve()));
        let mut turns = 0_u32;
        // A thread that always has something to do never parks.
        runtime.block_on(std::future::poll_fn(|context| {
            turns = turns.wrapping_add(1);
            if turns.is_multiple_of(TURNS_MAX) {
                flush_if_requested(&busy.server, &busy.inbox.mailbox);
            }
            serving.as_mut().poll(context)
        }));
        Ok(())
    }

    async fn serve(self: Rc<Self>) {
        let mut tick = tokio::time::interval(TICK);
        let server = self.server.clone();
        let asked = server.shutdown.asked();
        tokio::pin!(asked);
        loop {
            tokio::select! {
                biased;
                () = self.woken() => self.take_inbox(),
                _ = tick.tick() => self.end_idle(),
                () = &mut asked => break,
            }
        }
        self.drain().await;
    }

    /// Waits until something has been delivered, or the bell has sync method. Then what has become durable is
    /// applied, which delivers.
    async fn woken(&self) {
        let Some(completion_fd) = &self.completion_fd else {
            return self.inbox.mailbox.notify.notified().await;
        };
        tokio::select! {
            biased;
            ready = completion_fd.readable() => match ready {
                Ok(mut ready) => {
                    ready.clear_ready();
                    self.poll_completions();
                }
                // Only while the runtime is shut down.
                Err(error) => tracing::debug!(%error, "the completion_fd is gone"),
            },
            () = self.inbox.mailbox.notify.notified() => {}
        }
    }

    fn poll_completions(&self) {
        // The caller takes the completions next, so they need no wake-up.
        self.inbox.mailbox.stay_awake();
        if self.server.store.group().poll_completions() {
            self.inbox.mailbox.request_flush();
        }
    }

    /// Takes what has been delivered.
    fn take_inbox(self: &Rc<Self>) {
        let mut runs = Vec::new();
        self.inbox.mailbox.take(&mut runs);
        {
            let connections = self.connections.borrow();
            for run in runs {
                let cost = usize::try_from(run.tag.cost).expect("u32 fits");
                self.server.in_flight.add_permits(cost);
                if let Some(task) = connections.get(&run.tag.client) {
                    task.slot.deliver(run);
                }
            }
        }
        let connections = {
            let mut waiting = self.inbox.connections.lock().unwrap_or_else(PoisonError::into_inner);
            std::mem::take(&mut *waiting)
        };
        for (stream, client) in connections {
            self.begin(stream, client);
        }
    }

    fn begin(self: &Rc<Self>, stream: Accepted, client: Arc<Client>) {
        let slot = Rc::new(Slot::default());
        let task = Task { slot: slot.clone(), client: client.clone(), abort: None };
        self.connections.borrow_mut().insert(client.id, task);
        let registration = Registration { event_loop: self.clone(), id: client.id };
        let (server, mailbox) = (self.server.clone(), self.inbox.mailbox.clone());
        let handle = tokio::task::spawn_local({
            let client = client.clone();
            async move {
                let _registration = registration;
                // A shutdown does not wait for a TLS handshake.
                slot.idle.set(true);
                match stream.establish().await {
                    Ok(stream) => {
                        Connection::new(server, mailbox, client, slot, stream).run().await
                    }
                    Err(error) => tracing::debug!(client = client.id, %error, "handshake failed"),
                }
            }
        });
        client.set_abort(handle.abort_handle());
        if let Some(task) = self.connections.borrow_mut().get_mut(&client.id) {
            task.abort = Some(handle.abort_handle());
        }
    }

    /// Ends sessions that have been idle for longer than `timeout`.
    fn end_idle(&self) {
        let timeout_s = self.server.live.timeout_s.load(Ordering::Relaxed);
        if timeout_s == 0 {
            return;
        }
        let now_ms = clock::now_ms();
        for task in self.connections.borrow().values() {
            let idle_ms = now_ms.saturating_sub(task.client.active_ms.load(Ordering::Relaxed));
            if task.slot.idle.get() && idle_ms > timeout_s.saturating_mul(1000) {
                task.client.kill();
            }
        }
    }

    /// Ends idle sessions at once, lets the others finish, and ends what does not.
    async fn drain(self: &Rc<Self>) {
        let deadline = Instant::now() + DRAIN_MAX;
        loop {
            let is_late = Instant::now() > deadline;
            for task in self.connections.borrow().values() {
                if (task.slot.idle.get() || is_late)
                    && let Some(abort) = &task.abort
                {
                    abort.abort();
                }
            }
            if self.connections.borrow().is_empty() {
                return;
            }
            tokio::select! {
                () = self.woken() => self.take_inbox(),
                () = tokio::time::sleep(Duration::from_millis(5)) => {
                    // The thread that watches the bell may have ended.
                    self.poll_completions();
                    self.take_inbox();
                }
            }
        }
    }
}

/// Has the runtime that is entered watch a descriptor.
#[expect(
    deprecated,
    reason = "its successor is unsafe, and an owned descriptor is what that demands"
)]
fn watch(completion_fd: OwnedFd) -> std::io::Result<AsyncFd<OwnedFd>> {
    AsyncFd::with_interest(completion_fd, Interest::READABLE)
}

/// Removes a session from the lists when it ends, however it ends.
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
