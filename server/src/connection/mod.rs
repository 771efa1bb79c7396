//! One connection: requests in, replies out, in order.
//!
//! The loop reads what is there, executes every complete request, and writes the replies in one go.
//! Reads are answered at once, from a view taken for the batch. Consecutive writes are collected
//! and proposed as one run, whose answers are waited for together: before anything else is
//! executed, so that a client sees its own writes, and before the batch ends.
//!
//! Backpressure needs no queue: a session reads nothing more while its replies are not taken or
//! its writes are not answered, and a run waits for room among the writes in flight before it is
//! proposed; if there is none for long it is refused. A client that does not take its replies for long
//! is disconnected.
//!
//! Replies that are there leave before the session waits for anything: a client that hears nothing gives up,
//! and sends again what was done long ago.
//!
//! After a write was proposed it is answered, whatever happens: with its reply, or as unknown once
//! the server's deadline has passed or the log has stopped. The connection is not closed instead.

mod admission;
pub mod auth;
pub mod client;
pub mod descriptors;
pub mod event_loop;
mod io;
pub mod listener;
mod mailbox;
mod proposal;
mod replica_stream;
pub mod socket;
mod transaction;
mod waiting;

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use strandline_engine::View;

use crate::admin::{self, Next};
use crate::connection::client::Client;
use crate::connection::event_loop::Slot;
use crate::connection::mailbox::Mailbox;
use crate::runtime::server::Server;
use io::yield_to_others;
use proposal::ProposalBatch;
use strandline_node::LogId;
use strandline_node::clock::{self, Randomness};
use strandline_redis::commands::{Handler, ReadHandler, table};
use strandline_redis::error::Failure;
use strandline_redis::resp::{Limits, Parsed, Parser, Protocol, Reply};
use strandline_redis::state::reader::{Reader, Source};

/// Replies are written out when there are so many bytes of them: with one reply more this is the
/// bound of the output buffer.
const OUTPUT_LEN_MAX: usize = 256 << 10;
/// Buffers above this are given back when they are empty.
const KEPT_LEN_MAX: usize = 256 << 10;
/// What takes so long makes the time be looked at again.
const CLOCK_REFRESH_INTERVAL: Duration = Duration::from_millis(1);
/// How long a paused command sleeps before it looks again.
const PAUSE_SLICE: Duration = Duration::from_millis(5);

/// Whether a client wants replies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReplyMode {
    /// All of them.
    #[default]
    On,
    /// None.
    Off,
    /// Not the next one.
    SkipNext,
}

/// What a session remembers of its client.
#[derive(Debug, Default)]
pub struct State {
    /// Its database.
    pub database: usize,
    /// The version of the protocol that it speaks.
    pub protocol: Protocol,
    /// Whether it has given the password.
    pub is_authenticated: bool,
    /// Whether it wants replies.
    pub reply_mode: ReplyMode,
    /// Whether it takes what is a little old: `READONLY`.
    pub reads_stale: bool,
    /// Whether it has begun a transaction, of which nothing is executed.
    pub in_transaction: bool,
}

/// What a session command works on.
pub struct Context<'a> {
    /// What all share.
    pub server: &'a Server,
    /// The client, as the server knows it.
    pub client: &'a Client,
    /// What the session remembers.
    pub state: &'a mut State,
}

/// What became of a request.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    /// It is answered, or collected.
    Done,
    /// It must be taken again after the run is answered.
    CommitFirst,
    /// It is collected, and the run is to be proposed.
    DoneThenCommit,
    /// It must be taken again after a pause.
    Paused,
    /// It must be taken again when it is known whether the state may be read.
    ConfirmFirst,
    /// There is more to do, whose answer the client wants or not.
    Next { next: Next, is_muted: bool },
}

