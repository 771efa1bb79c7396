//! [`Waiting`]: the calls of a node that has no cluster map, until it gets one. A *call* is one
//! request and one answer on the peer port. `Joining` runs this code on its thread, and saves the
//! resulting `Outcome`.
//!
//! The *deciding task* repeats these steps:
//!
//! 1. It calls each node in the setting `join`, and any member that has recently called this node.
//! 2. The rules in `strandline_replication::cluster::joining` decide from the replies.
//! 3. The task asks a member for admission, founds a cluster, or records why it must wait.
//!
//! That one task makes all outgoing calls and all decisions, so the node cannot end up in two
//! clusters. The tasks that answer incoming calls only update the shared `Notes` or queue a request
//! for it.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use strandline_replication::cluster::joining::{
    Answer, Applicant, Call, Decision, FOUNDING_DELAY_US, Introduction, NoReply, Purpose, Replies,
    Standing, Trigger, Verdict, decide, decide_when_called, first_map,
};
use strandline_replication::cluster::{ClusterMap, NodeEntry, SlotSet};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};

use super::single_servers::SingleServers;
use crate::introduction::{ADMISSION_TIMEOUT, Caller, LOOK_TIMEOUT};
use crate::platform::clock::{self, Instant, Randomness};
use crate::platform::task::JoinSet;
use crate::sync::lock;
use crate::transport::{Greeter, Greeting, NO_NODE, link};
use crate::{ClusterId, NodeId, NodeInfo};

/// The pause between rounds of calls. It is short at first, when the other nodes are starting too.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_millis(500);

const FOUNDING_DELAY: Duration = Duration::from_micros(FOUNDING_DELAY_US);

/// A cluster that has called is remembered for this long. Its members call twice a second.
const CONTACT_VALID: Duration = Duration::from_secs(5);

/// A reason for waiting is logged as a warning once the node has waited for this long.
const WARNING_DELAY: Duration = Duration::from_secs(2);

/// The most requests that wait for the deciding task.
const REQUESTS_MAX: usize = 16;

const NO_LIST: &str = "it waits for CLUSTER MEET or for its slots";

/// How a node has got its first map. The first two fields are its id and that map.
#[derive(Debug)]
pub(super) enum Outcome {
    /// The last field has the other founders that hold parts of a restore, by the part's number.
    Founded(NodeId, ClusterMap, BTreeMap<u16, NodeId>),
    Admitted(NodeId, ClusterMap),
}

/// Why a request has not made the node a member.
#[derive(Debug)]
pub(super) enum Setback {
    /// Trying again in a moment may help.
    Busy(String),
    Refused(String),
}

/// A request to the deciding task. Its responder is dropped if the node becomes a member.
#[derive(Debug)]
pub(super) enum Request {
    /// `cluster init`.
    Init(oneshot::Sender<Setback>),
    /// One attempt of `CLUSTER MEET` with the node at this peer address.
    Meet(String, oneshot::Sender<Setback>),
    /// The notes have changed.
    Review,
}

/// A member that has called this node, or that this node has met.
#[derive(Clone, Debug)]
struct Contact {
    address: String,
    /// The member that the cluster expects at this node's address.
    expects: Option<(ClusterId, NodeId)>,
    time: Instant,
}

/// The inputs of the deciding task, apart from the replies to its own calls.
#[derive(Debug)]
struct Notes {
    applicant: Applicant,
    contact: Option<Contact>,
    /// Whether the node is asking for admission, or has got its map. Its slots are then fixed.
    is_applying: bool,
    /// Whether the node must found a cluster alone, because it has been given all slots or another
    /// waiting node has sent it `CLUSTER MEET`.
    must_found: bool,
}

impl Notes {
    fn contact(&self) -> Option<&Contact> {
        self.contact.as_ref().filter(|contact| contact.time.elapsed() < CONTACT_VALID)
    }
}

