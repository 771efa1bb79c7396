//! One client connection: executes its requests and sends the replies in order.
//!
//! The loop reads the available input, executes every complete request and sends the replies
//! together. `Connection::step` has the stages that a request passes. Reads use one view per
//! pipeline. From the first write onwards, the data commands, transactions and scripts of a
//! pipeline are collected in a batch for the group's executor, so they share one sync and see each
//! other's effects.
//!
//! Backpressure needs no queue. A connection reads no more while its replies are unsent or its
//! writes are pending. A batch waits for in-flight permits before it is proposed, and is refused if
//! none become free in time. A client that stops reading is eventually disconnected. While the store
//! throttles writers, the replies to a batch are delayed in proportion to what it has written.
//!
//! `memory` counts the bytes of the connection. A reply that does not fit is streamed.
//!
//! Finished replies are sent before the connection waits for anything else. Otherwise a client
//! could time out and repeat a write that has already succeeded.
//!
//! Every proposed write gets a reply: its result, or the error `UNKNOWN` after a timeout or a log
//! failure. In two cases the connection is closed instead:
//!
//! - It is a *lane*, an internal connection of the proxy. The proxy then repeats the request.
//! - The node cannot serve, and the client is a job-queue worker with a blocking command. Workers
//!   reconnect after a closed connection, but fail a job after an error.
//!
//! When the node stops or leaves the cluster, the connection closes only between requests, or after
//! it has withdrawn a blocked one; see `Connection::leave`.

pub(crate) mod admission;
mod batch;
mod commands;
pub(crate) mod dispatch;
pub mod event_loop;
mod io;
pub mod listener;
mod mailbox;
mod memory;
mod parts;
pub(crate) mod proposal;
mod routing;
mod server;
pub(crate) mod watch;

pub use server::Server;

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Poll, ready};
use std::time::Duration;

use strandline_node::LogId;
use strandline_node::platform::clock::{self, Instant, Randomness};
use strandline_node::platform::task;
use strandline_redis::acl::Selected;
use strandline_redis::clients::OwnedArgs;
use strandline_redis::commands::{BlockingRequest, Command, Handler, Trait, numbered};
use strandline_redis::error::{CommandError, Failure};
use strandline_redis::executor::{Executed, Sender};
use strandline_redis::resp::{Args, Limits, Parsed, Reply};
use strandline_redis::state::budget::Budget;
use strandline_redis::state::reader::Lookups;
use strandline_replication::cluster::DEFAULT_DATABASE;
use tokio::time::MissedTickBehavior;

use crate::clients::overload::{Account, Gate, Verdict};
use crate::clients::pubsub::feeds::Pending;
use crate::clients::pubsub::topic_of;
use crate::clients::takeover::{Socket, Takeover};
use crate::clients::{ClientState, Context, Next, ReplyMode};
use crate::cluster::users::Change;
use crate::connection::event_loop::{Inbox, Slot};
use crate::core::auth::CONFIRMATION_POLL;
use crate::core::client::Client;
use crate::core::memory::NO_ROOM;
use crate::core::routing::{Cause, Miss, Reach, Route};
use crate::core::scripts::NO_SCRIPT;
use crate::core::stores::Fault;
use crate::core::stores::admission_flags::READ_ONLY;
use crate::core::{CommandId, audit};
use crate::net::socket;
use crate::proxy::{OpenLane, SocketRead, encode_error};
use batch::{Batch, Role};
use commands::long_reads::LongReply;
use commands::messages::Place;
use commands::scripts::{self, Search};
use commands::{
    Obstacle, ReadJob, Reads, blocking, copies, everywhere, forwarding, lanes, messages,
    transaction, users,
};
use io::{TimeSlice, yield_to_others};
use memory::{Holdings, LOGIN_LEN};
use parts::{Input, LastWrites, Proposer, ReadOutcome, ReadState};

/// Replies are sent once they reach this size. The output buffer exceeds it by at most one reply.
const OUTPUT_LEN_MAX: usize = 256 << 10;
/// Empty buffers above this capacity are freed.
const KEPT_LEN_MAX: usize = 256 << 10;
/// The interval at which a paused command checks whether the pause has ended.
const PAUSE_SLICE: Duration = Duration::from_millis(5);

/// The way in which a connection treats a command outside a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Path {
    /// A write or a script, which joins the batch.
    Write,
    /// A read. It joins the batch if there is one, and otherwise uses the committed state.
    Read,
    /// `WATCH`, which joins the batch.
    Watch,
    /// `EXEC`, which joins the batch unless the connection must merge replies.
    Exec,
    /// A command whose reply does not depend on the batch.
    Immediate,
    /// Any other command. It runs when the batch is complete.
    Barrier,
}

impl Path {
    fn of(command: &Command, args: Args<'_>) -> Self {
        match command.handler {
            Handler::Read(_) => Self::Read,
            _ if command.has_data() => Self::Write,
            _ if command.has(Trait::Watches) => Self::Watch,
            _ if command.has(Trait::Commits) => Self::Exec,
            _ if command.is_immediate(args) => Self::Immediate,
            _ => Self::Barrier,
        }
    }
}

