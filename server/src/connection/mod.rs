//! One client connection: executes its requests and sends the replies in order.
//!
//! The loop reads the available input, executes every complete request and sends the replies
//! together. Reads use one view per pipeline. Consecutive writes are proposed as one batch. The
//! batch completes before any other command runs, so a client always sees its own writes.
//!
//! Backpressure needs no queue. A connection reads no more while its replies are unsent or its
//! writes are pending. A batch waits for in-flight permits before it is proposed, and is refused if
//! none become free in time. A client that stops reading is eventually disconnected.
//!
//! Finished replies are sent before the connection waits for anything. Otherwise a client could
//! time out and repeat a write that has already succeeded.
//!
//! Every proposed write gets a reply: its result, or `UNKNOWN` after a timeout or a log failure.
//! The connection is never closed instead.

pub(crate) mod admission;
pub mod auth;
pub mod client;
pub mod descriptors;
pub mod event_loop;
mod io;
pub mod listener;
mod mailbox;
pub(crate) mod proposal;
mod replica_stream;
pub mod session;
pub mod socket;
mod waiting;

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use strandline_engine::View;

use crate::admin::{self, Next};
use crate::connection::client::Client;
use crate::connection::event_loop::Slot;
use crate::connection::mailbox::Mailbox;
use crate::overload::Gate;
use crate::replicaof::state::admission_flags::READ_ONLY;
use crate::routing::Route;
use crate::routing::forming::Challenge;
use crate::routing::proxy::Proxy;
use crate::runtime::server::Server;
use crate::scripting;
use io::yield_to_others;
use proposal::ProposalBatch;
use strandline_node::clock::{self, Randomness};
use strandline_node::{GroupId, LogId};
use strandline_redis::commands::{Handler, ReadHandler, table};
use strandline_redis::error::{CommandError, Failure};
use strandline_redis::resp::{Limits, Parsed, Parser, Protocol, Reply};
use strandline_redis::session::{BlockingRequest, Ticket};
use strandline_redis::state::reader::{Reader, Source};

/// Replies are sent once they reach this size. The output buffer exceeds it by at most one reply.
const OUTPUT_LEN_MAX: usize = 256 << 10;
/// Empty buffers above this capacity are freed.
const KEPT_LEN_MAX: usize = 256 << 10;
/// The clock is read again after commands have run for this long.
const CLOCK_REFRESH_INTERVAL: Duration = Duration::from_millis(1);
/// The interval at which a paused command checks whether the pause has ended.
const PAUSE_SLICE: Duration = Duration::from_millis(5);

/// Whether a client wants replies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReplyMode {
    /// Send all replies.
    #[default]
    On,
    /// Send no replies.
    Off,
    /// Skip the next reply.
    SkipNext,
}

/// The settings that a client has chosen for its connection.
#[derive(Debug, Default)]
pub struct State {
    /// The selected database.
    pub database: usize,
    /// The named database, and the store of the current command.
    pub route: Route,
    /// The RESP version.
    pub protocol: Protocol,
    /// The user that it has authenticated as.
    pub login: auth::Login,
    /// Set by `CLIENT REPLY`.
    pub reply_mode: ReplyMode,
    /// Whether `READONLY` has allowed bounded-stale reads.
    pub reads_stale: bool,
    /// The transaction and the subscriptions.
    pub session: session::Session,
    /// The proxy, for a client of `forward-port`.
    pub proxy: Option<Box<Proxy>>,
    /// Whether the client is connected to `sentinel-port`.
    pub is_sentinel: bool,
    /// Set between the two `HANDSHAKE` commands of another node.
    pub(crate) challenge: Option<Challenge>,
}

/// The state available to a connection or administration command.
pub struct Context<'a> {
    /// The state shared by all connections.
    pub server: &'a Server,
    /// The client's entry in the registry.
    pub client: &'a Client,
    /// The connection's settings.
    pub state: &'a mut State,
}

/// The result of processing one request.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    /// It was answered or added to the write batch.
    Done,
    /// It must be retried after the write batch completes.
    CommitFirst,
    /// It was added to the write batch, which is now full.
    DoneThenCommit,
    /// It must be retried after `CLIENT PAUSE` ends.
    Paused,
    /// It must be retried in a moment, when its slot may have a leader or have finished moving.
    Wait,
    /// It must be retried after the group has confirmed that reads are up to date.
    ConfirmFirst,
    /// It must be retried after this delay, which a rate limit imposes.
    Delay(Duration),
    /// It is the blocking command at this position in the table.
    Block(usize, BlockingRequest),
    /// It needs a further action. `is_muted` suppresses that action's reply.
    Next { next: Next, is_muted: bool },
}

