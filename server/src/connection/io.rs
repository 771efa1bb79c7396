//! Socket I/O for a connection, and the limits on the output that slow clients hold.

use std::io::{self, ErrorKind};
use std::pin::{Pin, pin};
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use strandline_node::platform::clock::Instant;
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::commands::messages;
use super::memory::LOGIN_LEN;
use super::parts::{Input, READ_LEN};
use super::{Connection, KEPT_LEN_MAX, OUTPUT_LEN_MAX, PAUSE_SLICE};
use crate::clients::pubsub::evict_subscriber;
use crate::config::OutputLimit;
use crate::proxy::{farewell, leaving};

/// The most request bytes buffered for a client that is not reading its replies.
const UNREAD_LEN_MAX: usize = 256 << 20;
/// The interval between checks of the memory that all clients hold.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A client counts as reading while it takes at least [`PROGRESS_LEN`] bytes in this time.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
pub(super) const PROGRESS_LEN: usize = 256 << 10;
/// The time that a client may keep sending after the last reply.
const LINGER_MAX: Duration = Duration::from_secs(5);
/// The same during a shutdown.
const SHUTDOWN_LINGER_MAX: Duration = Duration::from_millis(100);

/// The number of bytes that one step of [`Connection::transfer`] moved, and their direction.
enum Transfer {
    Sent(usize),
    Received(usize),
}

impl Connection {
    /// Sends all replies.
    pub(super) async fn send(&mut self) -> std::io::Result<()> {
        // This can wait for the client, which must not hold up the others.
        self.place.end_writing();
        if self.place.is_subscribing() {
            Box::pin(messages::end_series(self)).await;
        }

        // As in Redis, the limit applies to a reply even if the socket could take all of it.
        if self.output.len() > READ_LEN {
            self.check_output_limit(self.output.len()).inspect_err(|_| self.output.clear())?;
        }

        // Most replies fit into the socket buffer, so try that before setting a timer.
        self.send_what_fits();
        if !self.output.is_empty() || self.stream.needs_flush() {
            self.count_output(self.output.len());
            // Waiting for a client that does not read says nothing about the server's load.
            self.gate.skip_timing();
            let sent = self.send_while_reading().await;
            // Clear it even after an error, so that no reply is sent twice.
            self.output.clear();
            self.client.unsent_len.store(0, Ordering::Relaxed);
            sent?;
        }
        if self.output.capacity() > KEPT_LEN_MAX {
            self.output = Vec::new();
        }
        if self.over_soft_limit_since.is_some() {
            self.check_output_limit(0)?;
        }
        Ok(())
    }

    /// Sends the replies so far, and a piece of a reply that is streamed.
    pub(super) async fn send_piece(&mut self, piece: &[u8]) -> io::Result<()> {
        self.output.extend_from_slice(piece);
        self.send().await
    }

    /// Fails if `unsent` bytes and the queued messages violate `client-output-buffer-limit`.
    pub(super) fn check_output_limit(&mut self, unsent: usize) -> io::Result<()> {
        // The connection of a lane's client applies the limit.
        if self.state.is_proxied {
            return Ok(());
        }

        let limits = self.server.output_limits();
        let (limit, len) = match self.state.session.queued_len() {
            // The broker enforces the hard limit, and lets a single message of any size pass.
            Some(queued) => (OutputLimit { hard: 0, ..limits.pubsub }, unsent + queued),
            None => (limits.normal, unsent),
        };

        let is_over = |limit| limit != 0 && len >= limit;
        let since = self.over_soft_limit_since.unwrap_or_else(Instant::now);
        self.over_soft_limit_since = is_over(limit.soft).then_some(since);
        if is_over(limit.hard) || is_over(limit.soft) && since.elapsed() > limit.soft_time {
            // The last send before the connection closes must not report it again.
            self.over_soft_limit_since = None;
            return Err(self.evict("client-output-buffer-limit"));
        }
        Ok(())
    }

    /// Reports that the client is being disconnected because of this setting.
    pub(super) fn evict(&self, setting: &str) -> io::Error {
        self.server.stats.evicted_clients.fetch_add(1, Ordering::Relaxed);
        tracing::warn!(client = self.client.id, "disconnected a client that exceeds {setting}");
        ErrorKind::OutOfMemory.into()
    }

    /// Sends the replies so far in the middle of a pipeline, and yields to other connections.
    pub(super) async fn send_in_between(&mut self) -> std::io::Result<()> {
        self.commit_batch().await;
        self.take_invalidations();
        // A slow client must not keep an old view alive.
        self.reads.release_view();
        self.send().await?;
        yield_to_others().await;
        self.forget_state();
        self.count_memory();
        self.reads.limit_replies(self.server.client_memory.reply_len_max());
        // A client that keeps sending may never let the pipeline end, so compact the input here.
        self.input.compact();
        Ok(())
    }

