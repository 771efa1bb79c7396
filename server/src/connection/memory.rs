//! Counts what one connection holds, and applies the rules of [`crate::core::memory`] to it.

use std::io::{self, ErrorKind};
use std::pin::pin;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::sync::OwnedSemaphorePermit;

use super::Connection;
use super::io::{POLL_INTERVAL, PROGRESS_LEN};
use super::parts::READ_LEN;
use crate::core::memory::{MemoryShare, UNCOUNTED_LEN};

/// The size of the buffers of a connection that has not logged in. Only a few of them at a time may
/// receive a longer request.
pub(super) const LOGIN_LEN: usize = 4 << 10;
/// The interval at which a request or a reply that waits for memory checks it again.
pub(super) const MEMORY_PAUSE: Duration = Duration::from_millis(20);

/// A client has stopped sending after this many seconds in which it has neither completed a request
/// nor sent [`PROGRESS_LEN`] bytes.
const SILENCE_MAX_S: u64 = 5;
/// Spare buffers are freed after this many such seconds.
const SPARE_MAX_S: u64 = 2;

/// A connection's part of the memory of all clients.
pub(super) struct Holdings {
    share: Rc<MemoryShare>,
    /// The bytes that a blocking command of the current batch or request takes while it waits.
    pub(super) blocked_len: usize,
    /// The bytes that the thread which streams the current reply holds.
    pub(super) streamed_len: usize,
    /// Lets the input grow while others must wait, or before the client has logged in.
    turn: Option<OwnedSemaphorePermit>,
    /// The age of the connection, and the length of its pending input, at its last progress.
    progress: (u64, usize),
}

impl Holdings {
    pub(super) fn new(share: MemoryShare) -> Self {
        Self { share: share.into(), blocked_len: 0, streamed_len: 0, turn: None, progress: (0, 0) }
    }

    /// Lets the next large request in. The client must not make that one wait for as long as it
    /// likes.
    pub(super) fn end_turn(&mut self) {
        self.turn = None;
    }
}

impl Connection {
    /// Brings the client's share up to date.
    pub(super) fn count_memory(&self) {
        self.count_memory_with(0);
    }

    /// Like [`count_memory`](Self::count_memory), with `queued` bytes of messages or replies.
    pub(super) fn count_memory_with(&self, queued: usize) {
        let Holdings { share, blocked_len, streamed_len, .. } = &self.holdings;
        if self.client.no_evict.load(Ordering::Relaxed) || !self.client.has_logged_in() {
            return share.set(0, 0);
        }

        let kept = self.state.kept_len() + blocked_len;
        if kept > UNCOUNTED_LEN {
            share.set_account(self.state.account());
        }

        let forwarded = self.state.proxy.as_ref().map_or(0, |proxy| proxy.buffered_len());
        let input = self.input.held_len().saturating_sub(READ_LEN);
        let own = input + self.output.capacity() + self.batch.capacity();
        share.set(own + forwarded + streamed_len + queued, kept);
    }

    /// Returns whether the client may keep `len` more bytes.
    pub(super) fn may_keep(&self, len: usize) -> bool {
        self.state.may_keep(&self.server, &self.client, len)
    }

    /// Counts the `len` bytes that the current request takes if it blocks. Returns false if they do
    /// not fit. Only one command of a batch blocks at a time.
    pub(super) fn reserve_for_blocking(&mut self, len: usize) -> bool {
        let fits = self.may_keep(len);
        if fits && len > self.holdings.blocked_len {
            self.holdings.blocked_len = len;
            self.count_memory();
        }
        fits
    }

    /// Returns whether the client must be disconnected. `is_active` says that it reads or sends.
    pub(super) fn must_leave(&self, is_active: bool) -> bool {
        let Holdings { share, streamed_len, turn, .. } = &self.holdings;
        let memory = &self.server.client_memory;
        if is_active {
            // A stream has waited for its memory, and does not grow.
            return *streamed_len == 0 && share.must_leave(true);
        }

        let is_in_the_way = || {
            turn.is_some() && memory.exceeds(1, 0) || *streamed_len > 0 && memory.lacks_streams()
        };
        !share.is_empty() && (share.must_leave(false) || is_in_the_way())
    }