/// A client connection and its buffers.
pub struct Connection {
    server: Arc<Server>,
    mailbox: Arc<Mailbox>,
    client: Arc<Client>,
    slot: Rc<Slot>,
    stream: socket::Stream,
    state: State,
    gate: Gate,
    parser: Parser,
    /// Received bytes. The requests before `taken` have been processed.
    input: Vec<u8>,
    taken: usize,
    /// Whether more input arrived while replies were being sent.
    has_more: bool,
    /// Unsent replies.
    output: Vec<u8>,
    batch: ProposalBatch,
    /// The pipelined scripts that have not run yet. Either this or `batch` is empty.
    scripts: Vec<Arc<scripting::Request>>,
    /// The log position of the last acknowledged write in each group.
    last_writes: BTreeMap<GroupId, LogId>,
    /// The number of the last write batch.
    batch_number: u64,
    /// The result of the last read confirmation. It is cleared together with the view.
    readable: Option<std::result::Result<(), String>>,
    /// The view that reads use. It keeps old data on disk, so it is dropped before any write or
    /// wait and at the end of the pipeline.
    view: Option<View>,
    /// The count of database moves when the view was taken.
    moves: u64,
    /// The time at the last clock read.
    now_ms: u64,
    /// The time spent executing commands since the clock was last read.
    since_clock_read: Duration,
    randomness: Randomness,
    scratch: Vec<u8>,
    /// The place in line of the blocking command in progress.
    ticket: Option<Rc<Ticket>>,
}

impl Connection {
    /// Creates the state for a new connection.
    pub fn new(
        server: Arc<Server>,
        mailbox: Arc<Mailbox>,
        client: Arc<Client>,
        slot: Rc<Slot>,
        stream: socket::Stream,
    ) -> Self {
        let mut state = State::default();
        state.login.refresh(&server.users, &client);
        let is_on = |port| client.local_address.has_port(server.config().number(port));
        state.proxy = is_on("forward-port").then(Box::default);
        state.is_sentinel = is_on("sentinel-port");
        Self {
            gate: Gate::new(server.overload.clone(), client.id),
            server,
            mailbox,
            client,
            slot,
            stream,
            state,
            parser: Parser::new(),
            input: Vec::new(),
            taken: 0,
            has_more: false,
            output: Vec::new(),
            batch: ProposalBatch::default(),
            scripts: Vec::new(),
            last_writes: BTreeMap::new(),
            batch_number: 0,
            readable: None,
            view: None,
            moves: 0,
            now_ms: 0,
            since_clock_read: Duration::ZERO,
            randomness: Randomness::new(),
            scratch: Vec::new(),
            ticket: None,
        }
    }

    /// Serves the client until either side closes the connection.
    pub async fn run(mut self) {
        loop {
            if !std::mem::take(&mut self.has_more) {
                self.slot.idle.set(true);
                match self.receive_or_message().await {
                    Ok(false) => return,
                    Ok(true) => {}
                    Err(error) => {
                        tracing::debug!(client = self.client.id, %error, "connection lost");
                        return;
                    }
                }
                self.slot.idle.set(false);
            }
            self.gate.begin_round(clock::steady_us(), self.input.len() == self.input.capacity());
            let stays_open = self.execute_requests().await;
            yield_to_others().await;
            let pause = self.gate.end_round(clock::steady_us(), || self.stream.unread_len());
            if self.send().await.is_err() || self.server.shutdown.is_asked() {
                return;
            }
            if !stays_open {
                return self.part().await;
            }
            self.client.active_ms.store(clock::now_ms(), Ordering::Relaxed);
            if let Some(pause) = pause {
                tokio::time::sleep(pause).await;
            }
        }
    }