/// The result of processing one request.
enum Step {
    /// It was answered or added to the write batch.
    Done,
    /// It must be retried after the write batch completes.
    CommitFirst,
    /// It was added to the write batch, which is now full.
    DoneThenCommit,
    /// It must be retried after `CLIENT PAUSE` ends.
    Paused,
    /// It belongs on another node, which the client can reach only by reconnecting.
    Leave,
    /// It is a request of a lane, which must end for this reason so that the proxy repeats it.
    Return(Miss),
    /// It must be retried in a moment, when its slot may have a leader or have finished moving.
    Wait,
    /// It must be retried in a moment, when the node may have confirmed its users.
    AwaitUsers,
    /// It must be retried after the group has confirmed that reads are up to date.
    ConfirmFirst,
    /// It must be retried after this delay, which a rate limit imposes.
    Delay(Duration),
    /// It is a login, whose reply starts at `start` in the output and must wait for `delay`.
    Withhold { start: usize, delay: Duration },
    /// It is this read, and needs the disk, much time or much memory.
    Cold(CommandId, Obstacle),
    /// It must be retried after the other nodes have been asked for the scripts with these digests.
    FetchScripts(Vec<Vec<u8>>),
    /// It is a read that may block.
    Block(BlockingRequest),
    /// It must wait for the subscriptions that have arrived before it.
    AwaitTurn(Pending, u64),
    /// It changes subscriptions, and must wait for the messages that have arrived before it.
    BeginSeries,
    /// It must wait until the other nodes know of the client's subscriptions.
    EndSeries,
    /// It needs a further action. `is_muted` suppresses that action's reply.
    Next { next: Next, is_muted: bool },
}

/// The next action of the connection after a [`Step`] is complete.
enum Outcome {
    /// It goes on to the next request.
    Done,
    /// It takes the same request through its life again.
    Again,
    /// It sends the replies and closes.
    DoneThenClose,
    /// It closes without executing the request, because the client has left.
    Abandoned,
}

impl Outcome {
    fn after(stays_open: bool) -> Self {
        if stays_open { Self::Done } else { Self::DoneThenClose }
    }
}

/// A client connection and its buffers.
pub struct Connection {
    server: Arc<Server>,
    client: Arc<Client>,
    slot: Rc<Slot>,
    stream: socket::Stream,
    open_lane: Rc<OpenLane>,
    state: ClientState,
    gate: Gate,
    input: Input,
    /// Unsent replies.
    output: Vec<u8>,
    /// Since when they have exceeded the soft limit of `client-output-buffer-limit`.
    over_soft_limit_since: Option<Instant>,
    batch: Batch,
    /// The version of the login whose permissions the whole batch satisfies.
    reviewed_version: u64,
    holdings: Holdings,
    proposer: Proposer,
    last_writes: LastWrites,
    reads: ReadState,
    script_search: Search,
    /// Whether the trial of a prefix has looked at the current request.
    is_tried: bool,
    /// Whether a request has borrowed a proxy, so the rest of the pipeline needs a new route.
    is_route_stale: bool,
    place: Place,
    /// Since when this pipeline has waited for the node to learn or confirm the users.
    awaits_users_since: Option<Instant>,
    /// How long the current request has waited for that. It counts against the timeout of `WAIT`.
    held_for: Duration,
    /// The changes of the users that the last requests have asked for, and that are not stored yet.
    user_changes: Vec<Change>,
    randomness: Randomness,
}

impl Connection {
    /// Creates the state for a new connection.
    pub fn new(
        server: Arc<Server>,
        inbox: Arc<Inbox>,
        client: Arc<Client>,
        slot: Rc<Slot>,
        stream: socket::Stream,
    ) -> Self {
        let mut state = ClientState::default();
        state.login.refresh(&server.users, &client);
        let is_on = |port| client.local_address.has_port(port);
        state.route = Route::new(stream.is_tls());
        client.is_tls.store(stream.is_tls(), Ordering::Relaxed);
        state.is_forward_port = is_on(server.config().forward_port);
        if state.is_forward_port {
            state.proxy = Some(Box::default());
            state.route.set_reach(Reach::Followers);
        }
        state.is_sentinel = is_on(server.config().sentinel_port);

        let mailbox = inbox.mailbox.clone();
        Self {
            gate: Gate::new(server.overload.clone(), client.id),
            proposer: Proposer::new(server.core.clone(), mailbox, slot.clone(), client.id),
            holdings: Holdings::new(server.client_memory.share()),
            server,
            client,
            slot,
            stream,
            reviewed_version: state.login.changes(),
            open_lane: Rc::new(move |core, opening| forwarding::open_lane(core, &inbox, opening)),
            state,
            input: Input::default(),
            output: Vec::new(),
            over_soft_limit_since: None,
            batch: Batch::default(),
            last_writes: LastWrites::default(),
            reads: ReadState::default(),
            script_search: Search::default(),
            is_tried: false,
            is_route_stale: false,
            place: Place::None,
            awaits_users_since: None,
            held_for: Duration::ZERO,
            user_changes: Vec::new(),
            randomness: Randomness::new(),
        }
    }

    /// Serves the client until either side closes the connection.
    pub async fn run(mut self) {
        let slot = self.slot.clone();
        loop {
            if !self.input.take_arrival() {
                self.slot.idle.set(true);
                let may_expire = self.state.is_proxied && !self.state.session.is_watching();
                let received = tokio::select! {
                    biased;
                    received = self.receive_within_budget() => received,
                    () = slot.dismissed() => break,
                    () = lanes::idle_for_long(&slot), if may_expire => break,
                };
                match received {
                    Ok(false) => return,
                    Ok(true) => {}
                    Err(error) => {
                        tracing::debug!(client = self.client.id, %error, "connection lost");
                        return;
                    }
                }
                self.slot.idle.set(false);
            }

            if self.input.is_full() {
                self.read_ahead().await;
            }
            self.gate.begin_cycle(clock::steady_us(), self.input.is_full());
            let stays_open = self.execute_requests().await;
            yield_to_others().await;
            let pause = self.gate.end_cycle(clock::steady_us(), || self.stream.unread_len());

            if self.send().await.is_err() {
                return;
            }
            if !stays_open {
                return self.part().await;
            }
            if self.server.shutdown.is_asked() || slot.is_dismissed() {
                break;
            }

            self.client.active_ms.store(clock::now_ms(), Ordering::Relaxed);
            if let Some(pause) = pause {
                tokio::time::sleep(pause).await;
            }
        }

        Box::pin(self.leave()).await;
    }

