//! Sends requests through the lanes of their groups, and repeats those that have no outcome.
//!
//! | the node | the lane leads to | after a failure, the outcome comes from |
//! |---|---|---|
//! | has a usable replica of the group | that replica, which forwards writes | the replica's own log |
//! | has none | the leader, over the peer link | the receipt that the group keeps |
//!
//! A write to another node has a [`Stamp`]. If its lane breaks, the write is *unsettled*: it is sent
//! again with the same stamp, and only to the same group, until an executor has answered it or has
//! found its slot gone. The client gets `UNKNOWN` only if that takes too long.
//!
//! If the rules of the database change meanwhile, the requests that are left may have other slots.
//! Each is then settled, planned again and executed, one after another.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use strandline_client::{Cause, Failure};
use strandline_node::platform::clock::{self, Instant, Randomness};
use strandline_node::{GroupId, NodeId};
use strandline_redis::acl::User;
use strandline_redis::commands::{BlockingRequest, Command};
use strandline_redis::resp::{Protocol, Reply};
use strandline_replication::cluster::DEFAULT_DATABASE;
use tokio::time::{sleep, timeout};

use super::execution::Execution;
use super::lane::{End, LEAVING, Lane, Opening, Stamp, WITHDRAWN};
use super::merge::{Merger, Shape};
use super::plan::{Plan, Scope};
use super::resp::{encode, encode_error, for_each_request};
use super::tunnel::{Tunnel, Tunnels};
use crate::core::client::Client;
use crate::core::memory::MemoryShare;
use crate::core::routing::{CROSS_SLOT, Division, Miss, Routing, UNKNOWN};
use crate::core::{CommandId, Core};
use crate::net::socket::Pipe;

/// The pause before a request is repeated. The first repetition has none.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// The interval at which a silent lane is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// A former leader that is running gets this many checks to answer or to end the lane itself.
const DEPOSED_CHECKS_MAX: u32 = 10;

const NO_LEADER: &str = "CLUSTERDOWN the slot has no leader; the command was not executed";
const NO_LINK: &str =
    "CLUSTERDOWN the leader of the slot cannot be reached; the command was not executed";
const REROUTED: &str = "TRYAGAIN the slot is moving; the command was not executed";
pub(super) const NO_MEMORY: &str =
    "OOM the reply does not fit into maxmemory-clients at present; ask for less at once";

/// Starts the other end of a lane on the client's own thread.
pub type OpenLane = dyn Fn(&Core, Opening) -> Option<(Pipe, Arc<Client>)>;

/// The state of a client that its lanes share. They are closed when it changes.
#[derive(Clone, Debug, PartialEq)]
pub struct Caller {
    /// Its user, with the present permissions.
    pub user: Arc<User>,
    /// The name of its database.
    pub database: String,
    /// The number of its logical database.
    pub number: usize,
    /// Its RESP version.
    pub protocol: Protocol,
    /// The token under which its requests are reported for tracking, or 0.
    pub tracking_token: u64,
}

/// The cluster as one client uses it for one batch.
pub struct Cluster {
    /// The node that the client is connected to.
    pub core: Arc<Core>,
    /// The way to the other nodes.
    pub(crate) tunnels: Arc<Tunnels>,
    /// The way to the node itself.
    pub open_lane: Rc<OpenLane>,
    /// The client.
    pub client: Arc<Client>,
    /// Its state.
    pub caller: Caller,
    /// Set to withdraw a blocked command. The batch must be polled afterwards.
    pub is_recalled: Cell<bool>,
}

impl Cluster {
    /// Opens a lane to the replica of `group` on `node`.
    fn open(&self, group: GroupId, node: NodeId) -> Option<Lane> {
        let Self { core, client, caller, .. } = self;
        let opening = Opening {
            group: group.0,
            database: caller.database.clone(),
            number: caller.number,
            is_resp3: caller.protocol == Protocol::Resp3,
            tracking_token: caller.tracking_token,
            user: caller.user.description(),
            is_local_user: core.users.is_from_file(caller.user.name()),
            address: client.address.clone(),
            name: client.identity().name.clone(),
            no_evict: client.no_evict.load(Ordering::Relaxed),
        };

        if core.node()?.id() == node {
            let (pipe, other_end) = (self.open_lane)(core, opening)?;
            return Some(Lane::new(node, pipe, Some(other_end)));
        }
        Some(Lane::new(node, Tunnel::open(core, node, opening)?, None))
    }

