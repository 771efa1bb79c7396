//! Chooses the store for a request, and waits until that store can serve it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use strandline_redis::clients::OwnedArgs;
use strandline_redis::commands::{Command, Trait, numbered};
use strandline_redis::resp::Args;
use strandline_redis::slots::Closed;

use crate::clients::{ClientState, Next};
use crate::connection::{Connection, Step};
use crate::core::routing::{Cause, Miss, NO_REPLICA, Need, moved_elsewhere, slot_of_command};
use crate::core::stores::Fault;
use crate::core::{CommandId, Store};
use crate::peers::Retry;

/// The interval at which a waiting command looks for its slot again.
pub(super) const WAIT_SLICE: Duration = Duration::from_millis(2);

/// The reply to a read that no majority confirmed in time.
pub(super) const UNCONFIRMED: &str =
    "CLUSTERDOWN no majority of the nodes answers in time, so the read was not executed; try again";

/// The reply to a proxy that sends a command for all groups without `INSLOT`.
pub(super) const ONLY_ONE_SHARD: &str =
    "ERR the proxy did not know yet that the database is sharded; repeat the command";

/// The store that a request needs.
enum Target {
    /// It touches no data.
    Current,
    /// The store of this slot.
    Slot(u16, Need),
    /// It names no key, and so concerns the shard that clients see on this node. The current store
    /// will not do, because an earlier read may have chosen a replica of another node's shard.
    Own(Need),
}

/// Returns whether a command concerns all keys of the node in a sharded database.
pub(super) fn spans_slots(command: &Command) -> bool {
    command.has(Trait::SpansSlots)
}

/// Returns the reply to a read that has timed out. It blames the majority only if this replica is
/// not known to be the cause.
fn unconfirmed(store: &Store) -> Miss {
    let is_full = store.is_disk_full() && !store.is_leader();
    match store.fitness().fault().or(is_full.then_some(Fault::FullDisk)) {
        None | Some(Fault::NoLeader) => Miss::unavailable(UNCONFIRMED),
        Some(fault) => Miss::unavailable(format!("CLUSTERDOWN {}; ask another node", fault.text())),
    }
}

impl Connection {
    /// Selects the store for the current request. Returns a step if it cannot be executed there
    /// now.
    pub(super) fn route_request(&mut self, id: CommandId) -> Option<Step> {
        let command = id.command();
        let args = self.input.args();
        let is_collecting = self.is_collecting();
        let route = &self.state.route;
        let in_transaction = self.state.session.in_transaction();
        // A proxy wraps these commands in `INSLOT`, unless it took the database for unsharded.
        let needs_all_groups = || spans_slots(command) || command.changes_functions(args);
        if self.state.is_proxied && route.is_sharded() && needs_all_groups() {
            return Some(self.refuse(ONLY_ONE_SHARD));
        }

        let is_broadcast = command.has(Trait::Publishes) && !command.has(Trait::ShardChannels);
        let is_wide = route.is_sharded() && (spans_slots(command) || is_broadcast);
        let complete = if is_wide && spans_slots(command) {
            route.check_all(&self.server, command.is_write())
        } else {
            Ok(())
        };
        if is_wide && !in_transaction && complete.is_ok() {
            let everywhere = Next::Everywhere(OwnedArgs::new(args.from(0)));
            return Some(if is_collecting {
                Step::CommitFirst
            } else if self.server.is_paused(command.is_write()) {
                Step::Paused
            } else {
                self.defer(id, everywhere)
            });
        }
        let found = complete.and_then(|()| self.target(command, args)).and_then(|target| {
            Ok(match target {
                Target::Current => None,
                Target::Slot(slot, need) if route.covers(slot, need) => None,
                // The group may have executed the request before the slot left it.
                Target::Slot(slot, need) if self.state.lane.is_repeated() => {
                    Some((route.find_for_repetition(&self.server, slot, need)?, None))
                }
                Target::Slot(slot, need) => {
                    Some((route.find(&self.server, slot, need)?, Some(need)))
                }
                Target::Own(need) => Some((route.find_own(&self.server, need)?, None)),
            })
        });
        match found {
            Ok(None) => None,
            Ok(Some((store, _))) if is_collecting && !route.is_at(&store) => {
                Some(Step::CommitFirst)
            }
            Ok(Some((store, need))) => {
                self.enter(store, need);
                self.state.route.stop_waiting();
                None
            }
            Err(_) if is_collecting => Some(Step::CommitFirst),
            // The slot has left since `enter_own_replica`, so the proxy takes the next attempt.
            Err(_) if self.state.proxy.is_some() && command.has_data() => Some(Step::Wait),
            Err(miss) if miss.is_transient && self.state.route.may_wait(&self.server) => {
                Some(Step::Wait)
            }
            Err(miss) if miss.cause == Cause::Moved && self.prefers_to_reconnect() => {
                Some(Step::Leave)
            }
            Err(miss) => {
                // A redirected `EXEC` ends its transaction, and the client needs the plain error.
                if command.has(Trait::Commits) {
                    self.state.session.end_transaction(&self.client);
                }
                Some(self.refuse_with(miss))
            }
        }
    }