/// See the module's documentation.
pub struct Connection {
    server: Arc<Server>,
    mailbox: Arc<Mailbox>,
    client: Arc<Client>,
    slot: Rc<Slot>,
    stream: socket::Stream,
    state: State,
    parser: Parser,
    /// What was received; requests before `taken` are done.
    input: Vec<u8>,
    taken: usize,
    /// Whether more came while replies were sent.
    has_more: bool,
    /// Replies that are not sent yet.
    output: Vec<u8>,
    batch: ProposalBatch,
    /// Where the last write stands that was answered.
    last_write: LogId,
    /// The number of the last run.
    batch_number: u64,
    /// In a cluster, whether reads may be answered, once that was asked; dropped with the view.
    readable: Option<std::result::Result<(), String>>,
    /// Taken by the first read of a batch, dropped before a run or a wait and at the end of the batch: it keeps old data on the disk.
    view: Option<View>,
    /// Where the databases were when it was taken.
    moves: u64,
    /// The time, as it was looked at last in this batch,
    now_ms: u64,
    /// and how long commands have taken since.
    since_clock_read: Duration,
    randomness: Randomness,
    scratch: Vec<u8>,
}

impl Connection {
    /// A session with a client that has just connected.
    pub fn new(
        server: Arc<Server>,
        mailbox: Arc<Mailbox>,
        client: Arc<Client>,
        slot: Rc<Slot>,
        stream: socket::Stream,
    ) -> Self {
        let state = State { is_authenticated: !server.needs_password(), ..State::default() };
        client.is_known.store(state.is_authenticated, Ordering::Relaxed);
        Self {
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
            last_write: LogId::default(),
            batch_number: 0,
            readable: None,
            view: None,
            moves: 0,
            now_ms: 0,
            since_clock_read: Duration::ZERO,
            randomness: Randomness::new(),
            scratch: Vec::new(),
        }
    }

    /// Serves the client until either side ends it.
    pub async fn run(mut self) {
        loop {
            if !std::mem::take(&mut self.has_more) {
                self.slot.idle.set(true);
                match self.receive().await {
                    Ok(0) => return,
                    Ok(_) => {}
                    Err(error) => {
                        tracing::debug!(client = self.client.id, %error, "connection lost");
                        return;
                    }
                }
                self.slot.idle.set(false);
            }
            let stays_open = self.execute_requests().await;
            yield_to_others().await;
            if self.send().await.is_err() || self.server.shutdown.is_asked() {
                return;
            }
            if !stays_open {
                return self.part().await;
            }
            self.client.active_ms.store(clock::now_ms(), Ordering::Relaxed);
        }
    }