    /// Executes every complete request received. Returns false if the connection must close.
    async fn execute_requests(&mut self) -> bool {
        self.state.route.begin(&self.server);
        self.is_route_stale = false;
        self.reads.set_clock(self.state.route.expiry_time());
        self.client.active_ms.store(clock::now_ms(), Ordering::Relaxed);

        self.reads.limit_replies(self.server.client_memory.reply_len_max());

        let mut stays_open = self.take_messages().await;
        let mut requests = 0;
        let mut slice = TimeSlice::default();
        while stays_open {
            if self.output.len() > OUTPUT_LEN_MAX && self.send_in_between().await.is_err() {
                return false;
            }
            // This can close the connection, which must not cost the last request its reply.
            if self.input.pending_len() > 0 {
                self.state.login.refresh(&self.server.users, &self.client);
            }
            let limits = if self.state.login.is_authenticated() {
                Limits {
                    bulk_len_max: self.server.live.bulk_len_max.load(Ordering::Relaxed),
                    ..Limits::AFTER_AUTH
                }
            } else {
                if self.output.len() > LOGIN_LEN && self.send_in_between().await.is_err() {
                    return false;
                }
                Limits::BEFORE_AUTH
            };
            let len = match self.input.parse(&limits) {
                Ok(Parsed::Incomplete) => break,
                Ok(Parsed::Nothing(len)) => {
                    self.input.advance(len);
                    continue;
                }
                Ok(Parsed::Request(len)) => len,
                Err(error) => {
                    self.store_user_changes(self.output.len()).await;
                    self.commit_batch().await;
                    self.answer_error(&format!("ERR Protocol error: {error}"));
                    stays_open = false;
                    break;
                }
            };

            if !self.user_changes.is_empty() && !users::may_follow_deferred(self.input.args()) {
                self.store_user_changes(self.output.len()).await;
                continue;
            }

            if !self.is_collecting() {
                self.reviewed_version = self.state.login.changes();
                if self.is_route_stale {
                    self.refresh_route();
                }
            }
            let replied_len = self.output.len();
            let mut step = self.track_request().unwrap_or_else(|| self.step());
            if users::defer(self, &step) {
                step = Step::Done;
            } else if !self.user_changes.is_empty() {
                self.store_user_changes(replied_len).await;
            }
            match self.complete(step).await {
                Outcome::Done => {}
                Outcome::Again => continue,
                Outcome::DoneThenClose => stays_open = false,
                Outcome::Abandoned => return false,
            }
            if self.state.session.tracker.is_some() {
                self.state.end_tracked_request(&self.client, self.input.args());
            }
            self.script_search = Search::NotNeeded;
            self.is_tried = false;
            self.held_for = Duration::ZERO;
            self.input.advance(len);
            self.gate.finish_request(len);
            requests += 1;
            if slice.is_over() {
                tokio::task::yield_now().await;
            }
        }
        self.store_user_changes(self.output.len()).await;
        self.commit_batch().await;
        self.awaits_users_since = None;
        if let Some(proxy) = self.state.proxy.as_mut().filter(|_| requests > 0) {
            let is_cut_off = self.input.is_full() || self.input.pending_len() > 0;
            let read = SocketRead { requests, is_cut_off };
            proxy.end_pipeline(read, || self.stream.unread_len() > 0);
        }
        if stays_open {
            self.take_invalidations();
        } else {
            self.state.end_tracking(&self.client);
        }
        self.forget_state();
        self.state.route.end();
        let may_grow = self.state.login.is_authenticated() && !self.server.client_memory.is_tight();
        self.input.end_pipeline(requests, may_grow, self.gate.read_len());
        if requests > 0 {
            self.end_requests();
        }
        // The other connections run before these replies are sent.
        if self.output.len() > LOGIN_LEN {
            self.count_memory();
        }
        stays_open
    }

    /// Stores the deferred changes of the users, whose replies belong at `position` in the output.
    async fn store_user_changes(&mut self, position: usize) {
        if !self.user_changes.is_empty() {
            Box::pin(users::store_deferred(self, position)).await;
        }
    }