    /// Returns the group of a slot. `left` is a group that has said that it does not have the slot.
    fn group_of(&self, routing: &Routing, slot: u16, left: Option<GroupId>) -> Option<GroupId> {
        let database = routing.database(&self.caller.database)?;
        let owner = database.slots.owner(slot)?;

        // The source of a move gives up a slot before the map records the end of the move.
        let moving = database.moves.iter().find(|one| one.slots.contains(slot));
        Some(moving.filter(|_| left == Some(owner)).map_or(owner, |one| one.to))
    }

    /// Returns the node that should execute the requests of a group.
    fn node_of(&self, routing: &Routing, group: GroupId, avoids_own: bool) -> Option<NodeId> {
        let is_serving = self.core.store(group).is_some_and(|store| store.is_serving());
        let own = self.core.node().map(|node| node.id()).filter(|_| is_serving);
        let leader = routing.leader(group);
        if avoids_own || self.core.shutdown.is_asked() { leader.or(own) } else { own.or(leader) }
    }

    /// Returns the reason why a request has no node to go to.
    fn miss(&self, routing: &Routing) -> Miss {
        let name = &self.caller.database;
        if let Some(miss) = Miss::of_excluded_node(&self.core) {
            return miss;
        }
        if name != DEFAULT_DATABASE && routing.database(name).is_none() {
            return Miss::permanent(format!("ERR database {name} has been dropped"));
        }
        Miss::transient(NO_LEADER)
    }
}

/// One or more commands that a group executes together.
#[derive(Debug, Default)]
pub(super) struct Request {
    /// Requests of one slot take effect in their order. It is 0 for the keys of a home.
    pub(super) slot: u16,
    pub(super) bytes: Vec<u8>,
    /// The number of replies before the one for the client, which only an error replaces.
    pub(super) preamble: usize,
    /// Whether executing it twice is harmless.
    pub(super) is_read: bool,
    pub(super) is_blocking: bool,
    /// Whether it is a transaction that must go to the lane with the client's watch.
    pub(super) is_watched: bool,
}

impl Request {
    pub(super) fn write(slot: u16, bytes: Vec<u8>) -> Self {
        Self { slot, bytes, ..Self::default() }
    }

    pub(super) fn read(slot: u16, bytes: Vec<u8>) -> Self {
        Self { is_read: true, ..Self::write(slot, bytes) }
    }

    pub(super) fn of(command: &Command, slot: u16, bytes: Vec<u8>) -> Self {
        Self { is_read: !command.is_write() && !command.is_scripting(), ..Self::write(slot, bytes) }
    }

    /// Takes the time of an earlier attempt off the timeout of a blocking command.
    fn resume(&mut self, waited: Duration) {
        let mut resumed = None;
        for_each_request(&self.bytes, |args| {
            let request = BlockingRequest::parse(CommandId::of(args.at(0)).command(), args);
            resumed = request.map(|request| request.resume(args, waited));
        });

        if let Some(command) = resumed {
            self.bytes = encode(command.args().from(0));
        }
    }
}

/// A request, and what has become of it so far.
#[derive(Debug, Default)]
struct Call {
    request: Request,
    /// Whether it must not simply be executed again. That includes a read with a later write in
    /// its slot, whose effect it could then see.
    is_once_only: bool,
    /// The group that has the present attempt.
    sent_to: Option<GroupId>,
    /// The stamp of the last attempt.
    stamp: Option<Stamp>,
    /// The group that may have executed it.
    unsettled_in: Option<GroupId>,
    /// The reply. Unless it `is_final`, the client gets it only if no later attempt succeeds.
    reply: Vec<u8>,
    is_final: bool,
}

impl Call {
    fn all(requests: Vec<Request>) -> Vec<Self> {
        let mut calls: Vec<_> =
            requests.into_iter().map(|request| Self { request, ..Self::default() }).collect();

        let mut written = BTreeSet::new();
        for Self { request, is_once_only, .. } in calls.iter_mut().rev() {
            if !request.is_read {
                written.insert(request.slot);
            }
            *is_once_only = written.contains(&request.slot);
        }
        calls
    }