    /// Sends the client of a removed node elsewhere, without executing its request. A client of
    /// Redis Cluster needs `MOVED`, because it would only reconnect to this node otherwise. That
    /// reveals no more than `CLUSTER SLOTS`.
    pub(super) fn redirect_from_removed_node(&mut self) -> Step {
        let ClientState { route, proxy, is_proxied, session, .. } = &self.state;
        if !route.is_sharded() || proxy.is_some() || *is_proxied || session.in_transaction() {
            return Step::Leave;
        }

        let command = match self.admit() {
            Ok(id) => id.command(),
            Err(step) => return step,
        };
        if let Ok(Target::Slot(slot, need)) = self.target(command, self.input.args())
            && let Err(miss) = self.state.route.find(&self.server, slot, need)
            && miss.cause == Cause::Moved
            && !self.prefers_to_reconnect()
        {
            return self.refuse_with(miss);
        }
        Step::Leave
    }

    /// Returns whether a replica on this node can execute the current request, which is a data
    /// command of a client with a proxy. It selects that replica.
    pub(super) fn enter_own_replica(&mut self, command: &Command) -> bool {
        // `READONLY` has no effect on `forward-port`, and another node may be able to confirm a read.
        let ClientState { route, reads_stale, is_forward_port, database, .. } = &self.state;
        if *reads_stale && *is_forward_port || matches!(self.reads.confirmation(), Some(Err(_))) {
            return false;
        }
        if !route.division().is_divided() {
            return route.is_direct() && route.is_serving();
        }

        let args = self.input.args();
        let target = if route.is_sharded() {
            self.target(command, args).ok()
        } else {
            let slots = route.division().slots_of(*database, command, args);
            (!slots.are_several).then(|| Target::Slot(slots.first.unwrap_or(0), Need::Replica))
        };
        let Some(Target::Slot(slot, need)) = target else { return false };
        if route.covers(slot, need) {
            return true;
        }

        let found = if route.is_sharded() {
            route.find(&self.server, slot, need).ok()
        } else {
            route.find_replica(&self.server, slot)
        };
        let Some(store) = found else { return false };

        // The proxy uses several groups at once, whereas a connection would use one after another.
        if route.has_chosen_other(&store) || self.is_collecting() && !route.is_at(&store) {
            return false;
        }
        self.enter(store, Some(need));
        true
    }

    /// Returns whether this node's replica of an unsharded database has left since the client
    /// connected. Such a client may not follow redirections, but it does reconnect.
    fn prefers_to_reconnect(&self) -> bool {
        self.state.route.was_direct() && self.state.proxy.is_none() && !self.state.is_proxied
    }

    fn target(&self, command: &Command, args: Args<'_>) -> Result<Target, Miss> {
        let route = &self.state.route;
        let session = &self.state.session;
        let is_data = command.has_data();
        let is_subscription = command.has(Trait::Subscribes) || command.has(Trait::Unsubscribes);
        // With a proxy, feeds bring the messages that no replica on this node does. Sentinel's
        // events need no replica.
        if is_subscription && (self.state.proxy.is_some() || self.state.is_sentinel) {
            return Ok(Target::Current);
        }
        if !route.is_sharded() {
            let needs_store = is_data || is_subscription;
            let slot = slot_of_command(command, args).ok().flatten();
            let slot = slot.filter(|_| !route.division().is_spread()).unwrap_or(0);
            return Ok(if needs_store || command.has(Trait::Watches) {
                Target::Slot(slot, Need::Replica)
            } else {
                Target::Current
            });
        }

        if command.has(Trait::UnshardedOnly) {
            let name = command.name.to_uppercase();
            return Err(Miss::denied(format!("ERR {name} is not allowed in cluster mode")));
        }
        if numbered::inner_command(command, args).is_some_and(|(inner, _)| spans_slots(inner)) {
            return Err(Miss::denied(
                "ERR a numbered request cannot span the slots of a sharded database",
            ));
        }
        let is_wide =
            spans_slots(command) || session.queues(command) && command.changes_functions(args);
        if is_wide && self.server.serving(route.database()).len() > 1 {
            return Err(Miss::denied(
                "ERR this node leads several groups, which one transaction cannot span",
            ));
        }

        let (slot, writes) = if command.has(Trait::Commits) {
            (session.slot()?, session.commits_writes(command))
        } else {
            (slot_of_command(command, args)?, command.may_write())
        };
        let need = if writes {
            Need::Write
        } else if self.state.reads_stale || command.has(Trait::Subscribes) {
            Need::Replica
        } else {
            Need::Leader
        };

        let has_data =
            || writes || self.state.is_proxied || !self.server.serving(route.database()).is_empty();
        Ok(match slot {
            Some(slot) => Target::Slot(slot, need),
            None if is_data || command.has(Trait::Commits) && has_data() => Target::Own(need),
            None => Target::Current,
        })
    }