/// The state that the deciding task shares with the node's owner and with the tasks that answer.
#[derive(Debug)]
pub(super) struct Waiting {
    caller: Arc<Caller>,
    servers: SingleServers,
    notes: Mutex<Notes>,
    requests: mpsc::Sender<Request>,
    started: Instant,
}

impl Waiting {
    pub(super) fn new(
        caller: Arc<Caller>,
        mut applicant: Applicant,
        servers: SingleServers,
    ) -> (Arc<Waiting>, mpsc::Receiver<Request>) {
        applicant.reason = "it has not called the listed nodes yet".into();
        let notes = Notes { applicant, contact: None, is_applying: false, must_found: false };

        let (requests, received) = mpsc::channel(REQUESTS_MAX);
        let waiting = Waiting {
            caller,
            servers,
            notes: Mutex::new(notes),
            requests,
            started: Instant::now(),
        };
        (Arc::new(waiting), received)
    }

    pub(super) fn reason(&self) -> String {
        lock(&self.notes).applicant.reason.clone()
    }

    /// Passes a request to the deciding task. If that has ended, the request is dropped.
    pub(super) fn submit(&self, request: Request) -> Result<(), Setback> {
        match self.requests.try_send(request) {
            Err(mpsc::error::TrySendError::Full(_)) => Err(Setback::Busy("it is busy".into())),
            _ => Ok(()),
        }
    }

    /// Makes the deciding task look at the notes. One that is busy does so anyway.
    fn wake(&self) {
        let _ = self.submit(Request::Review);
    }

    /// Sets the slots that the node brings, unless it is on its way into a cluster. A node with all
    /// slots needs no other, and founds a cluster.
    pub(super) fn claim(&self, slots: SlotSet) -> bool {
        let mut notes = lock(&self.notes);
        if notes.is_applying || notes.must_found {
            return false;
        }

        notes.must_found = slots == SlotSet::all() && may_found(&notes);
        notes.applicant.slots = slots;
        self.wake();
        true
    }

    fn standing(&self) -> Standing {
        let notes = lock(&self.notes);
        let expected = notes.contact().and_then(|contact| contact.expects);
        let replaces = notes.applicant.replaces.or(expected);
        Standing::Waiting(Applicant { replaces, ..notes.applicant.clone() })
    }

    fn introduce(&self) -> Introduction {
        self.caller.introduce(self.standing())
    }

    /// Runs the deciding task until the node has a map. With `must_init`, the node founds a cluster
    /// alone as soon as the rules allow it.
    pub(super) async fn run(
        self: Arc<Self>,
        mut requests: mpsc::Receiver<Request>,
        must_init: bool,
    ) -> Outcome {
        let mut request = Request::Review;
        let mut warned_about = String::new();
        loop {
            let trigger = if must_init { Trigger::Init } else { Trigger::Periodic };
            let (step, responder) = match request {
                _ if lock(&self.notes).must_found => (self.found_for_meeting().await, None),
                Request::Review => (self.review(trigger).await, None),
                Request::Init(responder) => (self.review(Trigger::Init).await, Some(responder)),
                Request::Meet(address, responder) => (self.meet(&address).await, Some(responder)),
            };

            match (step, responder) {
                (Ok(outcome), _) => {
                    lock(&self.notes).is_applying = true;
                    return outcome;
                }
                // The requester may have given up.
                (Err(setback), Some(responder)) => drop(responder.send(setback)),
                (Err(Setback::Busy(reason) | Setback::Refused(reason)), None) => {
                    self.explain(reason, &mut warned_about);
                }
            }

            // The pause is 5% of the time waited so far: 50 ms for the first second, and 500 ms
            // after ten seconds.
            let pause = (self.started.elapsed() / 20).clamp(PAUSE_MIN, PAUSE_MAX);
            request =
                timeout(pause, requests.recv()).await.ok().flatten().unwrap_or(Request::Review);
        }
    }