    /// Returns how many calls have no final reply, and how many of those are unsettled.
    fn count_open(calls: &[Self]) -> (usize, usize) {
        let open = calls.iter().filter(|call| !call.is_final);
        (open.clone().count(), open.filter(|call| call.unsettled_in.is_some()).count())
    }

    /// Chooses the stamp of the next attempt. A local lane needs none, because its replica learns
    /// the outcome itself.
    fn stamp(&mut self, is_remote: bool, randomness: &mut Randomness) -> Option<Stamp> {
        self.stamp = match self.stamp.filter(|_| self.unsettled_in.is_some()) {
            Some(stamp) => Some(Stamp { is_repeated: true, ..stamp }),
            None => (is_remote && self.is_once_only).then(|| Stamp {
                id: randomness.draw().max(1),
                sent_ms: clock::now_ms(),
                is_repeated: false,
                is_watched: self.request.is_watched,
            }),
        };
        self.stamp
    }

    fn answer(&mut self, reply: Vec<u8>) {
        self.reply = reply;
        self.is_final = true;
    }

    fn refuse(&mut self, miss: &Miss) {
        self.reply = encode_error(&miss.text);
        self.is_final = !miss.is_transient && self.unsettled_in.is_none();
    }

    /// Records that the lane to `group` has ended before the reply. `is_first` says that the lane
    /// has answered all earlier requests, so that the reason of a farewell concerns this one.
    fn interrupt(&mut self, group: GroupId, end: &End, is_first: bool) {
        let End::Farewell(reason) = end else {
            self.reply = encode_error(NO_LINK);
            self.unsettled_in = self.stamp.map(|_| group);
            if self.is_once_only && self.unsettled_in.is_none() {
                self.answer(encode_error(if self.request.is_read { NO_LINK } else { UNKNOWN }));
            }
            return;
        };

        let cause = Failure::of(reason);
        let is_moved = matches!(cause, Failure::NotExecuted(Cause::Moved(_)));
        let is_passing = is_moved || cause == Failure::NotExecuted(Cause::Unavailable);

        // In these cases, the executor has looked for the receipt and found none.
        if is_first && (is_moved || reason == WITHDRAWN) {
            self.unsettled_in = None;
        }

        // The rest of a throttled pipeline would only be sent back one by one.
        let is_shed = cause == Failure::NotExecuted(Cause::Throttled);
        let text = if is_moved { REROUTED } else { reason };
        let is_transient = is_passing || !is_first && !is_shed;
        self.refuse(&Miss { text: text.to_owned(), is_transient });

        // No later attempt can do better, and the requests behind this one must get their turn.
        if is_first && !self.is_final && cause == Failure::Final && !reason.starts_with("BUSY") {
            let has_never_run = self.request.is_read || reason == CROSS_SLOT;
            self.answer(encode_error(if has_never_run { reason } else { UNKNOWN }));
        }
    }

    fn into_reply(self, core: &Core) -> Vec<u8> {
        if self.is_final || self.unsettled_in.is_none() || self.request.is_read {
            return self.reply;
        }
        core.stats.unknown_outcomes.fetch_add(1, Ordering::Relaxed);
        encode_error(UNKNOWN)
    }
}

/// The lessons of the failed attempts at one batch.
#[derive(Debug, Default)]
struct Detours {
    /// The groups whose replica on this node has refused a request, and may be unable to serve any.
    avoided: BTreeSet<GroupId>,
    /// The group that has last said that it does not have a slot.
    left: BTreeMap<u16, GroupId>,
}

/// The keys that the client watches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Watch {
    /// They are watched in the lane of this group.
    At(GroupId),
    /// That lane is gone, so the transaction must fail.
    Lost,
}

/// The lanes of one client.
#[derive(Debug, Default)]
pub(super) struct Forwarder {
    lanes: BTreeMap<GroupId, Lane>,
    /// The state with which they were opened.
    caller: Option<Caller>,
    watch: Option<Watch>,
    /// The group that has given the last reply.
    answered_by: Option<GroupId>,
    /// The group and the stamp of a blocking command that was given up without an outcome.
    abandoned: Option<(GroupId, Stamp)>,
}

