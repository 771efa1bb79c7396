//! Runs a blocking command: waits until it can succeed, and then executes it without blocking.
//!
//! A waiting client has nothing in the log, so a timeout or a disconnect cannot lose an element. A
//! pop that has been proposed is always awaited, even past the timeout. It is proposed again only if
//! it is known to have found nothing or to have been refused.

use std::rc::Rc;
use std::time::Duration;

use strandline_client::{Cause, Failure, split_array};
use strandline_redis::commands::{Command, Handler};
use strandline_redis::encoding::head::Kind;
use strandline_redis::encoding::slot::slot_of;
use strandline_redis::error::Result;
use strandline_redis::resp::Reply;
use strandline_redis::session::{BlockingRequest, Interrupt, OwnedArgs, Ticket};
use strandline_redis::slots::Closed;
use strandline_redis::state::entry;
use strandline_redis::state::reader::{Reader, Source};
use strandline_redis::types::Collection;
use tokio::io::AsyncReadExt;
use tokio::time::{Instant, sleep, sleep_until};

use super::{error_text, with_view};
use crate::connection::{Connection, PAUSE_SLICE, admission};
use crate::replicaof::state::admission_flags;

/// The interval at which a blocked client checks the role of the node.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The pause before a pop is proposed again after a temporary refusal, such as a leader change.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The number of such retries after which the client gets the error.
const RETRIES_MAX: u32 = 50;
/// The most bytes of further requests that are buffered while a client is blocked.
const INPUT_LEN_MAX: usize = 1 << 20;

const UNBLOCKED: &str = "UNBLOCKED client unblocked via CLIENT UNBLOCK";
const STREAM_DELETED: &str = "UNBLOCKED the stream key no longer exists";
const CLOSED: &str = "UNBLOCKED the replica on this node has been closed; repeat the command";
const DEMOTED: &str =
    "UNBLOCKED force unblock from blocking operation, instance state changed (master -> replica?)";

/// A blocking command in progress.
struct Blocked {
    command: &'static Command,
    args: OwnedArgs,
    kind: Kind,
    ticket: Rc<Ticket>,
    deadline: Option<Instant>,
    /// The length of the input buffer at which reading stops.
    input_len_max: usize,
    has_waited: bool,
}

impl Blocked {
    fn is_late(&self) -> bool {
        self.deadline.is_some_and(|deadline| Instant::now() >= deadline)
    }
}

fn is_null(reply: &[u8]) -> bool {
    matches!(reply, b"*-1\r\n" | b"$-1\r\n" | b"_\r\n")
}

/// Returns whether the reply says that the write was not executed, but may be later.
fn is_temporary_refusal(reply: &[u8]) -> bool {
    matches!(
        Failure::of_encoded(reply),
        Some(Failure::NotExecuted(Cause::Unavailable | Cause::Throttled))
    )
}

impl Connection {
    /// Executes the current request, which may block. Returns false if the connection must close.
    pub(in crate::connection) async fn block(
        &mut self,
        command: &'static Command,
        request: BlockingRequest,
    ) -> bool {
        if self.send().await.is_err() {
            return false;
        }
        let args = self.parser.args(&self.input[self.taken..]);
        self.show_to_monitors(args);
        let keys = request.keys.clone().map(|at| args.at(at).to_vec()).collect();
        let waiters = &self.state.route.store().redis().waiters;
        let timeout = Some(Duration::from_millis(request.timeout_ms)).filter(|it| !it.is_zero());
        let mut blocked = Blocked {
            command,
            args: OwnedArgs::new(args.from(0)),
            kind: request.kind,
            ticket: Rc::new(waiters.register(self.state.database, request.kind, keys)),
            deadline: timeout.and_then(|timeout| Instant::now().checked_add(timeout)),
            input_len_max: self.input.len() + INPUT_LEN_MAX,
            has_waited: false,
        };
        self.ticket = Some(blocked.ticket.clone());
        let outcome = match self.prepare(&mut blocked, request.keys.end).await {
            Ok(()) => self.serve(&mut blocked).await,
            Err(text) => {
                let closed = Closed::parse(format!("-{text}").as_bytes());
                let text = closed.map_or(text, |it| Closed { is_sealed: true, ..it }.to_string());
                Some(self.encode_reply(|reply| reply.error(&text)))
            }
        };
        self.ticket = None;
        self.client.activity().waiter = None;
        self.forget_state();
        outcome.map(|bytes| self.respond(|reply| reply.raw(&bytes))).is_some()
    }