    /// Executes every complete request received. Returns false if the connection must close.
    async fn execute_requests(&mut self) -> bool {
        self.state.route.begin(&self.server);
        self.now_ms = self.state.route.now_ms();
        self.client.active_ms.store(clock::now_ms(), Ordering::Relaxed);
        let (mut stays_open, mut requests) = (self.take_messages(), 0);
        while stays_open {
            if self.output.len() > OUTPUT_LEN_MAX && self.send_in_between().await.is_err() {
                return false;
            }
            self.state.login.refresh(&self.server.users, &self.client);
            let limits = match self.state.login.is_authenticated() {
                true => Limits::AFTER_AUTH,
                false => Limits::BEFORE_AUTH,
            };
            let len = match self.parser.parse(&self.input[self.taken..], &limits) {
                Ok(Parsed::Incomplete) => break,
                Ok(Parsed::Nothing(len)) => {
                    self.taken += len;
                    self.parser.reset();
                    continue;
                }
                Ok(Parsed::Request(len)) => len,
                Err(error) => {
                    self.commit_batch().await;
                    self.answer_error(&format!("ERR Protocol error: {error}"));
                    stays_open = false;
                    break;
                }
            };
            let step = self.step();
            match step {
                Step::CommitFirst => {
                    self.commit_batch().await;
                    continue;
                }
                Step::Delay(delay) => {
                    self.wait_for_rate_limit(delay).await;
                    continue;
                }
                Step::Paused => {
                    self.gate.skip_timing();
                    self.commit_batch().await;
                    // A client that has left may have written again elsewhere. Do not overwrite
                    // that.
                    if self.send().await.is_err() || self.has_closed().await {
                        return false;
                    }
                    tokio::time::sleep(PAUSE_SLICE).await;
                    self.forget_state();
                    continue;
                }
                Step::Wait => {
                    self.wait_for_route().await;
                    continue;
                }
                Step::ConfirmFirst => {
                    self.send_what_fits();
                    // A view from before the confirmation may be stale.
                    self.view = None;
                    self.readable = Some(self.confirm_read().await);
                    self.now_ms = self.state.route.now_ms();
                    continue;
                }
                Step::Done => {}
                Step::Block(place, request) => {
                    self.gate.skip_timing();
                    self.view = None;
                    stays_open = self.block(&table::COMMANDS[place], request).await;
                }
                Step::DoneThenCommit => self.commit_batch().await,
                Step::Next { next: Next::Script(args), is_muted: false }
                    if !args.args().is(0, "script") =>
                {
                    self.collect_script(args).await;
                }
                Step::Next { next, is_muted } => {
                    if !matches!(next, Next::Exec | Next::Script(_) | Next::Refresh) {
                        self.gate.skip_timing();
                    }
                    self.send_what_fits();
                    let before = self.output.len();
                    self.view = None;
                    stays_open = self.perform(next).await;
                    if is_muted {
                        self.output.truncate(before);
                    }
                    self.forget_state();
                }
            }
            self.taken += len;
            self.gate.finish_request(len);
            requests += 1;
            self.parser.reset();
        }
        self.commit_batch().await;
        self.forget_state();
        self.state.route.end();
        self.drop_taken(requests);
        stays_open
    }

    /// Makes the next read take a new view and a new confirmation. This node may not yet have
    /// applied the client's latest writes.
    fn forget_state(&mut self) {
        self.view = None;
        self.readable = None;
        // The next read may use another store.
        self.moves = u64::MAX;
        // Time has passed, so refresh the clock for the next command.
        self.now_ms = self.state.route.now_ms();
    }

    /// Returns whether earlier writes or scripts wait for a batch, so that no reply may be sent yet.
    fn is_collecting(&self) -> bool {
        !self.batch.ends.is_empty() || !self.scripts.is_empty()
    }

