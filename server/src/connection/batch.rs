//! The requests that a connection has collected for the executor.
//!
//! A pipeline joins one batch from its first write onwards. The connection answers some requests
//! itself meanwhile, such as `MULTI` or a syntax error. The batch remembers where its own replies
//! belong among those, so that the client receives all of them in order.

use std::collections::VecDeque;
use std::sync::Arc;

use strandline_client::{split_array, split_replies};
use strandline_engine::{ENTRY_HEADER_LEN, EntryHeader};
use strandline_node::platform::clock::Instant;
use strandline_redis::acl::Denied;
use strandline_redis::clients::OwnedArgs;
use strandline_redis::executor::{self, Step};
use strandline_redis::request::{self, Envelope};
use strandline_redis::resp::{Args, Protocol, Reply};
use strandline_redis::slots::Closed;

use super::KEPT_LEN_MAX;
use crate::clients::state::TicketGuard;

/// A batch is full when it has this many requests or [`LEN_MAX`] bytes.
const REQUESTS_MAX: usize = 1024;
const LEN_MAX: usize = 1 << 20;

/// The replies of a transaction that were made in advance, each with its position.
pub(super) type ReadyReplies = Vec<(usize, Vec<u8>)>;

/// The kind of a request, which decides how the connection treats its outcome.
#[derive(Debug)]
pub(super) enum Role {
    /// A write that needs no special care.
    Write,
    /// A read, which the connection can execute itself if the executor does not.
    Read,
    /// A script. Job queues treat any error as a failed job, so it has a long timeout.
    Script,
    /// A command that may block for `timeout_ms`, which ends at `deadline` once it has begun.
    Blocking { timeout_ms: u64, deadline: Option<Instant> },
    /// A `PUBLISH`, and the number of this node's subscribers, which replaces that of the leader.
    Publish(Option<usize>),
    /// A `PUBLISH` that a failed leader may have executed. It must not be proposed again.
    MaybePublished,
    /// A `WATCH`. It holds its guard, so that the end of the watch cannot overtake it.
    Watch { guard: Arc<TicketGuard>, is_first: bool },
    /// A transaction, with its watch and with the position and the receivers of each `PUBLISH`.
    Transaction {
        has_scripts: bool,
        watch: Option<Arc<TicketGuard>>,
        receivers: Vec<(usize, usize)>,
    },
    /// A request whose caller deals with a slot that is not open.
    Unrouted,
}

#[derive(Debug)]
struct Item {
    /// Its position in `requests`.
    bytes: std::ops::Range<usize>,
    /// The length of the connection's output when it was added.
    output_len: usize,
    header: EntryHeader,
    role: Role,
    is_muted: bool,
    /// The permission for it that the user has lost since it was added.
    denied: Option<Box<Denied>>,
}

/// The requests that have no reply yet, in order.
#[derive(Debug, Default)]
pub(super) struct Batch {
    requests: Vec<u8>,
    items: VecDeque<Item>,
    /// The connection's own replies to requests after the first, and their offset in its output.
    later_replies: Vec<u8>,
    later_start: usize,
    /// A reusable buffer for the executor's replies.
    spare_replies: Vec<u8>,
    /// The slot for which the executor has refused a request of [`Role::Unrouted`].
    closed: Option<Closed>,
}

impl Batch {
    pub(super) fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Returns the bytes of the requests, and of the replies that are held back for them.
    pub(super) fn held_len(&self) -> usize {
        self.requests.len() + self.later_replies.len()
    }

    /// Returns the bytes that the batch has allocated.
    pub(super) fn capacity(&self) -> usize {
        let buffers = [&self.requests, &self.later_replies, &self.spare_replies];
        buffers.map(Vec::capacity).iter().sum::<usize>() + self.items.capacity() * size_of::<Item>()
    }

    /// Frees the memory that is kept for later requests.
    pub(super) fn shrink(&mut self) {
        for buffer in [&mut self.requests, &mut self.later_replies, &mut self.spare_replies] {
            buffer.shrink_to_fit();
        }
        self.items.shrink_to_fit();
    }

    pub(super) fn is_full(&self) -> bool {
        self.items.len() >= REQUESTS_MAX || self.requests.len() >= LEN_MAX
    }