    /// Does what [`step`](Self::step) has left to do, which is everything that may wait.
    async fn complete(&mut self, step: Step) -> Outcome {
        match step {
            Step::Done => return Outcome::Done,
            Step::DoneThenCommit => {
                self.commit_batch().await;
                return Outcome::Done;
            }
            Step::Cold(id, obstacle) => {
                if Box::pin(self.read_cold(id, obstacle)).await {
                    return Outcome::Done;
                }
            }
            Step::Block(request) => {
                self.reads.release_view();
                return Outcome::after(Box::pin(blocking::read_blocking(self, request)).await);
            }
            Step::Withhold { start, delay } => {
                return Box::pin(self.withhold_reply(start, delay)).await;
            }
            Step::Next { next: Next::Hold(wait), .. } => {
                self.gate.skip_timing();
                self.reads.release_view();
                wait.await;
                self.forget_state();
                return Outcome::Done;
            }
            Step::Next { next, is_muted } => {
                return Outcome::after(self.perform_alone(next, is_muted).await);
            }

            Step::CommitFirst => self.commit_batch().await,
            Step::ConfirmFirst => {
                self.send_what_fits();
                // A view from before the confirmation may be stale.
                self.reads.release_view();
                let confirmation = self.confirm_read().await;
                self.reads.confirm(confirmation);
                self.reads.set_clock(self.state.route.expiry_time());
            }
            Step::FetchScripts(digests) => Box::pin(scripts::fetch(self, digests)).await,
            Step::Delay(delay) => self.wait_for_rate_limit(delay).await,
            Step::AwaitTurn(kind, number) => {
                Box::pin(messages::await_turn(self, kind, number)).await
            }
            Step::BeginSeries => Box::pin(messages::begin_series(self)).await,
            Step::EndSeries => Box::pin(messages::end_series(self)).await,
            Step::Leave => {
                self.commit_batch().await;
                Box::pin(self.leave()).await;
            }
            Step::Return(reason) => {
                self.commit_batch().await;
                Box::pin(lanes::end(self, &reason)).await;
            }
            Step::Wait => self.wait_for_route().await,
            Step::AwaitUsers => {
                let _turn = messages::keep_place(self);
                let began = Instant::now();
                Box::pin(users::pause(self)).await;
                self.held_for += began.elapsed();
                self.refresh_route();
            }
            Step::Paused => {
                self.gate.skip_timing();
                self.commit_batch().await;
                self.take_invalidations();
                // A client that has left may have written again elsewhere. Do not overwrite that.
                if self.send().await.is_err() || self.stream.has_closed().await {
                    return Outcome::Abandoned;
                }
                Box::pin(self.sit_out_pause()).await;
                self.forget_state();
            }
        }
        Outcome::Again
    }

    /// Performs the action of the current request. Returns false if the connection must close.
    async fn perform_alone(&mut self, next: Next, is_muted: bool) -> bool {
        if !matches!(next, Next::Exec | Next::Refresh) {
            self.gate.skip_timing();
            self.prepare_to_wait();
            self.place.end_writing();
        }
        self.send_what_fits();
        self.reads.release_view();

        let before = self.output.len();
        let stays_open = self.perform(next).await;
        if is_muted {
            self.output.truncate(before);
        }
        self.forget_state();
        stays_open
    }

    /// Performs the action that a command asked for. Returns false if the connection must close.
    async fn perform(&mut self, next: Next) -> bool {
        match next {
            Next::Continue | Next::Refresh => {}
            Next::Close => return false,
            Next::Shutdown => {
                let server = self.server.clone();
                let _ = task::spawn_blocking(move || server.stop()).await;
                return false;
            }
            Next::Later(answer) => {
                let write = answer.await;
                write(&mut Reply::new(&mut self.output, self.state.protocol));
            }
            Next::Stream(stream) => {
                Box::pin(self.hand_over(stream)).await;
                return false;
            }
            Next::Exec => return transaction::execute_transaction(self).await,
            Next::Cluster(args) => everywhere::manage_cluster(self, args.args()).await,
            Next::AllNodes(args) => {
                let next = Box::pin(everywhere::visit_nodes(self, args.args())).await;
                return Box::pin(self.perform(next)).await;
            }
            Next::Hold(wait) => wait.await,
            Next::Everywhere(args) => everywhere::execute_everywhere(self, args.args()).await,
            Next::Subscribe(args, interest) => {
                return Box::pin(messages::change_subscriptions(self, args.args(), &interest))
                    .await;
            }
            Next::Pause(timeout_ms) => {
                let reply = everywhere::complete_pause(self, timeout_ms).await;
                self.output.extend_from_slice(&reply);
            }
            Next::Replicas(wait) => {
                let wait = wait.after(self.held_for);
                self.prepare_to_wait();
                let over_budget = self.count_while_blocked();
                let counting = async {
                    if self.state.is_proxied {
                        copies::count_copies_for_proxy(self, wait).await
                    } else {
                        copies::count_copies_for_client(self, wait).await
                    }
                };
                let counted = tokio::select! {
                    biased;
                    counted = counting => Some(counted),
                    () = over_budget => None,
                };
                let Some(counted) = counted else { self.evict_blocked().await };
                if let Err(miss) = &counted {
                    lanes::return_if_needed(self, miss).await;
                }
                self.output.extend(counted.unwrap_or_else(|miss| encode_error(&miss.text)));
                return !lanes::is_let_go(self);
            }
            Next::SaveConfig(edit) => {
                let saved = Box::pin(dispatch::save_config(self.server.clone(), edit)).await;
                let mut reply = Reply::new(&mut self.output, self.state.protocol);
                match saved {
                    Ok(()) => reply.ok(),
                    Err(error) => reply.error(&error),
                }
            }
            Next::Propose { opcode, arguments, own } => {
                Box::pin(users::change_users(self, vec![Change { opcode, arguments }], &own)).await
            }
        }

        true
    }

    /// Sends the earlier replies, and lets `stream` use the socket until it ends, the node stops or
    /// the user may no longer run the current request.
    async fn hand_over(&mut self, stream: Box<dyn Takeover>) {
        // The receiver's acknowledgements keep `timeout` from closing it.
        self.slot.idle.set(true);

        let slot = self.slot.clone();
        let streaming = async {
            self.send().await?;
            let socket = Socket {
                core: &self.server,
                client: &self.client,
                route: &self.state.route,
                stream: &mut self.stream,
            };
            let mut running = stream.run(socket);

            // The stream sends only when it is polled, so this check precedes everything it sends.
            let args = self.input.args();
            let command = CommandId::of(args.at(0)).command();
            let selected = Selected::new(self.state.route.database(), self.state.database);
            let login = &mut self.state.login;
            let mut polls = tokio::time::interval(CONFIRMATION_POLL);
            polls.set_missed_tick_behavior(MissedTickBehavior::Delay);
            std::future::poll_fn(|context| {
                login.refresh(&self.server.users, &self.client);
                while !login.is_reliable(&self.server) {
                    if !self.server.users.expect_confirmation() {
                        return Poll::Ready(Err(Fault::Unconfirmed.text().into()));
                    }
                    ready!(polls.poll_tick(context));
                    login.refresh(&self.server.users, &self.client);
                }
                if !login.allows(command, args, selected) {
                    return Poll::Ready(Err("its user has lost the permission".into()));
                }
                running.as_mut().poll(context)
            })
            .await
        };
        let ended = tokio::select! {
            ended = streaming => ended,
            () = slot.dismissed() => Ok(()),
        };

        if let Err(reason) = ended {
            tracing::info!(client = %self.client.address, %reason, "stopped streaming to a replica");
        }
    }

