//! A lane: the internal connection that executes one client's requests in one group.
//!
//! This is the proxy's end. It delimits the replies and does not decode them. The other end is an
//! ordinary connection that begins with an [`Opening`] instead of a login.
//!
//! A lane never skips a request. If it must refuse one that a retry may serve, it sends a last
//! message, the [`farewell`], and closes. A farewell promises that none of the unanswered requests
//! was executed, so the proxy can repeat them in their order.

use std::io::ErrorKind;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};

use serde::{Deserialize, Serialize};
use strandline_client::{REPLY_LEN_MAX, Scanner};
use strandline_node::NodeId;
use strandline_redis::request::Receipt;
use tokio::io::{AsyncReadExt, AsyncWrite};

use super::resp::encode;
use crate::core::client::Client;
use crate::core::routing::{Cause, Miss};
use crate::net::socket::{Address, Pipe, Stream};
use crate::peers;

/// The minimum size of one read, and the capacity that an idle lane keeps.
const READ_LEN: usize = 4 << 10;

/// The request with which a proxy makes a lane withdraw a blocked command. The lane sends the reply
/// if the command has been served, and otherwise a [`farewell`].
pub const RECALL: &[u8] = b"QUIT\r\n";

/// The name of the request that sets the [`Stamp`] of the following ones, or without an argument
/// removes it. It has no reply, and exists only in lanes.
pub const STAMP: &[u8] = b"#stamp";

/// Precedes the replies to requests of which one has published a message. Like a [`farewell`], it
/// cannot be imitated.
pub const PUBLISHED: &[u8] = b"-\rpublished\r\n";

/// Returns the last bytes of a lane. `reason` concerns its first unanswered request.
///
/// No error reply can contain a carriage return, so no script can imitate a farewell.
pub fn farewell(reason: &Miss) -> Vec<u8> {
    [b"-", reason.text.as_bytes(), b"\r", &peers::encode(&reason.cause)].concat()
}

fn decode_farewell(bytes: &[u8]) -> Option<Miss> {
    let [b'-', text @ .., b'\r', cause] = bytes else { return None };
    Some(Miss::new(postcard::from_bytes(&[*cause]).ok()?, String::from_utf8_lossy(text)))
}

/// Returns the reason of a lane that is idle, or whose node stops or leaves.
pub fn leaving() -> Miss {
    Miss::new(Cause::Leaving, "TRYAGAIN this node is leaving; the command was not executed")
}

/// The client on whose behalf a lane runs, and the group that it uses.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Opening {
    /// The id of the group.
    pub group: u64,
    /// The name of the group's database.
    pub database: String,
    /// The number of the logical database.
    pub number: usize,
    /// Whether the client uses RESP3.
    pub is_resp3: bool,
    /// The token of the client in its node's tracking table, or 0.
    pub tracking_token: u64,
    /// The description of the user.
    pub user: String,
    /// Whether the user comes from the settings of the client's node, which no other node knows.
    pub is_local_user: bool,
    /// The client's address, for logs.
    pub address: Address,
    /// The client's name, for logs.
    pub name: String,
    /// Set by `CLIENT NO-EVICT`.
    pub no_evict: bool,
}

/// Makes a request execute at most once, however often it is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    /// A random number other than 0.
    pub id: u64,
    /// When the request was first sent, in milliseconds since the Unix epoch.
    pub sent_ms: u64,
    /// Whether an earlier attempt may have been executed.
    pub is_repeated: bool,
    /// Whether the request is a transaction that must not run without its watch.
    pub is_watched: bool,
}

impl Stamp {
    /// Returns the receipt under which the executor records the reply.
    pub fn receipt(self) -> Receipt {
        Receipt { id: self.id, sent_ms: self.sent_ms }
    }

    /// Decodes the argument of [`STAMP`].
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(bytes).ok()
    }
}

/// The way in which a lane has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// With a farewell for this reason.
    Farewell(Miss),
    /// Its unanswered requests may have been executed.
    Broken,
}

#[derive(Debug)]
pub(super) struct ProxyLane {
    node: NodeId,
    stream: Stream,
    /// The other end, if it is on this node.
    local: Option<Arc<Client>>,
    /// The requests, of which `sent` bytes have been written.
    output: Vec<u8>,
    sent: usize,
    /// The replies, of which `taken` bytes have been returned.
    input: Vec<u8>,
    taken: usize,
    scanner: Scanner,
    /// Whether the start of the next reply has been returned.
    is_within_reply: bool,
    /// Whether the last request had a stamp.
    is_stamped: bool,
    /// Whether it must not be used for another batch.
    is_spent: bool,
    end: Option<End>,
}

impl ProxyLane {
    /// Creates the lane to `node`. `local` is its other end, if that node is the client's own.
    pub(super) fn new(node: NodeId, pipe: Pipe, local: Option<Arc<Client>>) -> Self {
        Self {
            node,
            stream: Stream::Pipe(pipe),
            local,
            output: Vec::new(),
            sent: 0,
            input: Vec::new(),
            taken: 0,
            scanner: Scanner::new(REPLY_LEN_MAX),
            is_within_reply: false,
            is_stamped: false,
            is_spent: false,
            end: None,
        }
    }

    pub(super) fn node(&self) -> NodeId {
        self.node
    }

    pub(super) fn is_remote(&self) -> bool {
        self.local.is_none()
    }

    /// Returns how the lane has ended. The replies before the end must have been taken.
    pub(super) fn end(&self) -> Option<&End> {
        self.end.as_ref()
    }