impl Forwarder {
    /// Closes the lanes that were opened in another state than the client's present one.
    pub(super) async fn prepare(&mut self, cluster: &Cluster) {
        let caller = &cluster.caller;
        if self.caller.as_ref() == Some(caller) {
            return;
        }

        // A watch outlasts `SELECT`, so its lane must too.
        let before = self.caller.replace(caller.clone());
        let is_select =
            before.is_some_and(|old| Caller { number: caller.number, ..old } == *caller);
        let Some(group) = self.watching_group().filter(|_| is_select) else {
            return self.disconnect();
        };
        self.lanes.retain(|own, _| *own == group);

        let select = encode([&b"select"[..], caller.number.to_string().as_bytes()]);
        let request = Request { is_watched: true, ..Request::read(0, select) };
        if Box::pin(self.execute_one(cluster, None, request)).await != super::OK {
            self.disconnect();
        }
    }

    pub(super) fn disconnect(&mut self) {
        self.lanes.clear();
        self.watch = self.watch.map(|_| Watch::Lost);
    }

    fn close(&mut self, group: GroupId) {
        self.lanes.remove(&group);
        if self.watch == Some(Watch::At(group)) {
            self.watch = Some(Watch::Lost);
        }
    }

    /// Executes `WATCH`, and remembers which lane now watches keys.
    pub(super) async fn watch(
        &mut self,
        cluster: &Cluster,
        division: &Division,
        request: Request,
    ) -> Vec<u8> {
        let reply = self.execute_one(cluster, Some(division), request).await;

        let watch = self.answered_by.filter(|_| !reply.starts_with(b"-")).map(Watch::At);
        if watch.is_some() && (self.watch.is_none() || self.watch == watch) {
            self.watch = watch;
        } else {
            // The client may not look at the reply before it sends `EXEC`.
            self.break_watch();
        }
        reply
    }

    /// Makes the next transaction fail, because a `WATCH` has.
    pub(super) fn break_watch(&mut self) {
        self.watch = Some(Watch::Lost);
        self.disconnect();
    }

    /// Returns whether the next transaction must fail.
    pub(super) fn has_lost_watch(&self) -> bool {
        self.watch == Some(Watch::Lost)
    }

    pub(super) fn take_abandoned(&mut self) -> Option<(GroupId, Stamp)> {
        self.abandoned.take()
    }

    /// Forgets the watched keys. `is_consumed` says that a transaction has been sent to them.
    pub(super) fn unwatch(&mut self, is_consumed: bool) {
        if let Some(Watch::At(group)) = self.watch.take().filter(|_| !is_consumed) {
            self.close(group);
        }
    }

    /// Like [`execute`](Self::execute) for one request. Returns its whole reply.
    pub(super) async fn execute_one(
        &mut self,
        cluster: &Cluster,
        planned_by: Option<&Division>,
        request: Request,
    ) -> Vec<u8> {
        let mut merger = Merger::new(&cluster.core.client_memory, None);
        merger.expect(Shape::Whole);
        self.execute(cluster, planned_by, vec![request], &mut merger).await;
        merger.into_rest().pop().expect("the request has a reply").into_whole()
    }

    /// Executes requests, in parallel in different groups, and gives `merger` the reply to each.
    /// `planned_by` has given them their slots, unless those do not depend on rules.
    pub(super) async fn execute(
        &mut self,
        cluster: &Cluster,
        planned_by: Option<&Division>,
        requests: Vec<Request>,
        merger: &mut Merger<'_>,
    ) {
        let is_outdated = |routing: &Routing, _: &Call| {
            let present = || routing.division(&cluster.caller.database).version();
            planned_by.is_some_and(|division| division.version() != present())
        };
        let outdated = self.repeat(cluster, Call::all(requests), merger, is_outdated).await;
        for call in outdated {
            Box::pin(self.plan_again(cluster, call, merger)).await;
        }
    }

    /// Executes a call that was planned by older rules.
    async fn plan_again(&mut self, cluster: &Cluster, call: Call, merger: &mut Merger<'_>) {
        // Only its old group knows whether it has been executed, or whether its watch is intact.
        let is_free = |_: &Routing, call: &Call| {
            !call.is_final && call.unsettled_in.is_none() && !call.request.is_watched
        };
        let Some(call) = self.repeat(cluster, vec![call], merger, is_free).await.pop() else {
            return;
        };

        let division = cluster.core.routing().division(&cluster.caller.database);
        let scope = Scope::new(&cluster.core, &division, cluster.caller.number);
        let plan = Plan::again(scope, call.request);
        for reply in Execution::new(self, cluster, scope).run_whole(vec![(plan, false)]).await {
            merger.finish(reply).await;
        }
    }