    /// Makes the next read take a new view and a new confirmation. This node may not yet have
    /// applied the client's latest writes.
    fn forget_state(&mut self) {
        self.reads.forget(self.state.route.expiry_time());
    }

    /// Returns whether earlier requests wait in the batch, so that no later reply may be sent yet.
    fn is_collecting(&self) -> bool {
        !self.batch.is_empty()
    }

    /// Enters the keys that the current request will read, if the client tracks them.
    fn track_request(&mut self) -> Option<Step> {
        self.state.session.tracker.as_ref()?;

        // A blocked client receives invalidations, so no read may wait behind it in the batch.
        if self.batch.roles().last().is_some_and(|role| matches!(role, Role::Blocking { .. })) {
            return Some(Step::CommitFirst);
        }

        if self.state.track_request(&self.server, &self.client, self.input.args()) {
            self.reads.release_view();
        }
        None
    }

    /// Takes the request just parsed through its life: it is checked, routed and throttled, and
    /// then queued in a transaction, added to the batch or executed. The row of the command in the
    /// table decides each branch.
    ///
    /// This never waits. It returns what to wait for instead, and is then called again, because
    /// permissions, routes and the role of the node may have changed meanwhile.
    fn step(&mut self) -> Step {
        if !self.state.login.is_confirmed()
            && let Some(step) = users::hold_until_confirmed(self)
        {
            return step;
        }

        if self.server.message_feeds.turns.has_subscriptions()
            && let Some(step) = messages::keep_behind_subscriptions(self)
        {
            return step;
        }

        if self.state.route.needs_proxy() != self.state.proxy.is_some()
            && let Some(step) = forwarding::adjust_proxy(self)
        {
            return step;
        }

        // The proxy takes the data commands that need more than a local replica.
        if self.state.proxy.is_some()
            && let Some(step) = forwarding::step_proxy(self)
        {
            return step;
        }

        if self.state.is_proxied
            && let Some(step) = lanes::step_lane(self)
        {
            return step;
        }

        // Check the arguments, the permissions and the role of the node.
        let id = match self.admit() {
            Ok(id) => id,
            Err(step) => return step,
        };
        let command = id.command();
        let path = Path::of(command, self.input.args());

        // Keep the order of the pipeline, choose the store and apply the rate limits.
        if let Some(step) = self.wait_for_turn(command, path) {
            return step;
        }
        if !self.state.route.is_direct()
            && let Some(step) = self.route_request(id)
        {
            return step;
        }
        if command.has_data()
            && !self.gate.admit_quickly()
            && let Some(step) = self.throttle(id)
        {
            return step;
        }

        // `CLIENT PAUSE` holds a transaction at its `EXEC`, so it does not delay queuing.
        if self.state.session.queues(command) {
            return transaction::enqueue(self, id);
        }
        if lanes::is_let_go(self)
            && let Some(step) = self.turn_away(id)
        {
            return step;
        }
        let writes = command.may_write()
            || self.state.session.commits_writes(command)
            || command.changes_functions(self.input.args());
        let is_held = self.server.is_paused(writes) || writes && self.server.pause.is_throttling();
        if is_held && !command.has(Trait::IgnoresPause) {
            return Step::Paused;
        }

        // A read that follows no write needs no executor, unless its reply must be recorded.
        let is_collecting = self.is_collecting();
        if path == Path::Read && !is_collecting && self.state.lane.stamp.is_none() {
            return self.read_now(id);
        }

        if matches!(command.handler, Handler::Server)
            && let Some(step) = scripts::check(self, command)
        {
            return step;
        }

        // Everything else that touches data joins the batch, and `commit_batch` gets its reply.
        let is_wrapper = self.state.is_proxied && command.name == "inslot";
        if !is_wrapper {
            self.count_call(id);
        }
        if path != Path::Exec && !is_wrapper {
            self.show_to_monitors(self.input.args());
        }
        match path {
            Path::Write if command.runs_script() => self.collect_script(command),
            Path::Write | Path::Read => self.collect(command),
            Path::Watch if !self.state.session.in_transaction() => transaction::collect_watch(self),
            Path::Exec if self.state.session.can_collect_exec(is_collecting) => {
                transaction::collect_exec(self)
            }
            _ => self.execute(id),
        }
    }