    /// Notes that requests have been completed.
    pub(super) fn end_requests(&mut self) {
        self.holdings.end_turn();
        self.holdings.progress = (self.slot.age_s(), 0);
    }

    fn note_progress(&mut self) {
        self.holdings.progress = (self.slot.age_s(), self.input.pending_len());
    }

    fn free_spare_buffers(&mut self) {
        self.input.shrink();
        self.output.shrink_to_fit();
        self.batch.shrink();
        self.count_memory();
    }

    /// Frees what the client does not need during a wait that may be long.
    pub(super) fn prepare_to_wait(&mut self) {
        self.holdings.end_turn();
        self.count_memory();
        if !self.holdings.share.is_empty() {
            self.free_spare_buffers();
        }
    }

    /// Returns a future that ends when the client, which is blocked, must be disconnected.
    pub(super) fn count_while_blocked(&self) -> impl Future<Output = ()> + use<> {
        self.count_memory();
        let share = self.holdings.share.clone();

        async move {
            if share.is_empty() {
                return std::future::pending().await;
            }
            while !share.must_leave(false) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Waits for input or for a message, and for the memory that the input needs. Returns false if
    /// the client has closed the connection.
    pub(super) async fn receive_within_budget(&mut self) -> io::Result<bool> {
        if !self.client.has_logged_in() {
            return Box::pin(self.receive_before_login()).await;
        }

        self.count_memory();
        if self.input.must_grow() {
            Box::pin(self.grow_input()).await;
        }
        if self.holdings.share.is_empty() {
            return self.receive_or_message().await;
        }

        if self.input.pending_len() >= self.holdings.progress.1 + PROGRESS_LEN {
            self.note_progress();
        }
        let slot = self.slot.clone();
        loop {
            let silence_s = slot.age_s() - self.holdings.progress.0;
            if silence_s >= SPARE_MAX_S || self.server.client_memory.is_tight() {
                self.free_spare_buffers();
            }
            if self.holdings.share.is_empty() {
                return self.receive_or_message().await;
            }
            // A client that is sending needs no eviction, because its input waits for memory.
            if silence_s >= SILENCE_MAX_S && self.must_leave(false) {
                return Err(self.evict("maxmemory-clients"));
            }

            tokio::select! {
                biased;
                received = self.receive_or_message() => return received,
                () = slot.next_second() => {}
            }
        }
    }

    /// Makes room for more of a large request, once there is memory or it is this client's turn.
    async fn grow_input(&mut self) {
        let memory = self.server.client_memory.clone();
        let is_exempt = self.client.no_evict.load(Ordering::Relaxed);
        // The future outlives each pause, which keeps its place in the queue.
        let mut turn = pin!(memory.request_turn(self.state.is_proxied));
        while self.holdings.turn.is_none() && !is_exempt && memory.must_wait(self.input.capacity())
        {
            self.holdings.turn = tokio::time::timeout(MEMORY_PAUSE, &mut turn).await.ok();
        }

        self.input.make_room();
        self.count_memory();
        self.note_progress();
    }

    /// Waits for input from a client that has yet to log in.
    async fn receive_before_login(&mut self) -> io::Result<bool> {
        let len = self.input.pending_len();
        if len < LOGIN_LEN {
            self.free_spare_buffers();
            let buffer = self.input.buffer();
            buffer.shrink_to(LOGIN_LEN);
            buffer.reserve_exact(LOGIN_LEN - len);
        } else {
            // Completed requests end the turn, even if the next one has begun.
            let turn = self.holdings.turn.take();
            let turn = turn.or_else(|| self.server.client_memory.try_long_login());
            self.holdings.turn = Some(turn.ok_or(ErrorKind::OutOfMemory)?);
            self.input.make_room();
        }

        let len = self.stream.read_buf(self.input.buffer()).await?;
        self.count_input(len);
        Ok(len > 0)
    }
}