    /// Executes every complete request that has been received; false to close the connection.
    async fn execute_requests(&mut self) -> bool {
        self.now_ms = self.server.store.now_ms();
        self.client.active_ms.store(clock::now_ms(), Ordering::Relaxed);
        let (mut stays_open, mut requests) = (true, 0);
        while stays_open {
            if self.output.len() > OUTPUT_LEN_MAX && self.send_in_between().await.is_err() {
                return false;
            }
            self.let_in();
            let limits = match self.state.is_authenticated {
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
                Step::Paused => {
                    self.commit_batch().await;
                    // What a client has given up must not be done behind what it has written since.
                    if self.send().await.is_err() || self.has_closed().await {
                        return false;
                    }
                    tokio::time::sleep(PAUSE_SLICE).await;
                    self.forget_state();
                    continue;
                }
                Step::ConfirmFirst => {
                    self.send_what_fits();
                    // What was read before the question may be old.
                    self.view = None;
                    self.readable = Some(self.confirm_read().await);
                    self.now_ms = self.server.store.now_ms();
                    continue;
                }
                Step::Done => {}
                Step::DoneThenCommit => self.commit_batch().await,
                Step::Next { next, is_muted } => {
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
            requests += 1;
            self.parser.reset();
        }
        self.commit_batch().await;
        self.forget_state();
        self.drop_taken(requests);
        stays_open
    }

    /// The next read sees the state of then, and in a cluster asks again whether it may: what this client has
    /// written or waited for may not have come to this node yet.
    fn forget_state(&mut self) {
        self.view = None;
        self.readable = None;
        // Time has passed: what is written next begins now.
        self.now_ms = self.server.store.now_ms();
    }

    /// Executes or collects the request that was just parsed.
    fn step(&mut self) -> Step {
        if self.state.in_transaction
            && let Some(step) = self.refuse_transaction()
        {
            return step;
        }
        let args = self.parser.args(&self.input[self.taken..]);
        let is_collecting = !self.batch.ends.is_empty();
        let Some(place) = table::index_of(args.at(0)) else {
            if is_collecting {
                return Step::CommitFirst;
            }
            if admission::is_http(args) {
                return Step::Next { next: Next::Close, is_muted: true };
            }
            if !self.state.is_authenticated {
                return self.refuse(admission::NO_AUTH);
            }
            let text = admission::unknown_command(args);
            return self.refuse_transaction().unwrap_or_else(|| self.refuse(&text));
        };
        let command = &table::COMMANDS[place];
        if is_collecting && !command.is_write() {
            return Step::CommitFirst;
        }
        if let Err(refusal) = admission::admit(command, args, &self.state) {
            if is_collecting {
                return Step::CommitFirst;
            }
            self.server.stats.commands[place].rejected.fetch_add(1, Ordering::Relaxed);
            return self.refuse(&refusal.to_string());
        }
        let admission_flags = self.server.store.replication().admission_flags();
        if admission_flags != 0
            && let Some(text) = admission::refused_now(command, admission_flags)
        {
            if is_collecting {
                return Step::CommitFirst;
            }
            self.server.stats.commands[place].rejected.fetch_add(1, Ordering::Relaxed);
            return self.refuse(text);
        }
        if self.server.is_paused(command.is_write()) && command.name != "client" {
            return Step::Paused;
        }
        self.client.last_command.store(place + 1, Ordering::Relaxed);
        self.server.stats.commands[place].calls.fetch_add(1, Ordering::Relaxed);
        match command.handler {
            Handler::Write { opcode, .. } => self.collect(opcode, command),
            Handler::Read(_) => match self.readable.take() {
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
            Handler::Server => self.execute(place),
        }
    }

    /// Executes a read or a session command.
    fn execute(&mut self, place: usize) -> Step {
        let command = &table::COMMANDS[place];
        let args = self.parser.args(&self.input[self.taken..]);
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
            Handler::Write { .. } => unreachable!("writes are batch"),
        };
        let next = match done {
            Ok(next) => next,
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
        // `CLIENT REPLY` itself is answered by what it has just chosen.
        match self.state.reply_mode {
            ReplyMode::On => {}
            ReplyMode::Off => self.output.truncate(before),
            ReplyMode::SkipNext => {
                self.output.truncate(before);
                if mode == ReplyMode::SkipNext {
                    self.state.reply_mode = ReplyMode::On;
                }
            }
        }
        let elapsed = started.elapsed();
        self.count(place, elapsed);
        self.since_clock_read += elapsed;
        if self.since_clock_read >= CLOCK_REFRESH_INTERVAL {
            (self.now_ms, self.since_clock_read) = (self.server.store.now_ms(), Duration::ZERO);
        }
        match next {
            Next::Continue => Step::Done,
            next => Step::Next { next, is_muted },
        }
    }

    /// Executes a read of one state: databases may move meanwhile, and what is found would be another one's.
    fn read(&mut self, handler: ReadHandler, is_single: bool) -> std::result::Result<(), Failure> {
        let (store, before) = (&self.server.store, self.output.len());
        let args = self.parser.args(&self.input[self.taken..]);
        let directory = &store.redis().directory;
        loop {
            let moves = directory.moves();
            // The value of a single key may be newer than the view: what follows must not be older.
            if std::mem::replace(&mut self.moves, moves) != moves || is_single {
                self.view = None;
            }
            let database = directory.get(self.state.database);
            let source = match is_single {
                true => Source::Newest { cache: &store.redis().cache, db: store.db() },
                false => Source::View(self.view.get_or_insert_with(|| store.view())),
            };
            if directory.moves() != moves {
                continue;
            }
            let seed = self.randomness.draw();
            let mut reader = Reader::new(source, database, self.now_ms, seed, &mut self.scratch);
            let mut reply = Reply::new(&mut self.output, self.state.protocol);
            let done = reader.execute(handler, args, &mut reply);
            self.server.stats.count_lookups(reader.lookups);
            if !is_single || directory.get(self.state.database).epoch == database.epoch {
                return done;
            }
            self.output.truncate(before);
        }
    }

    /// Answers the current request with an error.
    fn refuse(&mut self, text: &str) -> Step {
        self.server.stats.errors.fetch_add(1, Ordering::Relaxed);
        self.respond(|reply| reply.error(text))
    }

    /// Answers the current request, if the client wants an answer.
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