    /// Sends the calls until all have a reply for `merger`. If `must_stop` holds for the first one
    /// before that, it returns those that are left.
    async fn repeat(
        &mut self,
        cluster: &Cluster,
        mut calls: Vec<Call>,
        merger: &mut Merger<'_>,
        must_stop: impl Fn(&Routing, &Call) -> bool,
    ) -> Vec<Call> {
        let core = &*cluster.core;
        let mut detours = Detours::default();
        let mut deadline = None;

        loop {
            let routing = core.routing();
            if calls.first().is_some_and(|first| must_stop(&routing, first)) {
                return calls;
            }

            let began = Instant::now();
            let open_before = Call::count_open(&calls);
            self.send(cluster, &routing, &mut calls, &detours);
            calls = self.receive_all(cluster, calls, merger, &mut detours).await;
            let Some(first) = calls.first() else { return calls };

            // The time for which a command has been blocked is not time spent on retries, and nor is
            // that of the requests which have been answered.
            let is_blocking = first.request.is_blocking;
            let open = Call::count_open(&calls);
            let is_recalled = cluster.is_recalled.get();
            let has_waited = is_blocking && !is_recalled && began.elapsed() > core.write_timeout();
            if has_waited || open.0 < open_before.0 {
                deadline = None;
            }

            // A node that stops or leaves has no time to wait for an election, but tries once more.
            let is_late = |deadline| Instant::now() >= deadline || core.shutdown.is_leaving();
            let is_withdrawn = is_recalled && first.unsettled_in.is_none();

            // The node will look for the receipt when it can, so its client need not wait for that.
            let is_let_go = is_recalled && core.shutdown.is_letting_go();
            if is_withdrawn || is_let_go || deadline.is_some_and(is_late) {
                break;
            }

            if deadline.is_some() && open >= open_before {
                merger.flush().await;
                sleep(RETRY_PAUSE).await;
            }
            deadline.get_or_insert_with(|| Instant::now() + core.job_timeout());
            if is_blocking {
                calls[0].request.resume(began.elapsed());
            }
        }

        for call in calls {
            if call.request.is_blocking && !call.is_final {
                self.abandoned = call.unsettled_in.zip(call.stamp);
            }
            merger.finish(call.into_reply(core)).await;
        }
        Vec::new()
    }

    /// Queues each unanswered request in the lane of its group.
    fn send(
        &mut self,
        cluster: &Cluster,
        routing: &Routing,
        calls: &mut [Call],
        detours: &Detours,
    ) {
        let mut randomness = Randomness::new();
        let mut groups = BTreeMap::new();
        let mut misses = BTreeMap::new();

        for call in calls.iter_mut().filter(|call| !call.is_final) {
            let slot = call.request.slot;
            let mut bound_to = call.unsettled_in;
            if call.request.is_watched && bound_to.is_none() {
                bound_to = self.watching_group();
                if bound_to.is_none() {
                    let mut conflict = Vec::new();
                    Reply::new(&mut conflict, cluster.caller.protocol).null_array();
                    call.answer(conflict);
                    continue;
                }
            }

            // The later requests of a slot follow an unsettled one, which keeps their order.
            if let Some(group) = bound_to {
                groups.insert(slot, group);
            }
            let left = detours.left.get(&slot).copied();
            let group = groups.get(&slot).copied();
            let Some(group) = group.or_else(|| cluster.group_of(routing, slot, left)) else {
                call.refuse(&cluster.miss(routing));
                continue;
            };

            let avoids_own = detours.avoided.contains(&group);
            let connect = || self.connect(cluster, routing, group, avoids_own).err();
            if let Some(miss) = misses.entry(group).or_insert_with(connect) {
                call.refuse(miss);
                continue;
            }

            let lane = self.lanes.get_mut(&group).expect("it has just been opened");
            let stamp = call.stamp(lane.is_remote(), &mut randomness);
            lane.push(&call.request.bytes, stamp);
            call.sent_to = Some(group);
        }
    }

    /// Returns the group whose lane still has the client's watch.
    fn watching_group(&mut self) -> Option<GroupId> {
        let Watch::At(group) = self.watch? else { return None };
        self.lanes.get_mut(&group)?.is_usable().then_some(group)
    }

