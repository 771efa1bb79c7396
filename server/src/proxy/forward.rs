//! Sends requests through the lanes of their groups, and repeats those that have no outcome.
//!
//! | the node | the lane leads to | after a failure, the outcome comes from |
//! |---|---|---|
//! | has a usable replica of the group | that replica, which forwards writes | the replica's own log |
//! | has none | the leader, over the peer link | the receipt that the group keeps |
//!
//! A *lane* is an internal connection to one group, and a *receipt* is the ID under which a group
//! keeps the reply to a write.
//!
//! If the database's rules for spread prefixes change meanwhile, the remaining requests may belong
//! to other slots. They are then handled one at a time: the proxy first finds out from the old
//! group whether the request was executed, and if it was not, plans and sends it again.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use strandline_disk::canary;
use strandline_node::platform::clock::{Instant, Randomness};
use strandline_node::{GroupId, NodeId};
use strandline_redis::acl::User;
use strandline_redis::resp::{Protocol, Reply};
use strandline_replication::cluster::DEFAULT_DATABASE;
use tokio::time::timeout;

use super::execution::Execution;
use super::lane::{End, Opening, PUBLISHED, ProxyLane};
use super::merge::{Merger, Shape};
use super::plan::{Plan, Scope};
use super::request::{Call, NO_LINK, Outcome, Request};
use super::resp::{encode, encode_error};
use super::tunnel::{Tunnel, Tunnels};
use crate::core::Core;
use crate::core::client::Client;
use crate::core::memory::MemoryShare;
use crate::core::routing::{Cause, Division, Miss, Routing};
use crate::net::socket::Pipe;
use crate::peers::Retry;

/// The interval at which a silent lane is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// A former leader that is running gets this many checks to answer or to end the lane itself.
const DEPOSED_CHECKS_MAX: u32 = 10;