    /// Executes the request just parsed, or adds it to the write batch.
    fn step(&mut self) -> Step {
        if self.state.proxy.is_some()
            && let Some(step) = self.step_proxy()
        {
            return step;
        }
        let args = self.parser.args(&self.input[self.taken..]);
        let is_collecting = self.is_collecting();
        let Some(place) = table::index_of(args.at(0)) else {
            if is_collecting {
                return Step::CommitFirst;
            }
            if admission::is_http(args) {
                return Step::Next { next: Next::Close, is_muted: true };
            }
            if !self.state.login.is_authenticated() {
                return self.refuse(admission::NO_AUTH);
            }
            let text = admission::unknown_command(args);
            return self.refuse(&text);
        };
        let command = &table::COMMANDS[place];
        let joins_batch = match self.scripts.is_empty() {
            true => command.is_write(),
            false => command.is_scripting() && command.name != "script",
        };
        if is_collecting && !joins_batch {
            return Step::CommitFirst;
        }
        if let Err(refusal) = admission::admit(command, args, &self.state) {
            if is_collecting {
                return Step::CommitFirst;
            }
            self.server.stats.commands[place].rejected.fetch_add(1, Ordering::Relaxed);
            return self.refuse(&refusal.to_string());
        }
        if let Err(denied) = self.state.login.check(command, args) {
            if is_collecting {
                return Step::CommitFirst;
            }
            self.server.stats.commands[place].rejected.fetch_add(1, Ordering::Relaxed);
            let error = self.state.login.deny(denied, &self.server.users, &self.client);
            return self.refuse(&error.to_string());
        }
        if let Some(text) = self.state.refused_while_listening(command) {
            return self.refuse(&text);
        }
        // Catching up keeps older messages from reaching a new subscriber. A node that cannot catch
        // up continues with the users and the messages that it has.
        if (self.server.users.needs_catch_up(command, args)
            || matches!(command.name, "subscribe" | "psubscribe" | "ssubscribe"))
            && self.state.route.is_direct()
            && self.readable.is_none()
            && !self.is_readable()
        {
            return Step::ConfirmFirst;
        }
        let admission_flags = self.server.admission_flags();
        if admission_flags != 0
            && let Some(text) = admission::refused_now(command, admission_flags)
        {
            if is_collecting {
                return Step::CommitFirst;
            }
            let is_replica = admission_flags & READ_ONLY != 0;
            if is_replica && command.group == "pubsub" && !self.state.session.in_transaction() {
                return self.publish_locally();
            }
            self.server.stats.commands[place].rejected.fetch_add(1, Ordering::Relaxed);
            return self.refuse(text);
        }
        if !self.state.route.is_direct()
            && let Some(step) = self.route_request(place)
        {
            return step;
        }
        if admission::is_throttled(command)
            && !self.gate.admit_quickly()
            && let Some(step) = self.throttle(place)
        {
            return step;
        }
        let args = self.parser.args(&self.input[self.taken..]);
        if self.state.session.queues(command) {
            return self.enqueue(place);
        }
        let writes = command.is_write()
            || matches!(command.name, "eval" | "evalsha")
            || self.state.session.commits_writes(command);
        if self.server.is_paused(writes) && command.name != "client" {
            return Step::Paused;
        }
        let blocking = BlockingRequest::parse(command, args);
        if is_collecting && blocking.is_some() {
            return Step::CommitFirst;
        }
        self.count_call(place);
        if let Some(request) = blocking {
            return Step::Block(place, request);
        }
        match command.handler {
            Handler::Write { opcode, .. } => self.collect(opcode, command),
            Handler::Server if command.name != "watch" => self.execute(place),
            Handler::Read(_) | Handler::Server => match self.readable.take() {
                None if self.is_readable() => self.execute(place),
                None => Step::ConfirmFirst,
                Some(Ok(())) => {
                    self.readable = Some(Ok(()));
                    self.execute(place)
                }
                Some(Err(text)) => {
                    let step = self.refuse(&text);
                    self.readable = Some(Err(text));
                    step
                }
            },
        }
    }

    fn count_call(&self, place: usize) {
        self.client.last_command.store(place + 1, Ordering::Relaxed);
        self.server.stats.commands[place].calls.fetch_add(1, Ordering::Relaxed);
    }

    /// Remembers the position of a write that the current store has acknowledged, for `WAIT`.
    fn note_write(&mut self, position: LogId) {
        if let Some(store) = self.state.route.get().filter(|_| position != LogId::default()) {
            let last = self.last_writes.entry(store.id()).or_default();
            *last = last.max(position);
        }
    }