    /// Sends the replies while buffering new input. Many clients write a whole pipeline before they
    /// read, so both sides would otherwise deadlock.
    async fn send_while_reading(&mut self) -> std::io::Result<()> {
        let stalled = self.server.stall_timeout();
        let mut sent = 0;
        let mut has_ended = !self.state.login.is_authenticated();
        // A client that sends occasionally but never reads also counts as stalled.
        let mut moved = 0;
        let mut deadline = Instant::now() + stalled;
        let mut progress = (0, Instant::now());
        self.holdings.end_turn();

        while sent < self.output.len() || self.stream.needs_flush() {
            if sent >= progress.0 + PROGRESS_LEN {
                progress = (sent, Instant::now());
            }

            let queued = self.state.session.queued_len().unwrap_or(0);
            self.client.unsent_len.store(self.output.len() - sent + queued, Ordering::Relaxed);
            // Queued messages are shared, so only a client that has stalled is to blame for them.
            let is_reading = progress.1.elapsed() < PROGRESS_INTERVAL;
            let messages_len = if is_reading { 0 } else { queued + self.client.inbox.queued_len() };
            self.count_memory_with(messages_len);
            if self.must_leave(is_reading) {
                return Err(self.evict("maxmemory-clients"));
            }
            self.check_output_limit(self.output.len() - sent)?;
            if self.state.session.has_overflowed() {
                evict_subscriber(&self.server, &self.client);
                return Err(ErrorKind::OutOfMemory.into());
            }

            let memory = &self.server.client_memory;
            let lacks_room = self.input.must_grow() && memory.must_wait(self.input.capacity());
            let reads = !has_ended && !lacks_room && self.input.pending_len() < UNREAD_LEN_MAX;
            if moved >= READ_LEN {
                moved = 0;
                deadline = Instant::now() + stalled;
            }
            let next_check = deadline.min(Instant::now() + POLL_INTERVAL);
            match tokio::time::timeout_at(next_check, self.transfer(sent, reads)).await {
                Ok(Ok(Transfer::Sent(len))) => {
                    sent += len;
                    moved = READ_LEN;
                }
                Ok(Ok(Transfer::Received(len))) => {
                    has_ended = len == 0;
                    moved += len;
                    if len > 0 {
                        self.input.note_arrival();
                    }
                    self.count_input(len);
                }
                Ok(Err(error)) => return Err(error),
                Err(_) if Instant::now() < deadline => {}
                Err(_) => return Err(ErrorKind::TimedOut.into()),
            }
        }
        Ok(())
    }

    /// Sends some of the output after offset `sent` or, if the socket is full and `reads` is set,
    /// receives some input. Once all output is written, it flushes the stream instead.
    async fn transfer(&mut self, sent: usize, reads: bool) -> io::Result<Transfer> {
        if reads {
            self.input.make_room();
        }
        let stream = &mut self.stream;
        let unsent = &self.output[sent..];
        let input = self.input.buffer();
        std::future::poll_fn(|context| {
            let writer = Pin::new(&mut *stream);
            let written = match unsent {
                [] => writer.poll_flush(context).map_ok(|()| 0),
                _ => writer.poll_write(context, unsent),
            };
            match written {
                Poll::Ready(Ok(0)) if !unsent.is_empty() => {
                    Poll::Ready(Err(ErrorKind::WriteZero.into()))
                }
                Poll::Pending if reads => {
                    pin!(stream.read_buf(input)).poll(context).map_ok(Transfer::Received)
                }
                written => written.map_ok(Transfer::Sent),
            }
        })
        .await
    }

    /// Discards input for a while after the last reply. Closing a socket with unread input resets
    /// the connection, and the client could lose the error that explains why it was closed.
    pub(super) async fn part(&mut self) {
        self.input = Input::default();
        self.prepare_to_wait();
        self.slot.idle.set(true);
        if self.stream.shutdown().await.is_err() {
            return;
        }
        let is_over = async {
            let mut dropped = vec![0; LOGIN_LEN];
            while self.stream.read(&mut dropped).await.is_ok_and(|len| len > 0) {}
        };
        let is_late = async {
            let _ = tokio::time::timeout(LINGER_MAX, self.slot.dismissed()).await;
            tokio::time::sleep(SHUTDOWN_LINGER_MAX).await;
        };

        // A client that is still sending after that time is not waiting for a reply.
        tokio::select! {
            () = is_over => {}
            () = is_late => {}
        }
    }

    /// Sends the finished replies and closes the connection, so that the client reconnects to
    /// another node. No request that is left without a reply may have had an effect. It never
    /// returns.
    pub(super) async fn leave(&mut self) -> ! {
        if self.state.is_proxied {
            self.output.extend(farewell(&leaving()));
        }
        self.depart().await;
    }

    /// Sends the output and closes the connection. It never returns.
    pub(super) async fn depart(&mut self) -> ! {
        if self.send().await.is_ok() {
            self.part().await;
        }
        self.close().await;
    }

    /// Sends as much as the socket accepts without blocking. An error recurs in the next send.
    pub(super) fn send_what_fits(&mut self) {
        if self.output.is_empty() || self.place.is_subscribing() {
            return;
        }
        if let Ok(sent) = self.stream.try_write(&self.output) {
            self.count_output(sent);
            self.output.drain(..sent);
        }
    }