const NO_LEADER: &str = "CLUSTERDOWN the slot has no leader; the command was not executed";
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
    fn open(&self, group: GroupId, node: NodeId) -> Option<ProxyLane> {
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
            return Some(ProxyLane::new(node, pipe, Some(other_end)));
        }
        Some(ProxyLane::new(node, Tunnel::open(core, node, opening)?, None))
    }

    /// Returns the group of a slot. `left` is a group that has said that it does not have the slot.
    pub(super) fn group_of(
        &self,
        routing: &Routing,
        slot: u16,
        left: Option<GroupId>,
    ) -> Option<GroupId> {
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
    pub(super) fn miss(&self, routing: &Routing) -> Miss {
        let name = &self.caller.database;
        if let Some(miss) = Miss::of_excluded_node(&self.core) {
            return miss;
        }
        if name != DEFAULT_DATABASE && routing.database(name).is_none() {
            return Miss::denied(format!("ERR database {name} has been dropped"));
        }
        Miss::transient(NO_LEADER)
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
    lanes: BTreeMap<GroupId, ProxyLane>,
    /// The state with which they were opened.
    caller: Option<Caller>,
    watch: Option<Watch>,
    /// The group that has given the last reply.
    answered_by: Option<GroupId>,
    /// The outcome of the last request of this batch.
    last_outcome: Outcome,
    /// The groups in which the client has published messages that may still be on their way.
    published: BTreeSet<GroupId>,
}

impl Forwarder {
    /// Closes the lanes that were opened in another state than the client's present one.
    pub(super) async fn prepare(&mut self, cluster: &Cluster) {
        self.last_outcome = Outcome::default();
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

    pub(super) fn last_outcome(&self) -> Outcome {
        self.last_outcome
    }

    pub(super) fn note_published(&mut self, group: GroupId) {
        self.published.insert(group);
    }

    pub(super) fn has_published(&self) -> bool {
        !self.published.is_empty()
    }

    pub(super) fn take_published(&mut self) -> BTreeSet<GroupId> {
        std::mem::take(&mut self.published)
    }

    /// Forgets the watched keys. `is_consumed` says that a transaction has been sent to them.
    pub(super) fn unwatch(&mut self, is_consumed: bool) {
        if let Some(Watch::At(group)) = self.watch.take()
            && !is_consumed
        {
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
            !call.is_done() && call.unsettled_in().is_none() && !call.request.is_watched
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
        // The first repetition has no pause, and starts the time.
        let mut retry = None;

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
            let is_recalled =
                cluster.is_recalled.get() && !canary!("server/recalled-command-repeated");
            let has_waited = is_blocking && !is_recalled && began.elapsed() > core.write_timeout();
            if has_waited || open.0 < open_before.0 {
                retry = None;
            }

            // A node that stops or leaves has no time to wait for an election, but tries once more.
            let is_late = |retry: Retry| retry.is_over() || core.shutdown.is_leaving();
            let is_withdrawn = is_recalled && first.unsettled_in().is_none();

            // The node will look for the receipt when it can, so its client need not wait for that.
            let is_let_go = is_recalled && core.shutdown.is_letting_go();
            if is_withdrawn || is_let_go || retry.is_some_and(is_late) {
                break;
            }

            if let Some(retry) = retry
                && open >= open_before
            {
                merger.flush().await;
                retry.pause().await;
            }
            retry.get_or_insert_with(|| Retry::within(core.job_timeout()));
            if is_blocking {
                for call in &mut calls {
                    call.request.resume(began.elapsed());
                }
            }
        }

        for call in calls {
            merger.finish(self.conclude(core, call)).await;
        }
        Vec::new()
    }

    /// Ends the attempts at a request, and returns its reply.
    fn conclude(&mut self, core: &Core, call: Call) -> Vec<u8> {
        let (outcome, reply) = call.conclude();
        if let Outcome::Unknown(_) = outcome {
            core.stats.unknown_outcomes.fetch_add(1, Ordering::Relaxed);
        }
        self.last_outcome = outcome;
        reply
    }

    /// Queues each unanswered request in the lane of its group.
    fn send(
        &mut self,
        cluster: &Cluster,
        routing: &Routing,
        calls: &mut [Call],
        detours: &Detours,
    ) {
        let now_ms = cluster.core.now_ms();
        let mut randomness = Randomness::new();
        let mut groups = BTreeMap::new();
        let mut misses = BTreeMap::new();

        for call in calls.iter_mut().filter(|call| !call.is_done()) {
            let slot = call.request.slot;
            let mut bound_to = call.unsettled_in();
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
            let stamp = call.send(group, lane.is_remote(), now_ms, &mut randomness);
            lane.push(&call.request.bytes, stamp);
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
        let fits =
            |lane: &mut ProxyLane| (has_watch || Some(lane.node()) == node) && lane.is_usable();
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
            if let Some(group) = call.sent_to() {
                let is_next = rest.is_empty();
                let held = Held { merger, is_next, share: &share, rest_len };
                match self.receive(cluster, group, &call.request, held).await {
                    Ok(reply) => {
                        self.answered_by = Some(group);
                        call.answer(reply);
                    }
                    Err(_) if merger.is_within_part() => merger.break_off().await,
                    Err(end) => {
                        // A reply that comes from a receipt does not tell of messages.
                        if end == End::Broken {
                            self.published.insert(group);
                        }

                        let is_first = ended.insert(group);
                        if is_first {
                            detours.note(group, call.request.slot, &end);
                        }
                        call.interrupt(&end, is_first);
                    }
                }
            }

            if call.is_done() && rest.is_empty() {
                merger.finish(self.conclude(&cluster.core, call)).await;
            } else {
                rest_len += call.reply_len();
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
                if reply == PUBLISHED {
                    self.published.insert(group);
                    continue;
                }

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

    fn lane(&mut self, group: GroupId) -> &mut ProxyLane {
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
        if reason.cause == Cause::Moved {
            self.left.insert(slot, group);
        }
        if !matches!(reason.cause, Cause::Withdrawn | Cause::Leaving) {
            self.avoided.insert(group);
        }
    }
}