    /// Makes sure that the client has a lane to the right replica of `group`.
    fn connect(
        &mut self,
        cluster: &Cluster,
        routing: &Routing,
        group: GroupId,
        avoids_own: bool,
    ) -> Result<(), Miss> {
        let node = cluster.node_of(routing, group, avoids_own);
        let has_watch = self.watch == Some(Watch::At(group));
        let fits = |lane: &mut Lane| (has_watch || Some(lane.node()) == node) && lane.is_usable();
        if self.lanes.get_mut(&group).is_some_and(fits) {
            return Ok(());
        }

        self.close(group);
        let node = node.ok_or_else(|| cluster.miss(routing))?;
        let lane = cluster.open(group, node).ok_or_else(|| Miss::transient(NO_LINK))?;
        self.lanes.insert(group, lane);
        Ok(())
    }

    /// Passes the replies on in order, up to the first request that must be repeated. Returns that
    /// one and all after it.
    ///
    /// Only the lane of the next reply is read. The others run ahead as far as their buffers allow.
    async fn receive_all(
        &mut self,
        cluster: &Cluster,
        calls: Vec<Call>,
        merger: &mut Merger<'_>,
        detours: &mut Detours,
    ) -> Vec<Call> {
        let share = cluster.core.client_memory.share_for_gathering();
        let mut rest = Vec::new();
        let mut rest_len = 0;
        let mut ended = BTreeSet::new();

        for mut call in calls {
            if let Some(group) = call.sent_to.take() {
                let is_next = rest.is_empty();
                let held = Held { merger, is_next, share: &share, rest_len };
                match self.receive(cluster, group, &call.request, held).await {
                    Ok(reply) => {
                        self.answered_by = Some(group);
                        call.answer(reply);
                    }
                    Err(_) if merger.is_within_part() => merger.break_off().await,
                    Err(end) => {
                        let is_first = ended.insert(group);
                        if is_first {
                            detours.note(group, call.request.slot, &end);
                        }
                        call.interrupt(group, &end, is_first);
                    }
                }
            }

            if call.is_final && rest.is_empty() {
                merger.finish(call.reply).await;
            } else {
                rest_len += call.reply.len();
                rest.push(call);
            }
        }

        let given_up = self.lanes.iter().filter(|(_, lane)| lane.end().is_some());
        ended.extend(given_up.map(|(group, _)| *group));
        for group in ended {
            self.close(group);
        }
        for lane in self.lanes.values_mut() {
            lane.shrink();
        }
        rest
    }

    /// Waits for the reply to the next request of a lane, while all lanes send their requests.
    async fn receive(
        &mut self,
        cluster: &Cluster,
        group: GroupId,
        request: &Request,
        held: Held<'_, '_>,
    ) -> Result<Vec<u8>, End> {
        let Held { merger, is_next, share, rest_len } = held;
        let mut preamble = request.preamble;
        let mut first_error = None;
        let mut may_recall = request.is_blocking;
        let mut deposed_checks = 0;

        loop {
            let lane = self.lanes.get_mut(&group).expect("a lane is closed after its batch");
            while let Some(reply) = lane.take_reply() {
                // The first error explains more than the EXECABORT that follows it.
                if preamble == 0 {
                    return Ok(first_error.unwrap_or(reply));
                }
                preamble -= 1;
                if reply.starts_with(b"-") {
                    first_error.get_or_insert(reply);
                }
            }
            if let Some(end) = lane.end() {
                return Err(end.clone());
            }

            if is_next && preamble == 0 && merger.wants(lane.buffered_len()) {
                merger.start(lane.take_start()).await;
            }
            share.set(rest_len + merger.held_len() + lane.buffered_len(), 0);

            // The executor bounds the reply to a write, and discarding it would hide the outcome.
            let is_kept = is_next && (merger.can_relay() || !request.is_read);
            if !is_kept && share.must_stop_growing() {
                // A reply that has only come too early is relayed when it is repeated.
                lane.give_up();
                if is_next {
                    return Ok(encode_error(NO_MEMORY));
                }
                continue;
            }

            let transfer = poll_fn(|context| {
                if may_recall && cluster.is_recalled.get() {
                    may_recall = false;
                    self.lane(group).recall();
                }
                for lane in self.lanes.values_mut() {
                    lane.poll_send(context);
                }
                self.lane(group).poll_receive(context)
            });
            if timeout(CHECK_INTERVAL, transfer).await.is_err() {
                merger.flush().await;
                self.check_leader(cluster, group, &mut deposed_checks);
            }
        }
    }

