//! Replies on their way out.

use std::io::ErrorKind;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt, Interest};
use tokio::time::Instant;

use super::holding::Holding;
use super::receiving::READ_LEN;
use super::{KEPT_LEN_MAX, Session};

/// So many bytes of requests are taken from a client that does not read its replies yet.
const UNREAD_LEN_MAX: usize = 256 << 20;
/// How often to look what all clients hold.
const LOOK: Duration = Duration::from_secs(1);
/// So long a client may go on sending after the last reply.
const PARTING_MAX: Duration = Duration::from_secs(5);

impl Session {
    /// Sends all replies.
    pub(super) async fn send(&mut self) -> std::io::Result<()> {
        // Most replies fit into the socket's buffer: the timer is only set up for those that do not.
        self.send_what_fits();
        if !self.output.is_empty() {
            self.count_output(self.output.len());
            let sent = self.send_while_reading().await;
            // Also if it failed: what the client has taken it must not get again.
            self.output.clear();
            sent?;
        }
        if self.output.capacity() > KEPT_LEN_MAX {
            self.output = Vec::new();
        }
        Ok(())
    }

    /// Sends the replies of a batch that is not over, and lets the other sessions of the thread go first.
    pub(super) async fn send_in_between(&mut self) -> std::io::Result<()> {
        // A client that is slow keeps no old state alive, and what it asks next sees the state of then.
        self.view = None;
        self.send().await?;
        behind_the_others().await;
        self.forget_state();
        // A client that goes on asking may keep the batch from ending.
        if 2 * self.taken > self.input.len() {
            self.input.drain(..self.taken);
            self.taken = 0;
        }
        Ok(())
    }

    /// Many clients write all requests of a pipeline before they read the first reply: what they write is taken meanwhile, or
    /// both sides would wait for each other.
    async fn send_while_reading(&mut self) -> std::io::Result<()> {
        let stalled = self.server.stall_timeout();
        let (mut sent, mut has_ended) = (0, !self.state.is_authenticated);
        // A client that takes no replies, and asks only now and then, is gone, too.
        let (mut moved, mut deadline) = (0, Instant::now() + stalled);
        let mut holding = Holding::new(&self.server);
        while sent < self.output.len() {
            holding.set(self.output.capacity() + self.input.capacity())?;
            let reads = !has_ended && self.input.len() - self.taken < UNREAD_LEN_MAX;
            let wanted =
                if reads { Interest::READABLE | Interest::WRITABLE } else { Interest::WRITABLE };
            if moved >= READ_LEN {
                (moved, deadline) = (0, Instant::now() + stalled);
            }
            let look = deadline.min(Instant::now() + LOOK);
            let ready = match tokio::time::timeout_at(look, self.stream.ready(wanted)).await {
                Ok(ready) => ready?,
                Err(_) if Instant::now() < deadline => continue,
                Err(_) => return Err(ErrorKind::TimedOut.into()),
            };
            if ready.is_writable() {
                match self.stream.try_write(&self.output[sent..]) {
                    Ok(0) => return Err(ErrorKind::WriteZero.into()),
                    Ok(len) => {
                        sent += len;
                        moved = READ_LEN;
                    }
                    Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                    Err(error) => return Err(error),
                }
            }
            if reads && ready.is_readable() {
                self.make_room();
                match self.stream.try_read_buf(&mut self.input) {
                    Ok(len) => {
                        has_ended = len == 0;
                        moved += len;
                        self.has_more |= len > 0;
                        self.count_input(len);
                    }
                    Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(())
    }

    /// The last reply has been sent. If a connection is closed while the client still sends, that is reset, and the reply may
    /// be lost: why a request was too large. So what comes is read for a while, and dropped.
    pub(super) async fn part(&mut self) {
        self.input = Vec::new();
        // Nobody waits for this when the server stops.
        self.slot.idle.set(true);
        if self.stream.shutdown().await.is_err() {
            return;
        }
        let is_over = async {
            let mut dropped = vec![0; READ_LEN];
            while self.stream.read(&mut dropped).await.is_ok_and(|len| len > 0) {}
        };
        // Who goes on for longer is none that waits for a reply.
        let _ = tokio::time::timeout(PARTING_MAX, is_over).await;
    }

    /// Sends the replies that the socket takes at once. What fails here fails again when the rest is sent.
    pub(super) fn send_what_fits(&mut self) {
        if self.output.is_empty() {
            return;
        }
        if let Ok(sent) = self.stream.try_write(&self.output) {
            self.count_output(sent);
            self.output.drain(..sent);
        }
    }

    fn count_output(&self, len: usize) {
        let len = u64::try_from(len).unwrap_or(u64::MAX);
        self.server.stats.output_bytes.fetch_add(len, Ordering::Relaxed);
    }
}

/// Writes all, unless the other end takes nothing for so long. One that is slow may take its time.
pub(super) async fn write_all(
    output: &mut (impl AsyncWrite + Unpin),
    mut bytes: &[u8],
    stalled: Duration,
) -> std::io::Result<()> {
    while !bytes.is_empty() {
        let written = tokio::time::timeout(stalled, output.write(bytes)).await;
        match written.map_err(|_| std::io::Error::from(std::io::ErrorKind::TimedOut))?? {
            0 => return Err(std::io::ErrorKind::WriteZero.into()),
            count => bytes = &bytes[count..],
        }
    }
    Ok(())
}

/// Lets the other sessions of the thread that are ready go first.
///
/// Replies of many sessions then leave in one go. A client that waits for several of them, on another core,
/// is woken once and finds most of them there; woken for each, it costs this thread more than
/// all else that a read of memory needs.
pub(super) async fn behind_the_others() {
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