    /// Looks up the current request, and checks it as far as that is possible without data. Returns
    /// the id of its command.
    fn admit(&mut self) -> Result<CommandId, Step> {
        let args = self.input.args();
        let Some(id) = CommandId::for_client(args.at(0)) else {
            let is_http = admission::is_http(args);
            return Err(if is_http && self.is_collecting() {
                Step::CommitFirst
            } else if is_http {
                Step::Next { next: Next::Close, is_muted: true }
            } else if args.is(0, "isnode") && !self.state.is_in_transaction() {
                let is_meant = admission::is_node(&self.server, args) && !self.state.is_sentinel;
                self.respond(|reply| reply.integer(is_meant.into()))
            } else if !self.state.login.is_authenticated() {
                self.refuse(admission::NO_AUTH)
            } else {
                self.refuse(&admission::unknown_command(args))
            });
        };
        let command = id.command();
        let permitted = admission::admit(command, args, &self.state)
            .and_then(|()| self.authorize(command, args, self.state.next_database()));
        if let Err(refusal) = permitted {
            return Err(self.reject(id, Miss::denied(refusal.to_string())));
        }
        if let Some(text) = self.state.refused_while_listening(command) {
            return Err(self.refuse(&text));
        }

        let flags = self.server.admission_flags();
        let Some(text) = admission::refused_now(command, flags) else { return Ok(id) };
        let is_local_message = flags & READ_ONLY != 0
            && command.has(Trait::Publishes)
            && !self.state.session.in_transaction();
        Err(if is_local_message {
            self.publish_locally()
        } else {
            self.reject(id, Miss::new(Cause::Degraded, text))
        })
    }

    /// Returns a step if the current request must wait for the batch or for this node to catch up.
    fn wait_for_turn(&self, command: &Command, path: Path) -> Option<Step> {
        let args = self.input.args();
        if self.is_collecting() {
            let session = &self.state.session;
            let joins = match path {
                _ if session.queues(command) && path != Path::Barrier => true,
                Path::Write | Path::Watch | Path::Immediate => true,
                Path::Read => BlockingRequest::parse(command, args).is_none(),
                // A `WATCH` that fails must be able to make its transaction fail. The executor
                // sees to that only for the first one.
                Path::Exec => {
                    let adds_keys =
                        |role: &Role| matches!(role, Role::Watch { is_first: false, .. });
                    session.can_collect_exec(true)
                        && !(session.is_watching() && self.batch.roles().any(adds_keys))
                }
                Path::Barrier => false,
            };
            return (!joins).then_some(Step::CommitFirst);
        }

        let begins_series = path == Path::Barrier
            && !self.place.is_subscribing()
            && messages::changes_subscriptions(self, command);
        begins_series.then_some(Step::BeginSeries)
    }

    /// Ends the connection if the current request would wait on this node, which cannot serve.
    fn turn_away(&mut self, id: CommandId) -> Option<Step> {
        let command = id.command();
        let args = self.input.args();
        // Workers reconnect after a closed connection, but fail a job after an error.
        if BlockingRequest::parse(command, args).is_some() {
            return Some(Step::Leave);
        }

        let tracks = command.name == "client" && args.is(1, "tracking") && args.is(2, "on");
        let listens = command.has(Trait::Subscribes) || command.name == "monitor" || tracks;
        if !listens || self.state.is_sentinel {
            return None;
        }
        if self.is_collecting() {
            return Some(Step::CommitFirst);
        }

        self.reject(id, Miss::unavailable(admission::NOT_SERVING));
        Some(Step::Next { next: Next::Close, is_muted: true })
    }

    /// Applies the rate limits and load shedding to the current request, which is the command
    /// `id`. Returns `None` if it may be executed now.
    fn throttle(&mut self, id: CommandId) -> Option<Step> {
        let len = self.input.args().from(0).map(<[u8]>::len).sum();
        let user = self.state.login.user().map_or("", |user| user.name());
        let named_database =
            Some(self.state.route.database()).filter(|name| *name != DEFAULT_DATABASE);
        let account = Account { user, named_database, database: self.state.database };

        // The first step of a numbered write could use up the allowance for the next, every time.
        let verdict = if numbered::is_continuation(id.command(), self.input.args()) {
            self.gate.check_continuation(account)
        } else {
            self.gate.check(account, len, clock::steady_us())
        };
        match verdict {
            Verdict::Admit => None,
            Verdict::Delay(delay) => Some(Step::Delay(delay)),
            Verdict::Reject(text) => {
                self.gate.count_rejection();
                Some(self.reject(id, Miss::new(Cause::Throttled, text)))
            }
        }
    }

    /// Completes the earlier requests and waits for the rest of `delay`.
    async fn wait_for_rate_limit(&mut self, delay: Duration) {
        let deadline = Instant::now() + delay;
        self.commit_batch().await;
        self.place.end_writing();
        self.send_what_fits();
        self.reads.release_view();
        tokio::time::sleep_until(deadline).await;
        self.forget_state();
    }

    /// Sends the replies before `start`, and keeps the rest and the next request back for `delay`.
    async fn withhold_reply(&mut self, start: usize, delay: Duration) -> Outcome {
        let reply = self.output.split_off(start);
        self.gate.skip_timing();
        self.reads.release_view();
        if self.send().await.is_err() {
            return Outcome::Abandoned;
        }

        // A stranger must keep neither a replica open nor the node from stopping.
        self.state.route.end();
        tokio::select! {
            () = tokio::time::sleep(delay) => {}
            () = self.server.shutdown.asked() => return Outcome::Abandoned,
        }
        self.state.route.begin(&self.server);

        self.output.extend_from_slice(&reply);
        self.forget_state();
        Outcome::Done
    }

    /// Adds the current script to the batch, unless no node has it.
    fn collect_script(&mut self, command: &Command) -> Step {
        let script = self.input.args().at(1);
        if command.carries_script() {
            self.server.scripts.remember(script);
        } else if self.script_search != Search::NotNeeded && !self.server.scripts.contains(script) {
            return self.refuse(NO_SCRIPT);
        }
        self.collect(command)
    }