    fn explain(&self, reason: String, warned_about: &mut String) {
        if reason != *warned_about && reason != NO_LIST && self.started.elapsed() > WARNING_DELAY {
            tracing::warn!("this node has no cluster yet: {reason}");
            warned_about.clone_from(&reason);
        }
        lock(&self.notes).applicant.reason = reason;
    }

    /// Calls the listed nodes and the current contact. Then joins or founds a cluster, if their
    /// replies allow it.
    async fn review(self: &Arc<Self>, trigger: Trigger) -> Result<Outcome, Setback> {
        // An existing cluster may have this address in its map without being in this node's list.
        // Give its members time to call before founding another cluster.
        if trigger == Trigger::Init {
            sleep(FOUNDING_DELAY.saturating_sub(self.started.elapsed())).await;
        }
        let may_found = self.started.elapsed() >= FOUNDING_DELAY;
        let mut replies = self.call_known_nodes().await;

        // The contact may have expired during the calls. Its cluster has then stopped calling this
        // address, so ignore its reply unless it is a listed node.
        let own = self.introduce();
        if lock(&self.notes).contact().is_none() {
            replies.retain(|address, _| self.caller.join().contains(address));
        }

        let has_replicas = lock(&self.notes).applicant.replaces.is_some();
        let decision = if has_replicas {
            decide(&own, &replies, trigger)
        } else {
            let waited_us = u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX);
            decide_when_called(&own, &replies, trigger, waited_us)
        };

        // The rules see only the answers on peer ports. A server that is running without a cluster
        // has no peer port, so look for it separately.
        let is_beside_cluster = replies.values().flatten().any(|node| node.affiliation().is_some());
        if !is_beside_cluster && let Some(reason) = self.servers.objection(&replies, trigger).await
        {
            return Err(Setback::Refused(reason));
        }