    /// Makes sure that the command does not start from an outdated state, and fixes the meaning of
    /// `$` among the stream ids, which start at `ids_at`.
    async fn prepare(&mut self, blocked: &mut Blocked, ids_at: usize) -> Result<(), String> {
        // A write that goes to the log at once sees the newest state there.
        let needs_state = !blocked.command.is_write() || !self.may_succeed(blocked)?;
        if needs_state && !self.is_readable() {
            self.confirm_read().await?;
        }
        if blocked.command.name == "xread" {
            let args = blocked.args.args();
            let mut resolved: Vec<Vec<u8>> = args.from(0).map(<[u8]>::to_vec).collect();
            for (id, key) in resolved[ids_at..].iter_mut().zip(blocked.ticket.keys()) {
                if id == b"$" {
                    *id = self.last_stream_id(key)?;
                }
            }
            blocked.args = OwnedArgs::new(resolved.iter().map(Vec::as_slice));
        }
        Ok(())
    }

    /// Returns the id of the last entry of a stream. Every later entry has a greater id.
    fn last_stream_id(&mut self, key: &[u8]) -> Result<Vec<u8>, String> {
        let args = OwnedArgs::new([&b"xrevrange"[..], key, b"+", b"-", b"count", b"1"]);
        let reply = self.read_together(&[(self.state.database, args.args())], false);
        let Some(entries) = split_array(&reply) else {
            return Err(String::from_utf8_lossy(reply[1..].trim_ascii_end()).into_owned());
        };
        let id = entries.first().and_then(|entry| split_array(entry)?.first().copied());
        let id = id.and_then(|bulk| bulk.split(|byte| *byte == b'\n').nth(1));
        Ok(id.map_or(&b"0-0"[..], <[u8]>::trim_ascii_end).to_vec())
    }

    /// Alternates between trying the command and waiting. Returns the reply, or `None` if the
    /// connection must close.
    async fn serve(&mut self, blocked: &mut Blocked) -> Option<Vec<u8>> {
        let mut retries = 0;
        loop {
            while self.server.is_paused(blocked.command.is_write()) {
                sleep(PAUSE_SLICE).await;
            }
            // The element would be lost if it were popped for a client that has left.
            if blocked.has_waited && self.has_closed().await {
                return None;
            }
            match blocked.ticket.claim() {
                Ok(()) => {}
                Err(Interrupt::Timeout) => return Some(self.encode_reply(|it| it.null_array())),
                Err(Interrupt::Error) => return Some(self.encode_reply(|it| it.error(UNBLOCKED))),
            }
            let is_last = blocked.is_late();
            let reply = match self.attempt(blocked).await {
                Ok(reply) => reply.filter(|reply| !is_null(reply)),
                Err(text) => Some(self.encode_reply(|reply| reply.error(&text))),
            };
            blocked.ticket.release();
            if let Some(closed) = reply.as_deref().and_then(Closed::parse) {
                self.state.route.stop_waiting();
                match self.wait_for_slot(closed.slot).await {
                    Ok(()) => continue,
                    Err(text) => return Some(self.encode_reply(|reply| reply.error(&text))),
                }
            }
            match reply {
                Some(reply) if is_temporary_refusal(&reply) => {
                    retries += 1;
                    if is_last || retries > RETRIES_MAX {
                        return Some(reply);
                    }
                    sleep(RETRY_PAUSE).await;
                }
                Some(reply) => return Some(reply),
                None if is_last => return Some(self.encode_reply(|reply| reply.null_array())),
                None => {
                    blocked.has_waited = true;
                    self.client.activity().waiter = Some(blocked.ticket.waiter().clone());
                    if !self.wait_for_change(blocked).await {
                        return None;
                    }
                }
            }
        }
    }