    /// Executes the current `PUBLISH` or `SPUBLISH` on a `REPLICAOF` replica. As in Redis, the
    /// message reaches only the replica's own subscribers.
    fn publish_locally(&mut self) -> Step {
        let args = self.input.args();
        let count = match self.state.count_receivers(&self.server, args, usize::MAX) {
            Ok(count) => count,
            Err(error) => return self.refuse(&error.to_string()),
        };
        self.state.route.broker(&self.server).publish(topic_of(args).0, args.at(1), args.at(2));
        self.respond(|reply| reply.count(count))
    }

    /// Checks the user's permissions for a command, and records a denial for `ACL LOG`.
    fn authorize(
        &self,
        command: &Command,
        args: Args<'_>,
        database: usize,
    ) -> Result<(), CommandError> {
        let deny = |denied| self.state.login.deny(denied, &self.server.users, &self.client);
        self.state.check(command, args, database).map_err(deny)
    }

    fn show_to_monitors(&self, args: Args<'_>) {
        self.state.show_to_monitors(&self.server, &self.client, args);
    }

    fn count_call(&self, id: CommandId) {
        self.client.last_command.store(id.index() + 1, Ordering::Relaxed);
        self.add_to_stats(id);
        self.audit(id.command(), self.input.args());
    }

    fn add_to_stats(&self, id: CommandId) {
        self.server.stats.count_call(id.index());
        if self.state.is_proxied {
            self.server.stats.count_part(id.index());
        }
    }

    /// Logs a command that is about to run, if it copies or destroys data or is administrative.
    fn audit(&self, command: &Command, args: Args<'_>) {
        if audit::may_log(command) {
            let user = self.state.login.user().map_or("", |user| user.name());
            let database = self.state.route.database();
            let sender = audit::Sender { user, client: &self.client.address, database };
            audit::log(&self.server.stores, &sender, command, args);
        }
    }

    /// Remembers the position of a write that the current store has acknowledged, for `WAIT`.
    fn note_write(&mut self, position: LogId) {
        if let Some(store) = self.state.route.get() {
            self.last_writes.note(store.id(), position);
        }
    }

    /// Executes a connection or administration command.
    fn execute(&mut self, id: CommandId) -> Step {
        let command = id.command();
        let before = self.output.len();
        let mode = self.state.reply_mode;
        let started = Instant::now();
        let args = self.input.args();
        let state = &mut self.state;
        let mut reply = Reply::new(&mut self.output, state.protocol);
        let mut context = Context { core: &self.server.core, client: &self.client, state };
        let done = dispatch::execute(&self.server, id, &mut context, args, &mut reply);

        // Like messages, the confirmations of subscriptions ignore `CLIENT REPLY`.
        let is_push =
            done.is_ok() && (command.has(Trait::Subscribes) || command.has(Trait::Unsubscribes));
        let next = self.finish(id, done, (before, started), Lookups::default());
        self.count_memory();
        // The new mode already applies to the reply of `CLIENT REPLY` itself.
        let is_muted = self.state.reply_mode != ReplyMode::On;
        if is_muted && !is_push {
            self.output.truncate(before);
        }
        if mode == ReplyMode::SkipNext {
            self.state.take_muting();
        }
        if let Some(delay) = self.state.login_delay.take() {
            assert!(matches!(next, None | Some(Next::Refresh)), "a login has no further action");
            return Step::Withhold { start: before, delay };
        }
        match next {
            None | Some(Next::Continue) => Step::Done,
            Some(next) => Step::Next { next, is_muted: is_muted && !is_push },
        }
    }

    /// Executes a read on the committed state, once that is known to be current.
    fn read_now(&mut self, id: CommandId) -> Step {
        let command = id.command();
        let Handler::Read(handler) = command.handler else { unreachable!("it is a read") };
        let args = self.input.args();
        let blocking = BlockingRequest::parse(command, args);
        let is_single = command.key_positions(args).count() == 1;
        let blocked_len = blocking.as_ref().map(|request| request.held_len(args));
        if blocked_len.is_some_and(|len| !self.reserve_for_blocking(len)) {
            return self.reject(id, Miss::denied(NO_ROOM));
        }

        let args = self.input.args();
        match self.reads.confirmation() {
            _ if blocking.is_some() => {}
            None if !self.is_readable() => return Step::ConfirmFirst,
            Some(Err(miss)) => return self.refuse_with(miss.clone()),
            None | Some(Ok(())) => {}
        }

        let before = self.output.len();
        let started = Instant::now();
        let outcome = blocking.is_none().then(|| {
            let seed = self.randomness.draw();
            self.reads.execute(&self.state, handler, args, is_single, seed, &mut self.output)
        });
        match outcome.as_ref().map(|outcome| &outcome.result) {
            // The slot has left since the read was routed. Routing it again finds out where to.
            Some(Err(Failure::Refused(CommandError::Closed(_)))) => return self.route_again(id),
            Some(Err(failure)) => {
                if let Some(obstacle) = Obstacle::of(failure) {
                    if obstacle == Obstacle::Memory {
                        self.output.shrink_to_fit();
                    }
                    return Step::Cold(id, obstacle);
                }
            }
            _ => {}
        }
        // Only the leader decides that a key has expired, and it deletes the key before anyone is
        // told. The key then stays absent, whatever happens to the clocks. If it cannot be deleted
        // now, another thread records that it has expired.
        let does_upkeep =
            outcome.as_ref().is_some_and(|one| one.needs_upkeep) && self.may_do_upkeep();
        let could_revive =
            |one: &ReadOutcome| self.state.route.store().could_revive(one.expired_ms);
        if !does_upkeep && outcome.as_ref().is_some_and(could_revive) {
            self.output.truncate(before);
            return Step::Cold(id, Obstacle::Disk);
        }

        self.count_call(id);
        self.show_to_monitors(self.input.args());
        let Some(ReadOutcome { result, lookups, .. }) = outcome else {
            return Step::Block(blocking.expect("only a blocking read has not run"));
        };
        if does_upkeep {
            self.output.truncate(before);
            return self.collect(command);
        }
        self.finish(id, result, (before, started), lookups);
        if self.state.take_muting() {
            self.output.truncate(before);
        }
        Step::Done
    }