    /// Adds a request whose reply belongs after the first `output_len` bytes of the output.
    pub(super) fn push<'a>(
        &mut self,
        (header, envelope): (EntryHeader, Envelope),
        arguments: impl Iterator<Item = &'a [u8]> + Clone,
        role: Role,
        (output_len, is_muted): (usize, bool),
    ) {
        let start = self.requests.len();
        request::encode(&mut self.requests, &header, envelope, arguments);
        let bytes = start..self.requests.len();
        self.items.push_back(Item { bytes, output_len, header, role, is_muted, denied: None });
    }

    pub(super) fn roles(&self) -> impl Iterator<Item = &Role> {
        self.items.iter().map(|item| &item.role)
    }

    /// Returns the encoded requests that can be proposed next.
    pub(super) fn requests(&self) -> Vec<&[u8]> {
        let may_go =
            |item: &&Item| !matches!(item.role, Role::MaybePublished) && item.denied.is_none();
        self.items
            .iter()
            .take_while(may_go)
            .map(|item| &self.requests[item.bytes.clone()])
            .collect()
    }

    /// Applies a change of the client's permissions. `check` gets the opcode, the database and the
    /// arguments of each request, and `user` replaces the rules that scripts run with. `users` is the
    /// checksum of the table that it comes from.
    pub(super) fn review(
        &mut self,
        user: &[u8],
        users: u32,
        check: impl Fn(u16, usize, Args<'_>) -> Result<(), Denied>,
    ) {
        let before = std::mem::take(&mut self.requests);
        let mut spans = Vec::new();
        for item in &mut self.items {
            let bytes = &before[item.bytes.clone()][ENTRY_HEADER_LEN..];
            let envelope = request::decode(bytes, &mut spans).expect("this batch has encoded it");
            let envelope = Envelope { users, ..envelope };
            let args = Args::new(bytes, &spans);
            item.denied =
                check(envelope.opcode, item.header.database.into(), args).err().map(Box::new);

            let start = self.requests.len();
            if matches!(item.role, Role::Script | Role::Transaction { has_scripts: true, .. }) {
                let arguments = [user].into_iter().chain(args.from(2));
                request::encode(&mut self.requests, &item.header, envelope, arguments);
            } else {
                request::encode(&mut self.requests, &item.header, envelope, args.from(1));
            }
            item.bytes = start..self.requests.len();
        }
    }

    /// Returns the permission that [`review`](Self::review) has found the first request to lack.
    pub(super) fn first_denial(&self) -> Option<Denied> {
        self.items[0].denied.as_deref().cloned()
    }

    /// Marks each `PUBLISH` as one that must not be repeated, and returns whether there was one.
    pub(super) fn mark_maybe_published(&mut self) -> bool {
        let mut has_any = false;
        for item in self.items.iter_mut().filter(|item| matches!(item.role, Role::Publish(_))) {
            item.role = Role::MaybePublished;
            has_any = true;
        }
        has_any
    }

    /// Makes the blocking commands wait under `ticket`. The executor stops at the first that does.
    pub(super) fn set_ticket(&mut self, ticket: u64) {
        for item in self.items.iter().filter(|item| matches!(item.role, Role::Blocking { .. })) {
            request::set_ticket(&mut self.requests[item.bytes.clone()], ticket);
        }
    }

    /// Lets the leader count the receivers of the messages, which will be published much later.
    pub(super) fn forget_receivers(&mut self) {
        for item in &mut self.items {
            match &mut item.role {
                Role::Publish(receivers) => *receivers = None,
                Role::Transaction { receivers, .. } => receivers.clear(),
                _ => {}
            }
        }
    }

    /// Records that the first request, whose caller routes it, has met a slot that is not open.
    pub(super) fn note_closed(&mut self, closed: Closed) {
        self.closed = Some(closed);
    }

    /// Returns the slot that was noted since the last call.
    pub(super) fn take_closed(&mut self) -> Option<Closed> {
        self.closed.take()
    }

    pub(super) fn first_role(&mut self) -> &mut Role {
        &mut self.items[0].role
    }

    /// Returns whether the client wants no reply to the first request.
    pub(super) fn is_first_muted(&self) -> bool {
        self.items[0].is_muted
    }

    /// Returns whether the first request has a receipt.
    pub(super) fn has_first_receipt(&self) -> bool {
        self.decode(0, |envelope, _| envelope.receipt.is_some())
    }

    pub(super) fn first_header(&self) -> EntryHeader {
        self.items[0].header
    }

    /// Returns the name and the arguments of the first request, which must be a command.
    pub(super) fn first_command(&self) -> OwnedArgs {
        self.commands().next().expect("the batch has a request")
    }

    /// Returns the name and the arguments of each request. All must be commands.
    pub(super) fn commands(&self) -> impl Iterator<Item = OwnedArgs> {
        (0..self.items.len()).map(|at| self.decode(at, |_, args| OwnedArgs::new(args.from(2))))
    }

    /// Returns the elements of the first request, which must be a transaction.
    pub(super) fn first_transaction(&self) -> (Vec<OwnedArgs>, ReadyReplies) {
        self.decode(0, |_, args| {
            let steps = executor::steps(args.rest(2)).expect("this batch has encoded it");
            let mut commands = Vec::new();
            let mut ready = Vec::new();
            for (position, step) in steps.into_iter().enumerate() {
                match step {
                    Step::Command(args) => commands.push(OwnedArgs::new(args.from(0))),
                    Step::Reply(reply) => ready.push((position, reply.to_vec())),
                }
            }
            (commands, ready)
        })
    }

    /// Replaces the command in the first request.
    pub(super) fn replace_first_command(&mut self, command: Args<'_>) {
        let (envelope, user) = self.decode(0, |envelope, args| (envelope, args.at(1).to_vec()));
        let start = self.requests.len();
        let header = self.first_header();
        let arguments = [&user[..]].into_iter().chain(command.from(0));
        request::encode(&mut self.requests, &header, envelope, arguments);
        self.items[0].bytes = start..self.requests.len();
    }

    fn decode<T>(&self, at: usize, read: impl FnOnce(Envelope, Args<'_>) -> T) -> T {
        let bytes = &self.requests[self.items[at].bytes.clone()][ENTRY_HEADER_LEN..];
        let mut spans = Vec::new();
        let envelope = request::decode(bytes, &mut spans).expect("this batch has encoded it");
        read(envelope, Args::new(bytes, &spans))
    }

    /// Takes the replies that follow the first request out of `output`, so that the rest can be
    /// sent.
    pub(super) fn hold_back(&mut self, output: &mut Vec<u8>) {
        self.later_start = self.items[0].output_len;
        self.later_replies.clear();
        self.later_replies.extend(output.drain(self.later_start..));
    }

    /// Removes the first `count` requests, and appends their `replies` to `output` together with
    /// the replies that were held back for them.
    pub(super) fn answer(&mut self, count: usize, replies: &[u8], output: &mut Vec<u8>) {
        let Some(first) = self.items.front() else { return };
        if count == 0 {
            return;
        }

        let is_plain = |item: &Item| {
            item.output_len == first.output_len
                && !item.is_muted
                && !matches!(item.role, Role::Publish(_) | Role::Transaction { .. })
        };
        if self.items.range(..count).all(is_plain) {
            output.extend_from_slice(replies);
            self.items.drain(..count - 1);
            return self.remove_first(output);
        }

        let parts = if count == 1 { Some(vec![replies]) } else { split_replies(replies, count) };
        for reply in parts.expect("the executor writes one reply for each request") {
            let Item { role, is_muted, .. } = &mut self.items[0];
            match role {
                _ if *is_muted => {}
                Role::Publish(receivers) => append_reply(output, reply, *receivers),
                Role::Transaction { receivers, .. } if !receivers.is_empty() => {
                    append_transaction(output, reply, receivers);
                }
                _ => output.extend_from_slice(reply),
            }
            if let Role::Transaction { watch: Some(watch), .. } = role
                && !reply.starts_with(b"-")
            {
                watch.forget();
            }
            self.remove_first(output);
        }
    }

    fn remove_first(&mut self, output: &mut Vec<u8>) {
        let first = self.items.pop_front().expect("the batch has a request");
        let start = first.output_len - self.later_start;
        let end = self.items.front().map(|next| next.output_len - self.later_start);
        output
            .extend_from_slice(&self.later_replies[start..end.unwrap_or(self.later_replies.len())]);

        if self.items.is_empty() {
            for buffer in [&mut self.requests, &mut self.later_replies] {
                buffer.clear();
                buffer.shrink_to(KEPT_LEN_MAX);
            }
        }
    }

    /// Returns an empty buffer for the executor's replies.
    pub(super) fn take_buffer(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.spare_replies)
    }

    pub(super) fn return_buffer(&mut self, mut buffer: Vec<u8>) {
        if buffer.capacity() <= KEPT_LEN_MAX {
            buffer.clear();
            self.spare_replies = buffer;
        }
    }
}

/// Appends the reply of a transaction. `receivers` replaces the counts at some positions.
fn append_transaction(output: &mut Vec<u8>, reply: &[u8], receivers: &[(usize, usize)]) {
    let Some(elements) = split_array(reply) else { return output.extend_from_slice(reply) };
    Reply::new(output, Protocol::Resp2).array(elements.len());
    let mut receivers = receivers.iter().peekable();
    for (position, element) in elements.into_iter().enumerate() {
        let count = receivers.next_if(|(at, _)| *at == position).map(|(_, count)| *count);
        append_reply(output, element, count);
    }
}

/// Appends the reply of a write. For a successful `PUBLISH`, `receivers` replaces its count.
pub(super) fn append_reply(output: &mut Vec<u8>, reply: &[u8], receivers: Option<usize>) {
    match receivers.filter(|_| reply.starts_with(b":")) {
        Some(count) => Reply::new(output, Protocol::Resp2).count(count),
        None => output.extend_from_slice(reply),
    }
}