    fn lane(&mut self, group: GroupId) -> &mut Lane {
        self.lanes.get_mut(&group).expect("a lane is closed after its batch")
    }

    /// Gives up a silent lane to a node that has been replaced as the leader. That node may be
    /// frozen, or have a disk that hangs.
    fn check_leader(&mut self, cluster: &Cluster, group: GroupId, deposed_checks: &mut u32) {
        let lane = self.lane(group);
        if !lane.is_remote() {
            return;
        }

        let routing = cluster.core.routing();
        if routing.leader(group).is_some_and(|leader| leader != lane.node()) {
            *deposed_checks += 1;
            let is_suspected = routing.liveness().suspected.contains(&lane.node());
            if is_suspected || *deposed_checks > DEPOSED_CHECKS_MAX {
                lane.give_up();
            }
        }
    }
}

/// The replies of a batch that the proxy holds while it waits for another.
struct Held<'a, 'm> {
    merger: &'a mut Merger<'m>,
    /// Whether the awaited reply is the next one for `merger`.
    is_next: bool,
    share: &'a MemoryShare,
    /// The bytes of the replies that wait for an earlier request to be repeated.
    rest_len: usize,
}

impl Detours {
    /// Learns from the end of the lane to `group`, which has left a request in `slot` unanswered.
    fn note(&mut self, group: GroupId, slot: u16, end: &End) {
        let End::Farewell(reason) = end else { return };
        if matches!(Failure::of(reason), Failure::NotExecuted(Cause::Moved(_))) {
            self.left.insert(slot, group);
        }
        if reason != WITHDRAWN && reason != LEAVING {
            self.avoided.insert(group);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: GroupId = GroupId(1);

    fn call(is_remote: bool) -> Call {
        let mut call = Call::all(vec![Request::write(1, Vec::new())]).remove(0);
        call.stamp(is_remote, &mut Randomness::new());
        call
    }

    fn farewell(reason: &str) -> End {
        End::Farewell(reason.into())
    }

    #[test]
    fn a_read_is_not_simply_repeated_if_it_could_see_a_later_write() {
        let request = |(slot, is_read)| Request { is_read, ..Request::write(slot, Vec::new()) };
        let calls = Call::all([(1, true), (2, true), (1, false), (1, true)].map(request).into());
        let flags: Vec<_> = calls.iter().map(|call| call.is_once_only).collect();
        assert_eq!(flags, [true, false, true, false]);
    }

    #[test]
    fn a_write_stays_unsettled_until_an_executor_has_looked_for_its_receipt() {
        let mut call = call(true);
        let first = call.stamp.unwrap();
        call.interrupt(GROUP, &End::Broken, true);

        for (reason, is_first) in [(NO_LEADER, true), ("MISCONF full", true), ("MOVED 1 a", false)]
        {
            let repeated = call.stamp(false, &mut Randomness::new());
            assert_eq!(repeated, Some(Stamp { is_repeated: true, ..first }));
            call.interrupt(GROUP, &farewell(reason), is_first);
            assert_eq!((call.unsettled_in, call.is_final), (Some(GROUP), false), "{reason}");
        }

        call.interrupt(GROUP, &farewell("MOVED 1 a"), true);
        assert_eq!((call.unsettled_in, call.is_final), (None, false));
        assert_ne!(call.stamp(true, &mut Randomness::new()).unwrap().id, first.id);
    }

    #[test]
    fn an_unsettled_request_that_is_always_refused_does_not_hold_up_the_others() {
        for (reason, expected) in [(CROSS_SLOT, CROSS_SLOT), ("NOPERM no", UNKNOWN)] {
            let mut call = call(true);
            call.interrupt(GROUP, &End::Broken, true);
            call.interrupt(GROUP, &farewell(reason), true);
            assert_eq!((call.is_final, call.reply), (true, encode_error(expected)));
        }
    }

    #[test]
    fn a_write_without_a_stamp_is_repeated_only_after_a_farewell() {
        let mut call = call(false);
        call.interrupt(GROUP, &farewell(NO_LEADER), true);
        assert!(!call.is_final);

        call.interrupt(GROUP, &End::Broken, true);
        assert!(call.is_final && call.reply.starts_with(b"-UNKNOWN"));
    }
}