    /// Returns the step for a read that has found a slot closed.
    fn route_again(&mut self, id: CommandId) -> Step {
        if self.state.route.is_sharded() {
            return Step::Wait;
        }

        // The executor knows best whether the keys have left, and the batch then follows them.
        self.count_call(id);
        self.collect(id.command())
    }

    /// Executes the current request, which is a read that needs another thread. Returns false if it
    /// must be routed again.
    async fn read_cold(&mut self, id: CommandId, obstacle: Obstacle) -> bool {
        self.send_what_fits();
        self.reads.release_view();
        let command = OwnedArgs::new(self.input.args().from(0));
        let commands = [(self.state.database, command.args())];
        let (reads, long) = ReadJob::run_elsewhere(self, &commands, false, obstacle).await;
        self.reads.set_clock(self.state.route.expiry_time());
        if reads.closed.is_some() && !self.state.route.is_sharded() {
            self.route_again(id);
            return true;
        }
        if reads.closed.is_some() {
            drop(long);
            self.wait_for_route().await;
            return false;
        }

        self.count_call(id);
        self.show_to_monitors(command.args());
        if reads.needs_upkeep && self.may_do_upkeep() {
            self.collect(id.command());
        } else if let Some(long) = long {
            if !self.state.take_muting() {
                long.send(self).await;
            }
        } else {
            self.respond(|reply| reply.raw(&reads.replies));
        }
        true
    }

    /// Executes read commands, each with its database, against one view. The replies follow the
    /// header of an array if `is_array`. One error replaces them if they do not fit into memory.
    async fn read_together(&mut self, commands: &[(usize, Args<'_>)], is_array: bool) -> Reads {
        let (mut reads, long) = self.read_or_stream(commands, is_array).await;
        if let Some(long) = long {
            reads.replies = Box::pin(long.collect(self)).await;
        }
        reads
    }

    /// Like [`read_together`](Self::read_together), but returns long replies as a stream.
    async fn read_or_stream(
        &mut self,
        commands: &[(usize, Args<'_>)],
        is_array: bool,
    ) -> (Reads, Option<LongReply>) {
        match ReadJob::new(self, is_array).run(commands, false, &Budget::brief()) {
            Ok(reads) => (reads, None),
            Err(obstacle) => ReadJob::run_elsewhere(self, commands, is_array, obstacle).await,
        }
    }

    /// Returns whether a read that needs upkeep may go to the executor.
    fn may_do_upkeep(&self) -> bool {
        !self.state.reads_stale
            && !self.server.is_paused(true)
            && self.state.route.store().may_clean_up()
    }

    /// Records a command that began at a length of the output and at a time, and writes its error.
    fn finish<T>(
        &mut self,
        id: CommandId,
        done: Result<T, Failure>,
        (before, started): (usize, Instant),
        lookups: Lookups,
    ) -> Option<T> {
        let done = done.map_err(|failure| self.server.error_of(failure));
        let elapsed = started.elapsed();
        let args = self.input.args();
        let error = done.as_ref().err();
        let sender = Sender::Client(self.client.id);
        let database = self.state.database;
        let executed =
            Executed { place: id.index(), args, database, sender, elapsed, lookups, error };
        self.server.record_read(&executed, self.state.route.get());
        if let Some(error) = error {
            self.output.truncate(before);
            self.answer_error(&error.to_string());
        }

        self.reads.count_time(elapsed, || self.state.route.expiry_time());
        done.ok()
    }

    /// Refuses the command `id` before it is executed.
    fn reject(&mut self, id: CommandId, miss: Miss) -> Step {
        self.server.stats.count_rejection(id.index());
        self.refuse_with(miss)
    }

    /// Refuses the current request for a reason that no other attempt would avoid.
    fn refuse(&mut self, text: &str) -> Step {
        self.refuse_with(Miss::denied(text))
    }

    /// Replies to the current request with an error, and makes an open transaction fail.
    fn refuse_with(&mut self, miss: Miss) -> Step {
        if lanes::must_return(self, miss.cause) {
            return Step::Return(miss);
        }

        let text = &miss.text;
        self.server.stats.count_error(text);
        if let Some(proxy) = &mut self.state.proxy {
            proxy.abort_transaction();
            proxy.note_replies(&encode_error(text), 1);
        }
        let args = self.input.args();
        let replaced = self.state.session.abort(args, text, &self.client);
        self.respond(|reply| reply.error(replaced.as_deref().unwrap_or(text)))
    }

    /// Returns one reply in the client's protocol.
    fn encode_reply(&self, write: impl FnOnce(&mut Reply<'_>)) -> Vec<u8> {
        let mut bytes = Vec::new();
        write(&mut Reply::new(&mut bytes, self.state.protocol));
        bytes
    }

    fn draw_ticket(&mut self) -> u64 {
        self.randomness.draw().max(1)
    }

    /// Replies to the current request, unless the client has turned replies off.
    fn respond(&mut self, answer: impl FnOnce(&mut Reply<'_>)) -> Step {
        if !self.state.take_muting() {
            answer(&mut Reply::new(&mut self.output, self.state.protocol));
        }
        Step::Done
    }

    fn answer_error(&mut self, text: &str) {
        Reply::new(&mut self.output, self.state.protocol).error(text);
    }
}