    /// Executes the command without blocking, unless it would evidently find nothing.
    async fn attempt(&mut self, blocked: &Blocked) -> Result<Option<Vec<u8>>, String> {
        let (args, login) = (blocked.args.args(), &mut self.state.login);
        login.refresh(&self.server.users, &self.client);
        if !login.is_authenticated() {
            return Err(admission::NO_AUTH.into());
        }
        if let Err(denied) = login.check(blocked.command, args) {
            return Err(login.deny(denied, &self.server.users, &self.client).to_string());
        }
        if self.state.route.store().group().is_closed() {
            let slot = blocked.ticket.keys().first().filter(|_| self.state.route.is_sharded());
            let closed = slot.map(|key| Closed { slot: slot_of(key), is_sealed: false });
            return Err(closed.map_or(CLOSED.into(), |closed| closed.to_string()));
        }
        self.state.route.stop_waiting();
        let Handler::Write { opcode, .. } = blocked.command.handler else {
            let reply = self.read_together(&[(self.state.database, args)], false);
            let is_replaced = blocked.has_waited && reply.starts_with(b"-WRONGTYPE");
            return Ok((!is_replaced).then_some(reply));
        };
        if self.is_demoted(blocked) {
            return Err(DEMOTED.into());
        }
        if !self.may_succeed(blocked)? {
            return Ok(None);
        }
        if let Some(text) = admission::write_refused(self.server.admission_flags()) {
            return Err(text.into());
        }
        let slot = blocked.ticket.keys().first().map_or(0, |key| slot_of(key));
        let encode = |into: &mut _, header: &_| entry::encode(into, header, opcode, args.from(1));
        let reply = self.propose_alone(slot, encode).await;
        let has_failed = reply.starts_with(b"-NOGROUP") || reply.starts_with(b"-WRONGTYPE");
        if has_failed && blocked.has_waited && self.has_lost_stream(blocked) {
            return Err(STREAM_DELETED.into());
        }
        Ok(Some(reply))
    }

    /// Returns whether one of the keys of a blocked `XREADGROUP` no longer holds a stream.
    fn has_lost_stream(&mut self, blocked: &Blocked) -> bool {
        blocked.kind == Kind::Stream
            && blocked.ticket.keys().iter().any(|key| {
                let args = OwnedArgs::new([&b"type"[..], key]);
                self.read_together(&[(self.state.database, args.args())], false) != b"+stream\r\n"
            })
    }

    fn is_demoted(&self, blocked: &Blocked) -> bool {
        let flags = self.server.admission_flags();
        blocked.command.is_write() && flags & admission_flags::READ_ONLY != 0
    }

    /// Returns whether this node's state suggests that a write would find an element or an error.
    fn may_succeed(&mut self, blocked: &Blocked) -> Result<bool, String> {
        if blocked.kind == Kind::Stream {
            return Ok(true);
        }
        let (store, is_late) = (self.state.route.store(), blocked.is_late());
        let found = with_view(store, |view| -> Result<bool> {
            store.redis().consistency.check_readable()?;
            let database = store.redis().directory.get(self.state.database);
            let mut reader =
                Reader::new(Source::View(view), database, store.now_ms(), 0, &mut self.scratch)
                    .owning(store.redis().slots.ownership());
            for key in blocked.ticket.keys() {
                let Some(head) = reader.find(key)? else { continue };
                // As in Redis, a value of another type is an error only before the wait begins.
                let is_ready = if head.kind() == blocked.kind {
                    let len = Collection::open(Some(&head), blocked.kind)?.len;
                    // A client that is out of time must not report a key with elements as empty.
                    is_late || blocked.ticket.turn(key).is_some_and(|pops| len > pops)
                } else {
                    !blocked.has_waited
                };
                if is_ready {
                    return Ok(true);
                }
            }
            Ok(false)
        });
        found.map_err(|failure| error_text(&self.server, failure))
    }

    /// Waits for a wake-up or the deadline. Returns false if the connection must close.
    async fn wait_for_change(&mut self, blocked: &Blocked) -> bool {
        let store = self.state.route.store().clone();
        while !blocked.is_late() && !self.is_demoted(blocked) && !store.group().is_closed() {
            if !self.take_messages() || self.send().await.is_err() || self.has_closed().await {
                return false;
            }
            let check = Instant::now() + CHECK_INTERVAL;
            // Reading is the only prompt way to notice that the client has disconnected.
            let reads = self.input.len() < blocked.input_len_max;
            if reads {
                self.make_room();
            }
            // A shutdown does not wait for a blocked client.
            self.slot.idle.set(true);
            let (mut received, mut is_woken) = (None, false);
            tokio::select! {
                biased;
                len = self.stream.read_buf(&mut self.input), if reads => {
                    received = Some(len.unwrap_or(0));
                }
                () = std::future::poll_fn(|context| blocked.ticket.poll_woken(context)) => {
                    is_woken = true;
                }
                () = self.state.session.message_ready() => {}
                () = sleep_until(blocked.deadline.map_or(check, |deadline| deadline.min(check))) => {}
            }
            self.slot.idle.set(false);
            match received {
                Some(0) => return false,
                Some(len) => self.count_input(len),
                None if is_woken => break,
                None => {}
            }
        }
        true
    }

    /// Returns one reply in the client's protocol.
    pub(super) fn encode_reply(&self, write: impl FnOnce(&mut Reply<'_>)) -> Vec<u8> {
        let mut bytes = Vec::new();
        write(&mut Reply::new(&mut bytes, self.state.protocol));
        bytes
    }
}