    fn count_output(&self, len: usize) {
        self.gate.charge_replies(len);

        // The bytes of a lane are counted at its client's connection.
        if !self.state.is_proxied {
            self.server.stats.output_bytes.add(u64::try_from(len).unwrap_or(u64::MAX));
        }
    }

    /// Waits for input or for a message. Returns false if the client has closed the connection.
    pub(super) async fn receive_or_message(&mut self) -> std::io::Result<bool> {
        let invalidated = self.state.invalidation_ready(&self.client);
        if self.state.session.subscriber.is_none() {
            return tokio::select! {
                biased;
                len = self.receive() => Ok(len? > 0),
                () = invalidated => Ok(true),
            };
        }
        self.input.make_room();
        let len = tokio::select! {
            biased;
            len = self.stream.read_buf(self.input.buffer()) => len?,
            () = self.state.session.message_ready() => return Ok(true),
            () = invalidated => return Ok(true),
        };
        self.count_input(len);
        Ok(len > 0)
    }

    /// Moves invalidations and messages to the output. Returns false if the connection must close.
    pub(super) async fn take_messages(&mut self) -> bool {
        // After a pause, messages can arrive before the map that takes their channel away.
        if self.state.session.subscriber.is_some() || self.state.session.tracker.is_some() {
            self.server.users.await_confirmation().await;
        }

        self.state.take_messages(&self.server, &self.client, &mut self.output, OUTPUT_LEN_MAX)
    }

    /// Moves invalidations to the output. Every tracked read must have been answered or be blocked.
    pub(super) fn take_invalidations(&mut self) {
        self.state.take_invalidations(&self.server, &self.client, &mut self.output);
    }

    /// Disconnects a blocked client for which [`count_while_blocked`](Self::count_while_blocked)
    /// has ended. It never returns.
    pub(super) async fn evict_blocked(&self) -> ! {
        self.evict("maxmemory-clients");
        self.close().await;
    }

    /// Waits for a moment of `CLIENT PAUSE`, during which the client counts as blocked.
    pub(super) async fn sit_out_pause(&mut self) {
        if self.server.shutdown.is_asked() {
            self.leave().await;
        }
        self.prepare_to_wait();
        tokio::select! {
            () = tokio::time::sleep(PAUSE_SLICE) => {}
            () = self.count_while_blocked() => self.evict_blocked().await,
        }
    }

    /// Waits for more input. Returns the number of bytes read, or 0 if the client has closed.
    pub(super) async fn receive(&mut self) -> std::io::Result<usize> {
        self.input.make_room();
        let mut len = self.stream.read_buf(self.input.buffer()).await?;
        // One read yields only one TLS record, which would hide a backlog.
        if len > 0 && self.stream.is_tls() {
            len += self.stream.read_arrived(self.input.buffer());
        }
        self.count_input(len);
        Ok(len)
    }

    /// Takes in more of a pipeline that has filled the buffer, without waiting for the client. Each
    /// cycle of reading, executing and replying waits for a commit however short it is, so its
    /// length decides the throughput.
    pub(super) async fn read_ahead(&mut self) {
        if !self.state.login.is_authenticated() || self.server.client_memory.is_tight() {
            return;
        }

        let len_max = self.gate.begin_read_ahead().min(KEPT_LEN_MAX);
        while self.input.len() < len_max {
            // The task that refills a lane's pipe runs on this thread.
            if self.state.is_proxied {
                yield_to_others().await;
            }

            self.input.extend_for_pipeline(len_max);
            let len = self.stream.read_arrived(self.input.buffer());
            if len == 0 {
                break;
            }
            self.count_input(len);
        }
        self.count_memory();
    }

    pub(super) fn count_input(&self, len: usize) {
        if !self.state.is_proxied {
            self.server.stats.input_bytes.add(u64::try_from(len).unwrap_or(u64::MAX));
        }
    }
}

/// Limits the time for which the commands of one pipeline or transaction keep their thread.
#[derive(Debug, Default)]
pub(super) struct TimeSlice {
    began: Option<Instant>,
    commands: u32,
}

impl TimeSlice {
    /// The length of a slice.
    const TIME_MAX: std::time::Duration = std::time::Duration::from_millis(10);
    /// The clock is read once for this many commands.
    const COMMANDS: u32 = 8;

    /// Counts a command, and returns whether the other connections must get a turn now.
    pub(super) fn is_over(&mut self) -> bool {
        self.commands = (self.commands + 1) % Self::COMMANDS;
        if self.commands != 0 {
            return false;
        }
        let now = Instant::now();
        let is_over = now - *self.began.get_or_insert(now) >= Self::TIME_MAX;
        if is_over {
            self.began = None;
        }
        is_over
    }
}

/// Lets the thread's other ready connections run first.
///
/// Replies of many connections then leave together, so a client that waits on several of them is
/// woken once. Waking it per reply would cost this thread more than executing a cached read.
pub(super) async fn yield_to_others() {
    let mut has_waited = false;
    std::future::poll_fn(|context| {
        if std::mem::replace(&mut has_waited, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