        match decision {
            Decision::Join(members) => self.join(&members).await,
            Decision::Found(founders) if may_found => {
                self.found(&founders, &replies).map_err(Setback::Refused)
            }
            Decision::Found(_) => Err(Setback::Busy("it is about to found the cluster".into())),
            Decision::Wait(_) if trigger == Trigger::Periodic && self.is_idle(&replies) => {
                Err(Setback::Busy(NO_LIST.into()))
            }
            Decision::Wait(reason) => Err(Setback::Refused(reason)),
        }
    }

    /// Whether the node has no list, and no reason to call anybody.
    fn is_idle(&self, replies: &Replies) -> bool {
        self.caller.join().is_empty() && replies.is_empty() && may_found(&lock(&self.notes))
    }

    async fn call_known_nodes(self: &Arc<Self>) -> Replies {
        let contact = lock(&self.notes).contact().map(|contact| contact.address.clone());
        let own = self.caller.entry().peer_address;

        let mut calls = JoinSet::new();
        for address in self.caller.join().iter().cloned().chain(contact).filter(|one| *one != own) {
            let this = self.clone();
            calls.spawn(async move {
                let answer = this.call(&address, Purpose::Look, LOOK_TIMEOUT).await;
                let reply = answer.map(|answer| answer.from).map_err(|error| NoReply {
                    reason: error.to_string(),
                    is_unreachable: error.is_unreachable(),
                });
                (address, reply)
            });
        }
        calls.join_all().await.into_iter().collect()
    }

    async fn call(
        &self,
        address: &str,
        purpose: Purpose,
        within: Duration,
    ) -> Result<Answer, link::Error> {
        self.caller.call(address, NO_NODE, purpose, within, || self.standing()).await
    }

    /// Asks the members in turn, because one may be cut off from the others.
    async fn join(&self, members: &[String]) -> Result<Outcome, Setback> {
        // A node without a list can only be here because of `CLUSTER MEET`. With that purpose, it
        // keeps the slots that it has claimed.
        let purpose = if self.caller.join().is_empty() { Purpose::Meet } else { Purpose::Join };

        let mut first_setback = None;
        for address in members {
            match self.request_admission(address, purpose.clone()).await {
                Ok(outcome) => return Ok(outcome),
                Err(setback) => first_setback = first_setback.or(Some(setback)),
            }
        }

        let (Setback::Busy(reason) | Setback::Refused(reason)) =
            first_setback.expect("the decision names a member");
        Err(Setback::Refused(format!("a cluster exists, and has not admitted it: {reason}")))
    }

    async fn meet(&self, address: &str) -> Result<Outcome, Setback> {
        if lock(&self.notes).applicant.has_data {
            return Err(Setback::Refused("joining would discard the data of the new node".into()));
        }
        self.request_admission(address, Purpose::Meet).await
    }

    /// Asks the node at `address` to admit this one to its cluster.
    async fn request_admission(&self, address: &str, purpose: Purpose) -> Result<Outcome, Setback> {
        // During the call, the node must not agree to found a cluster or change its slots.
        lock(&self.notes).is_applying = true;
        let answer = self.call(address, purpose, ADMISSION_TIMEOUT).await;

        let mut notes = lock(&self.notes);
        let setback = match answer.map(|answer| (answer.from.standing, answer.verdict)) {
            Ok((_, Verdict::Admitted { node, map })) => return Ok(Outcome::Admitted(node, *map)),
            Ok((_, Verdict::Refused(reason))) => Setback::Refused(reason),
            Ok((_, Verdict::Busy(reason))) => Setback::Busy(reason),
            Ok((Standing::Waiting(_), _)) => {
                // The other node is founding a cluster for this one, which must not found its own.
                let address = address.to_owned();
                notes.contact = Some(Contact { address, expects: None, time: Instant::now() });
                Setback::Busy("the other node is founding a cluster".into())
            }
            Ok(_) => Setback::Refused("it was removed from its cluster, or is fenced".into()),
            Err(error) => Setback::of(&error),
        };
        notes.is_applying = false;
        Err(setback)
    }

    fn found(&self, founders: &[NodeEntry], replies: &Replies) -> Result<Outcome, String> {
        let own = self.caller.entry();
        let position = founders.iter().position(|founder| {
            founder.directory == own.directory && founder.peer_address == own.peer_address
        });
        // `first_map` numbers the founders from 1, in this order.
        let own = NodeId(1 + position.expect("this node is a founder") as u64);

        let holders = (1..).map(NodeId).zip(founders).filter_map(|(id, founder)| {
            let node = replies.get(&founder.peer_address)?.as_ref().ok()?;
            Some((node.applicant()?.part?.number, id))
        });

        let settings = lock(&self.notes).applicant.settings;
        let map = first_map(new_cluster_id(), clock::now_ms(), founders, &settings);
        Ok(Outcome::Founded(own, map.map_err(|error| error.to_string())?, holders.collect()))
    }

    /// Founds a cluster with this node as its only member, and with the slots that it has claimed.
    async fn found_for_meeting(&self) -> Result<Outcome, Setback> {
        // A cluster that has this address in its map needs a moment to call it.
        sleep(FOUNDING_DELAY.saturating_sub(self.started.elapsed())).await;
        let mut notes = lock(&self.notes);
        if !may_found(&notes) {
            notes.must_found = false;
            return Err(Setback::Busy("a cluster expects a member at its address".into()));
        }

        let applicant = &notes.applicant;
        let map =
            applicant.first_map_with_slots(new_cluster_id(), clock::now_ms(), &self.caller.entry());
        Ok(Outcome::Founded(NodeId(1), map, BTreeMap::new()))
    }

    /// Decides the answer to a call from another node.
    async fn judge(&self, call: Call) -> Verdict {
        if let Some(refusal) = self.caller.check_password(&call, None).await {
            return refusal;
        }

        let is_dialled = call.has_dialled(&self.caller.entry());
        let Call { from, purpose, .. } = call;
        match (from.standing, purpose) {
            // A cluster expects its member `id` at this address, for example because this node has
            // lost its disk. Remember the caller, so that the next review calls it back.
            (Standing::Member(member), Purpose::Link(id)) if is_dialled => {
                let expects = Some((member.cluster, id));
                let contact =
                    Contact { address: from.entry.peer_address, expects, time: Instant::now() };
                if lock(&self.notes).contact.replace(contact).is_none() {
                    self.wake();
                }
                Verdict::Noted
            }
            // A member has been told to meet this node, which now asks it for admission.
            (Standing::Member(_), Purpose::Meet) => {
                let (responder, setback) = oneshot::channel();
                let _ = self.submit(Request::Meet(from.entry.peer_address, responder));
                match setback.await {
                    Ok(Setback::Refused(reason)) => Verdict::Refused(reason),
                    Ok(Setback::Busy(reason)) => Verdict::Busy(reason),
                    Err(_) => Verdict::Noted,
                }
            }
            (Standing::Waiting(other), Purpose::Meet) => self.judge_meeting(&other),
            _ => Verdict::Noted,
        }
    }

    /// Answers `CLUSTER MEET` from another waiting node. The node that is called founds the
    /// cluster, and the caller then joins it. All nodes can therefore meet the same node at once,
    /// which is what `redis-cli --cluster create` makes them do.
    fn judge_meeting(&self, other: &Applicant) -> Verdict {
        let mut notes = lock(&self.notes);
        if !notes.applicant.settings.is_sharded {
            return Verdict::Refused(
                "it has cluster support disabled; set cluster-enabled yes".into(),
            );
        }
        if !self.caller.join().is_empty() || notes.applicant.has_data {
            return Verdict::Refused(format!("it has no cluster yet: {}", notes.applicant.reason));
        }
        if let Some(slot) = notes.applicant.slots.intersection(&other.slots).iter().next() {
            return Verdict::Refused(format!("Slot {slot} is already busy"));
        }
        if notes.is_applying || !may_found(&notes) {
            return Verdict::Busy("it is joining a cluster itself".into());
        }

        notes.must_found = true;
        self.wake();
        Verdict::Noted
    }
}