    /// Stops waiting for the unanswered requests.
    pub(super) fn give_up(&mut self) {
        self.end = Some(End::Broken);
        self.input = Vec::new();
        self.taken = 0;
        self.scanner = Scanner::new(REPLY_LEN_MAX);
    }

    /// Returns whether a lane without unanswered requests can take further ones.
    pub(super) fn is_usable(&mut self) -> bool {
        let is_silent = |read: std::io::Error| read.kind() == ErrorKind::WouldBlock;
        !self.is_spent
            && self.end.is_none()
            && self.buffered_len() == 0
            && self.stream.try_read(&mut [0]).is_err_and(is_silent)
    }

    /// Queues a request.
    pub(super) fn push(&mut self, request: &[u8], stamp: Option<Stamp>) {
        if let Some(stamp) = stamp {
            let bytes = postcard::to_vec(&stamp).expect("a stamp is plain data");
            self.output.extend(encode([STAMP, &bytes]));
            // From now on, the other end takes every refusal for a reason to end.
            self.is_spent |= stamp.is_repeated;
        } else if self.is_stamped {
            self.output.extend(encode([STAMP]));
        }

        self.is_stamped = stamp.is_some();
        self.output.extend_from_slice(request);
    }

    /// Queues [`RECALL`].
    pub(super) fn recall(&mut self) {
        self.output.extend_from_slice(RECALL);
        self.is_spent = true;
    }

    /// Writes as much of the queued requests as the lane takes now.
    pub(super) fn poll_send(&mut self, context: &mut Context<'_>) {
        while self.sent < self.output.len() {
            match Pin::new(&mut self.stream).poll_write(context, &self.output[self.sent..]) {
                Poll::Pending => return,
                Poll::Ready(Ok(len @ 1..)) => self.sent += len,
                // The other end has closed, and its last bytes tell what it did.
                Poll::Ready(_) => break,
            }
        }

        self.output.clear();
        self.output.shrink_to(READ_LEN);
        self.sent = 0;
    }

    /// Reads more of the replies. All complete ones must have been taken.
    pub(super) fn poll_receive(&mut self, context: &mut Context<'_>) -> Poll<()> {
        self.input.drain(..std::mem::take(&mut self.taken));
        self.input.reserve(READ_LEN);
        let read = std::task::ready!(pin!(self.stream.read_buf(&mut self.input)).poll(context));

        if !matches!(read, Ok(1..)) {
            let reason = decode_farewell(&self.input).filter(|_| !self.is_within_reply);
            self.end = Some(reason.map_or(End::Broken, End::Farewell));
        }
        Poll::Ready(())
    }

    /// Returns the next reply, or the rest of it, if it has arrived.
    pub(super) fn take_reply(&mut self) -> Option<Vec<u8>> {
        let Ok(len) = self.scanner.scan(&self.input[self.taken..]) else {
            self.give_up();
            return None;
        };

        let reply = self.take(len?);
        self.is_within_reply = false;
        Some(reply)
    }

    /// Returns the part of an incomplete reply that has arrived, but never half of a line.
    pub(super) fn take_start(&mut self) -> Vec<u8> {
        let len = self.scanner.release(self.buffered_len());
        self.is_within_reply |= len > 0;
        self.take(len)
    }

    fn take(&mut self, len: usize) -> Vec<u8> {
        // A long reply is not copied, and an idle lane keeps no large buffer.
        if self.taken == 0 && len > READ_LEN && len >= self.input.len() / 2 {
            let rest = self.input.split_off(len);
            return std::mem::replace(&mut self.input, rest);
        }

        self.taken += len;
        self.input[self.taken - len..self.taken].to_vec()
    }

    /// Returns the bytes that have arrived and have not been taken.
    pub(super) fn buffered_len(&self) -> usize {
        self.input.len() - self.taken
    }

    /// Frees the memory that the last batch has needed.
    pub(super) fn shrink(&mut self) {
        self.input.drain(..std::mem::take(&mut self.taken));
        self.input.shrink_to(READ_LEN);
    }
}

impl Drop for ProxyLane {
    /// A request that is still running or blocked must not outlast its client.
    fn drop(&mut self) {
        if let Some(client) = &self.local {
            client.kill();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    /// Returns the replies and the end of a lane whose other end sends `bytes` and closes.
    fn received(bytes: &[u8]) -> (Vec<Vec<u8>>, End) {
        let [near, far] = Pipe::pair();
        assert_eq!(Stream::Pipe(far).try_write(bytes).unwrap(), bytes.len());

        let mut lane = ProxyLane::new(NodeId(1), near, None);
        let mut replies = Vec::new();
        while lane.end().is_none() {
            assert!(lane.poll_receive(&mut Context::from_waker(Waker::noop())).is_ready());
            replies.extend(std::iter::from_fn(|| lane.take_reply()));
        }
        (replies, lane.end().unwrap().clone())
    }

    #[test]
    fn only_a_whole_farewell_proves_that_nothing_more_ran() {
        let reply = b"-TRYAGAIN from a script\r\n";
        let ended = End::Farewell(leaving());
        assert_eq!(
            received(&[reply, &farewell(&leaving())[..]].concat()),
            (vec![reply.into()], ended)
        );

        for len in 1..reply.len() {
            assert_eq!(received(&reply[..len]), (Vec::new(), End::Broken));
        }
        assert_eq!(received(&[b"$99\r\n", &farewell(&leaving())[..]].concat()).1, End::Broken);
    }
}