    /// Executes a read, or a connection or administration command.
    fn execute(&mut self, place: usize) -> Step {
        let command = &table::COMMANDS[place];
        let args = self.parser.args(&self.input[self.taken..]);
        // `EXEC` is shown after its commands.
        if command.name != "exec" {
            self.show_to_monitors(args);
        }
        let before = self.output.len();
        let started = Instant::now();
        let mode = self.state.reply_mode;
        let done = match command.handler {
            Handler::Read(handler) => {
                let is_single = command.key_positions(args).count() == 1;
                self.read(handler, is_single).map(|()| Next::Continue)
            }
            Handler::Server => {
                let handler = admin::handler(place);
                let server = &*self.server;
                let state = &mut self.state;
                let mut reply = Reply::new(&mut self.output, state.protocol);
                handler(&mut Context { server, client: &self.client, state }, args, &mut reply)
            }
            Handler::Write { .. } => unreachable!("writes go to the batch"),
        };
        // Like messages, the confirmations of subscriptions ignore `CLIENT REPLY`.
        let is_push = done.is_ok() && command.group == "pubsub" && command.name != "pubsub";
        let next = match done {
            Ok(next) => next,
            // The slot has left since the read was routed. Routing it again finds out where to.
            Err(Failure::Refused(CommandError::Closed(_))) => {
                self.output.truncate(before);
                return Step::Wait;
            }
            Err(failure) => {
                self.output.truncate(before);
                let text = match failure {
                    Failure::Refused(refusal) => refusal.to_string(),
                    Failure::Store(error) => self.server.read_failed(&error),
                };
                self.server.stats.errors.fetch_add(1, Ordering::Relaxed);
                Reply::new(&mut self.output, self.state.protocol).error(&text);
                Next::Continue
            }
        };
        let is_muted = self.state.reply_mode != ReplyMode::On;
        // The new mode already applies to the reply of `CLIENT REPLY` itself.
        if is_muted && !is_push {
            self.output.truncate(before);
        }
        if mode == ReplyMode::SkipNext && self.state.reply_mode == ReplyMode::SkipNext {
            self.state.reply_mode = ReplyMode::On;
        }
        let elapsed = started.elapsed();
        self.count(place, elapsed);
        self.since_clock_read += elapsed;
        if self.since_clock_read >= CLOCK_REFRESH_INTERVAL {
            (self.now_ms, self.since_clock_read) = (self.state.route.now_ms(), Duration::ZERO);
        }
        match next {
            Next::Continue => Step::Done,
            next => Step::Next { next, is_muted },
        }
    }

    /// Executes a read. It is repeated if databases or slots moved meanwhile, because it may have
    /// read the wrong rows.
    fn read(&mut self, handler: ReadHandler, is_single: bool) -> std::result::Result<(), Failure> {
        let (store, before) = (self.state.route.store(), self.output.len());
        let args = self.parser.args(&self.input[self.taken..]);
        store.redis().consistency.check_readable()?;
        let directory = &store.redis().directory;
        loop {
            let moves = directory.moves();
            // A single-key read may be newer than the view, and later reads must not go back.
            let has_moved = std::mem::replace(&mut self.moves, moves) != moves;
            if has_moved || is_single {
                self.view = None;
            }
            if has_moved {
                store.wait_for_moves();
            }
            let database = directory.get(self.state.database);
            let ownership = store.redis().slots.ownership();
            let source = match is_single {
                true => Source::Newest { cache: &store.redis().cache, db: store.db() },
                false => Source::View(self.view.get_or_insert_with(|| store.view())),
            };
            if !store.is_unmoved(moves) {
                continue;
            }
            let seed = self.randomness.draw();
            let mut reader = Reader::new(source, database, self.now_ms, seed, &mut self.scratch)
                .owning(ownership);
            let mut reply = Reply::new(&mut self.output, self.state.protocol);
            let done = reader.execute(handler, args, &mut reply);
            self.server.stats.count_lookups(reader.lookups);
            if !is_single || store.is_unmoved(moves) {
                return done;
            }
            self.output.truncate(before);
        }
    }

    /// Replies to the current request with an error, and makes an open transaction fail.
    fn refuse(&mut self, text: &str) -> Step {
        self.server.stats.errors.fetch_add(1, Ordering::Relaxed);
        self.state.proxy.iter_mut().for_each(|proxy| proxy.abort_transaction());
        let args = self.parser.args(&self.input[self.taken..]);
        let replaced = self.state.session.abort(args, text, &self.client);
        self.respond(|reply| reply.error(replaced.as_deref().unwrap_or(text)))
    }

    /// Replies to the current request, unless the client has turned replies off.
    fn respond(&mut self, answer: impl FnOnce(&mut Reply<'_>)) -> Step {
        if self.state.reply_mode == ReplyMode::On {
            answer(&mut Reply::new(&mut self.output, self.state.protocol));
        } else if self.state.reply_mode == ReplyMode::SkipNext {
            self.state.reply_mode = ReplyMode::On;
        }
        Step::Done
    }

    fn answer_error(&mut self, text: &str) {
        Reply::new(&mut self.output, self.state.protocol).error(text);
    }
}
