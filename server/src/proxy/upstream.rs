//! One connection from the proxy to a node. It delimits the replies and does not decode them.

use std::io::{self, ErrorKind};
use std::pin::pin;
use std::time::Duration;

use strandline_client::Scanner;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use crate::core::Core;
use crate::net::socket::Stream;

/// The most bytes of replies that one exchange may buffer. The largest single reply has 256 MiB.
const REPLIES_LEN_MAX: usize = 320 << 20;

/// A reply that may be relayed is passed on whenever this many of its bytes have arrived.
const RELAYED_LEN: usize = 256 << 10;

/// The minimum size of one read, and the capacity that an idle connection keeps.
const READ_LEN: usize = 4 << 10;

/// The interval at which a silent node is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The last bytes that a node sends to a proxy when it stops or leaves. They promise that it has
/// executed none of the unanswered requests. They lack a line end, so no script can return them.
pub const FAREWELL: &[u8] = b"-TRYAGAIN this node is leaving";

/// The request with which a proxy makes a node withdraw a blocked command. The node sends the reply
/// if the command has been served, and otherwise [`FAREWELL`].
pub const RECALL: &[u8] = b"QUIT\r\n";

#[derive(Debug)]
pub(super) struct Upstream {
    stream: Stream,
    input: Vec<u8>,
    is_dismissed: bool,
    relay: Option<mpsc::Sender<Vec<u8>>>,
    has_relayed: bool,
}

impl Upstream {
    pub(super) fn new(stream: Stream) -> Self {
        Self { stream, input: Vec::new(), is_dismissed: false, relay: None, has_relayed: false }
    }

    /// Makes the next [`exchange`](Self::exchange), which must have a single reply, pass the start
    /// of that reply to `relay` if it is long.
    pub(super) fn set_relay(&mut self, relay: Option<mpsc::Sender<Vec<u8>>>) {
        self.relay = relay;
        self.has_relayed = false;
    }

    /// Returns whether the last exchange has passed anything to its relay.
    pub(super) fn has_relayed(&self) -> bool {
        self.has_relayed
    }

    /// Returns whether the node has closed an idle connection. A write sent on it would needlessly
    /// end with an unknown outcome.
    pub(super) fn is_closed(&mut self) -> bool {
        !self.stream.try_read(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    }

    /// Returns whether a failed [`exchange`](Self::exchange) has ended with [`FAREWELL`].
    pub(super) fn is_dismissed(&self) -> bool {
        self.is_dismissed
    }

    /// Sends requests. For each of `counts`, it appends that many concatenated replies to `replies`.
    /// If `recall` completes meanwhile, it sends [`RECALL`], after which the node closes.
    ///
    /// # Errors
    ///
    /// If the connection fails, the replies outgrow their budget, or `gives_up` returns true for
    /// the time since the last byte. The replies so far are valid, but the connection must not be
    /// used again.
    pub(super) async fn exchange(
        &mut self,
        core: &Core,
        requests: &[u8],
        counts: impl Iterator<Item = usize>,
        replies: &mut Vec<Vec<u8>>,
        gives_up: impl Fn(Duration) -> bool,
        recall: impl Future<Output = ()>,
    ) -> io::Result<()> {
        let (mut reader, mut writer) = tokio::io::split(&mut self.stream);
        let share = core.client_memory.share_for_gathering();
        let input = &mut self.input;
        let relay = self.relay.take();
        let has_relayed = &mut self.has_relayed;
        let mut end = 0;
        let send = async {
            writer.write_all(requests).await?;
            writer.flush().await?;
            recall.await;
            writer.write_all(RECALL).await?;
            writer.flush().await
        };

        let receive = async {
            let mut scanner = Scanner::new(REPLIES_LEN_MAX);
            let mut heard = Instant::now();
            for mut missing in counts {
                let start = end;
                while missing > 0 {
                    if let Some(len) = scanner.scan(&input[end..])? {
                        end += len;
                        missing -= 1;
                        continue;
                    }
                    if let Some(relay) = relay.as_ref().filter(|_| input.len() >= RELAYED_LEN)
                        && let len @ 1.. = scanner.release(input.len())
                    {
                        *has_relayed = true;
                        let piece = input.drain(..len).collect();
                        relay.send(piece).await.map_err(|_| ErrorKind::BrokenPipe)?;
                        heard = Instant::now();
                    }

                    // The complete replies have been copied.
                    share.set(input.len() + start, 0);
                    if input.len() > REPLIES_LEN_MAX || share.must_stop_growing() {
                        return Err(ErrorKind::OutOfMemory.into());
                    }
                    input.reserve(READ_LEN);
                    match timeout(CHECK_INTERVAL, reader.read_buf(input)).await {
                        Ok(Ok(0)) => return Err(ErrorKind::UnexpectedEof.into()),
                        Ok(Ok(_)) => heard = Instant::now(),
                        Ok(Err(error)) => return Err(error),
                        Err(_) if gives_up(heard.elapsed()) => {
                            return Err(ErrorKind::TimedOut.into());
                        }
                        Err(_) => {}
                    }
                }
                replies.push(input[start..end].to_vec());
            }
            Ok(())
        };

        // The node stops reading while its replies are unread, so both must happen at once. If
        // sending fails, the node has closed the connection, and its last bytes tell what it did.
        let received: io::Result<()> = {
            let mut receive = pin!(receive);
            tokio::select! {
                biased;
                _ = send => receive.await,
                received = &mut receive => received,
            }
        };
        self.is_dismissed = self.input[end..] == *FAREWELL;
        received?;

        self.input.clear();
        self.input.shrink_to(READ_LEN);
        Ok(())
    }
}