    /// Counts the current request, and leaves its execution to `next`.
    fn defer(&mut self, id: CommandId, next: Next) -> Step {
        self.count_call(id);
        self.show_to_monitors(self.input.args());
        Step::Next { next, is_muted: self.state.take_muting() }
    }

    /// Makes `store` the current store. The write batch must be empty if that is a change.
    pub(super) fn enter(&mut self, store: Arc<Store>, need: Option<Need>) {
        let is_change = !self.state.route.is_at(&store);
        self.state.route.enter(store, need);
        if is_change {
            self.forget_state();
        }
    }

    /// Pauses a request that waits for its slot, and then looks at the cluster afresh.
    pub(super) async fn wait_for_route(&mut self) {
        self.send_what_fits();
        self.reads.release_view();
        tokio::time::sleep(WAIT_SLICE).await;
        self.refresh_route();
    }

    /// Routes the rest of the pipeline by the present map.
    pub(super) fn refresh_route(&mut self) {
        self.is_route_stale = false;
        self.state.route.begin(&self.server);
        self.forget_state();
    }

    /// Waits until the current store serves `slot` again, for a command that cannot change its
    /// store.
    ///
    /// # Errors
    ///
    /// The redirection or the error for the client.
    pub(super) async fn wait_for_slot(&mut self, slot: u16) -> Result<(), Miss> {
        loop {
            if !self.state.route.may_wait(&self.server) {
                return Err(Miss::moving(slot));
            }
            tokio::time::sleep(WAIT_SLICE).await;
            let route = &self.state.route;
            match route.find(&self.server, slot, Need::Leader) {
                Ok(store) if route.is_at(&store) => return Ok(()),
                Ok(_) => return Err(route.moved_here(&self.server, slot)),
                Err(miss) if miss.is_transient => {}
                Err(miss) => return Err(miss),
            }
        }
    }

    /// Like [`wait_for_slot`](Self::wait_for_slot), after a group has refused a request.
    pub(super) async fn wait_until_open(&mut self, closed: Closed) -> Result<(), Miss> {
        // The slot may well be open, if the request was planned by older rules.
        if !closed.is_sealed && !self.state.route.is_sharded() {
            return Err(moved_elsewhere(closed.slot));
        }
        self.wait_for_slot(closed.slot).await
    }

    /// Waits until this node's state is recent enough for all reads received so far.
    pub(super) async fn confirm_read(&self) -> Result<(), Miss> {
        let store = self.state.route.get().ok_or_else(|| Miss::unavailable(NO_REPLICA))?;
        let group = store.group();
        let retry = Retry::within(self.server.write_timeout());
        let mut error = None;
        let confirmed = async {
            loop {
                match group.confirm_read().await {
                    // A stopping node has no time to wait for an election.
                    result if self.server.shutdown.is_asked() => return result,
                    Err(refusal) if refusal.is_due_to_election() => error = Some(refusal),
                    result => return result,
                }
                retry.pause().await;
            }
        };
        let outcome = store.await_read(self.server.write_timeout(), confirmed).await;
        match outcome {
            Some(result) => {
                result.map_err(|refusal| Miss::of_refusal(&self.server, Some(group), &refusal))
            }
            None => Err(error.map_or_else(|| unconfirmed(store), |refusal| Miss::from(&refusal))),
        }
    }

    /// Like [`confirm_read`](Self::confirm_read), unless a read needs no confirmation.
    pub(super) async fn make_readable(&self) -> Result<(), Miss> {
        if self.is_readable() { Ok(()) } else { self.confirm_read().await }
    }

    /// Whether a read needs no confirmation. After `READONLY`, a state of bounded age is enough.
    pub(super) fn is_readable(&self) -> bool {
        // A value that is older than a watch would defeat it.
        let ClientState { reads_stale, session, proxy, .. } = &self.state;
        let is_watching =
            || session.is_watching() || proxy.as_ref().is_some_and(|proxy| proxy.is_watching());
        let max_age_us = if *reads_stale && !is_watching() {
            self.server.live.stale_read_max_us.load(Ordering::Relaxed)
        } else {
            0
        };
        let max_age = Duration::from_micros(max_age_us);
        self.state.route.get().is_some_and(|store| store.group().is_readable(max_age))
    }
}