impl Setback {
    /// Classifies a failed call. A closed or reset connection is worth another try, because a
    /// waiting node closes its connections when it becomes a member.
    pub(super) fn of(error: &link::Error) -> Setback {
        let was_interrupted = match error {
            link::Error::Closed { .. } => true,
            link::Error::Io { source, .. } => {
                matches!(source.kind(), ErrorKind::ConnectionReset | ErrorKind::BrokenPipe)
            }
            _ => false,
        };
        if was_interrupted {
            Setback::Busy(error.to_string())
        } else {
            Setback::Refused(error.to_string())
        }
    }
}

/// Whether the node is empty, and knows of no cluster that it should join instead.
fn may_found(notes: &Notes) -> bool {
    notes.contact().is_none() && notes.applicant.replaces.is_none() && !notes.applicant.has_data
}

/// Returns a random id of 53 bits, which a JSON number and a TOML integer hold exactly. It is never
/// 0, which means "no cluster" in the handshake of a call.
fn new_cluster_id() -> ClusterId {
    ClusterId((Randomness::new().draw() >> 11).max(1))
}

impl Greeter for Waiting {
    fn answer(self: Arc<Self>, request: Vec<u8>, local: IpAddr) -> Greeting<Option<Vec<u8>>> {
        Box::pin(async move {
            let call = self.caller.receive(&request, local)?;
            let is_own = call.from.run_id == self.caller.run_id();
            let verdict = if is_own { Verdict::Noted } else { self.judge(call).await };
            Some(Answer { from: self.introduce(), verdict }.encode())
        })
    }

    fn approve(self: Arc<Self>, _: NodeInfo) -> Greeting<Result<bool, link::Error>> {
        Box::pin(std::future::ready(Ok(false)))
    }
}
