//! Makes and answers the calls of a node that is a cluster member.
//!
//! A *call* is one request and one answer on a connection of its own. Each side introduces itself
//! with its cluster, node id and addresses, and with its *run id*, a random number that identifies
//! the process. A *link* is the lasting connection that carries Raft's messages.
//!
//! | purpose of the call | what the member that is called does |
//! |---|---|
//! | `Look` | It only introduces itself. |
//! | `Link` | It checks the caller's identity. A member makes this call before it opens a link. |
//! | `Join`, `Meet` | It admits the caller, which has no cluster yet. |
//! | `Compare` | It tells whether its replica of a group has an entry of the caller's removed one. |
//!
//! A call or its answer can prove that this node's directory must not be used: it is a clone, was
//! rolled back or replaced, or belongs to a second cluster at the same addresses. The node then
//! *fences* itself, which means that it stops serving for good. The rules are in
//! [`joining`](strandline_replication::cluster::joining).
//!
//! The transport uses `Calls` through the trait `Greeter`: `answer` handles each incoming call, and
//! `approve` runs before each link is dialed.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use strandline_replication::cluster::joining::{
    self, Admission, Affiliation, Answer, Applicant, Call, Duplicates, Introduction, Processes,
    Purpose, Rivalry, Sighting, Standing, Verdict,
};
use strandline_replication::cluster::{ChangeError, ClusterMap, ControlInput, Health};
use strandline_replication::group::{GroupId, NodeId, NodeInfo};
use strandline_replication::{CommitPoint, Comparison};
use tokio::sync::{OnceCell, oneshot};
use tokio::time::timeout;

use super::Mailboxes;
use super::control::{Control, KEEP_DIRECTORY};
use super::mailbox::Query;
use super::positions::Positions;
use crate::introduction::{Caller, LOOK_TIMEOUT};
use crate::platform::clock::steady_us;
use crate::sync::lock;
use crate::transport::link::Error;
use crate::transport::{Greeter, Greeting};

/// The wait for an answer from a node's former address, where usually nothing runs any more.
const FORMER_ADDRESS_TIMEOUT: Duration = Duration::from_secs(1);

/// The conflict of a removed replica is reported for this long after its node has last called.
const DEPARTED_VALID_US: u64 = 30_000_000;

/// The state with which a member makes and answers calls.
#[derive(Debug)]
pub(crate) struct Calls {
    own: NodeId,
    pub(crate) caller: Arc<Caller>,
    control: Arc<Control>,
    mailboxes: Arc<Mailboxes>,
    pub(crate) positions: Positions,
    /// For each peer, the one process that this node accepts under that peer's id.
    processes: Mutex<Processes>,
    /// The peers that refuse this node because they hear another process with its id.
    duplicates: Mutex<Duplicates>,
    /// The conflict that each peer has reported in its last answer. It outlasts the peer's process.
    diverged: Mutex<BTreeMap<NodeId, String>>,
    /// The conflict of each node whose removed replica differs from its group, and when that node
    /// last asked. It may not be in the map, so this node does not call it.
    departed: Mutex<BTreeMap<NodeId, (String, u64)>>,
    /// The peer address that the map had for this node at its start, if it has another now.
    former_address: Option<String>,
    has_called_former_address: OnceCell<()>,
}

impl Calls {
    pub(crate) fn new(
        own: NodeId,
        caller: Arc<Caller>,
        control: Arc<Control>,
        mailboxes: Arc<Mailboxes>,
        positions: Positions,
    ) -> Self {
        let recorded =
            control.map().and_then(|map| Some(map.nodes.get(&own)?.peer_address.clone()));
        Calls {
            own,
            former_address: recorded.filter(|address| *address != caller.entry().peer_address),
            has_called_former_address: OnceCell::new(),
            caller,
            control,
            mailboxes,
            positions,
            processes: Mutex::default(),
            duplicates: Mutex::default(),
            diverged: Mutex::default(),
            departed: Mutex::default(),
        }
    }

    /// Records a heartbeat or another sign that the process of `peer` is running.
    pub(super) fn hear(&self, peer: NodeId) {
        lock(&self.processes).hear(peer, steady_us());
    }

    pub(super) fn disconnect(&self, peer: NodeId) {
        lock(&self.processes).disconnect(peer);
    }

    /// See [`Node::diverged`](crate::Node::diverged).
    pub(crate) fn diverged(&self) -> BTreeMap<NodeId, String> {
        let map = self.control.map();
        let mut diverged = lock(&self.diverged);
        diverged.retain(|peer, _| map.as_ref().is_some_and(|map| map.nodes.contains_key(peer)));

        let own = self.control.conflict().map(|conflict| (self.own, conflict.to_owned()));
        let mut departed = lock(&self.departed);
        departed.retain(|_, (_, asked_us)| steady_us() < *asked_us + DEPARTED_VALID_US);

        let departed = departed.iter().map(|(node, (conflict, _))| (*node, conflict.clone()));
        departed.chain(diverged.clone()).chain(own).collect()
    }

    /// Remembers whether `peer` has stopped because its committed log conflicts with its group's.
    fn note_conflict(&self, peer: NodeId, verdict: &Verdict) {
        let mut diverged = lock(&self.diverged);
        let Verdict::Diverged(conflict) = verdict else {
            lock(&self.departed).remove(&peer);
            diverged.remove(&peer);
            return;
        };

        if diverged.insert(peer, conflict.clone()).is_none() {
            tracing::error!("node {peer} is fenced: {conflict}");
        }
    }

    /// Fences the node if its directory is behind what a peer has seen. Returns whether it is.
    pub(crate) fn fence_if_rolled_back(&self) -> bool {
        let Some(finding) = self.positions.find_rollback() else { return false };
        self.control.fence(format!(
            "its directory was rolled back, for example to a snapshot of the machine: {finding}; \
             {KEEP_DIRECTORY}"
        ));
        true
    }

    /// Fences this node if it has started at a new address while another process still runs with
    /// the same id at the old one. The check runs once, and the node must neither serve nor open
    /// links before it has finished. It cannot be left to the peers: a cluster of one node has
    /// none, and a peer that has just restarted does not know which process came first.
    pub(crate) async fn fence_if_cloned(&self) {
        let Some(address) = &self.former_address else { return };
        let check = || async {
            let Standing::Member(own) = self.standing() else { return };
            let call = self.call(address, Purpose::Look, FORMER_ADDRESS_TIMEOUT);
            let Ok(Ok(Answer { from, .. })) = timeout(FORMER_ADDRESS_TIMEOUT, call).await else {
                return;
            };

            let is_same =
                |other: &Affiliation| (other.cluster, other.node) == (own.cluster, own.node);
            if from.run_id != self.caller.run_id() && from.affiliation().is_some_and(is_same) {
                self.control.fence(format!(
                    "it is a clone: another process runs as node {} at {}; to add a node, start it \
                     with an empty directory",
                    self.own,
                    from.label()
                ));
            }
        };
        self.has_called_former_address.get_or_init(check).await;
    }

    /// Calls the node at `address`, and fences this one if the answer shows a second cluster.
    pub(crate) async fn call(
        &self,
        address: &str,
        purpose: Purpose,
        within: Duration,
    ) -> Result<Answer, Error> {
        let answer =
            self.caller.call(address, self.own, purpose, within, || self.standing()).await?;
        if answer.verdict == Verdict::Outranked {
            self.yield_to(&answer.from, false);
        }
        Ok(answer)
    }

    /// Handles the introduction of a node that has answered a call. If it is a member from which no
    /// heartbeats arrive, it may have moved, so it is dialed at the address that it announces.
    pub(crate) fn locate_silent_member(&self, other: &Introduction) {
        let Standing::Member(own) = self.standing() else { return };
        let Some(member) = other.affiliation().filter(|member| member.cluster == own.cluster)
        else {
            return;
        };

        if member.node != self.own && self.control.liveness().suspected.contains(&member.node) {
            self.control.locate(Sighting::Answered(other.entry.info(member.node)));
        }
    }

    /// Describes this node's membership, for its introduction in a call.
    fn standing(&self) -> Standing {
        let map = self.control.map().filter(|map| map.nodes.contains_key(&self.own));
        let Some(map) = map else { return Standing::Out };

        let liveness = self.control.liveness();
        let is_up = |node: &NodeId| liveness.health(*node) == Health::Up;

        // `has_leader` lets this cluster fence a rival, so it must show that the cluster is really
        // alive. A leader is not enough: a few survivors of a large cluster can still lead some of
        // its groups. A majority of the acceptors must have been heard too. `liveness` cannot tell
        // that, because it reports every node as up just after a start.
        let is_heard = |node: &&NodeId| {
            **node == self.own
                || lock(&self.processes).has_other(**node, self.caller.run_id(), steady_us())
        };
        let has_majority = 2 * map.acceptors.keys().filter(is_heard).count() > map.acceptors.len();

        Standing::Member(Affiliation {
            cluster: map.cluster,
            founded_ms: map.founded_ms,
            nodes: map.nodes.len(),
            node: self.own,
            map_version: map.version,
            history: map.history(),
            has_leader: has_majority && liveness.leaders.values().any(|leader| is_up(&leader.node)),
        })
    }

    /// Fences this node if `other` belongs to a rival cluster that takes precedence. `is_listed` is
    /// whether the map of `other` has a member at this node's address.
    fn yield_to(&self, other: &Introduction, is_listed: bool) {
        let own = self.caller.introduce(self.standing());

        // A node that has changed its address may have got one that another cluster used before,
        // and that is still in that cluster's map or `join` setting. So it yields only to a node
        // whose `join` setting is the same as its own.
        let has_moved = self.former_address.is_some()
            || self.control.map().is_some_and(|map| map.moved.contains(&self.own));
        if has_moved && !own.has_same_list(other) {
            return;
        }

        if let Some(rival) = other.affiliation()
            && joining::must_yield(&own, other, is_listed)
        {
            self.control.fence(format!(
                "it belongs to a second cluster under the same addresses: {} is a member of the \
                 larger or older cluster {}, which has a leader; writes to this node are not in that \
                 cluster; if this address has only been reused, first remove it from that cluster; \
                 {KEEP_DIRECTORY}",
                other.label(),
                rival.cluster
            ));
        }
    }

    /// Decides the answer to a call from another node.
    async fn judge(&self, call: &Call) -> Verdict {
        let map = self.control.map();
        if let Some(refusal) = self.caller.check_password(call, map.as_deref()).await {
            return refusal;
        }

        let Call { from, purpose, .. } = call;
        let own = self.caller.introduce(self.standing());
        if let Some(rivalry) = joining::find_rivalry(&own, call) {
            return self.judge_rival(call, rivalry).await;
        }
        if let Some(refusal) = joining::check_destination(&own, call) {
            return refusal;
        }
        // A fenced node has no links, so its peers can learn the cause only here.
        if let Some(conflict) = self.control.conflict()
            && *purpose == Purpose::Link(self.own)
        {
            return Verdict::Diverged(conflict.to_owned());
        }
        let Some(map) = self.control.map() else { return Verdict::Noted };

        match (&from.standing, purpose) {
            (Standing::Member(place), Purpose::Link(callee))
                if place.cluster == map.cluster && call.has_dialled_member(&own, &map) =>
            {
                self.judge_link(&map, call, place, *callee).await
            }
            (Standing::Waiting(applicant), Purpose::Join | Purpose::Meet) => {
                self.admit(map, call, applicant).await.unwrap_or_else(|refusal| refusal)
            }
            (_, Purpose::Compare { cluster, node, group, point }) if *cluster == map.cluster => {
                Verdict::Compared(self.compare(*node, GroupId(*group), *point).await)
            }
            _ => Verdict::Noted,
        }
    }

    /// Compares this node's replica of `group` with the commit point of one that has left it.
    async fn compare(&self, peer: NodeId, group: GroupId, point: CommitPoint) -> Comparison {
        let (responder, answer) = oneshot::channel();
        // A query that is refused or cannot be delivered drops the responder.
        let query = Query::Compare(point, responder);
        let _ = self.mailboxes.mailbox(group).map(|mailbox| mailbox.query(query));

        let comparison = answer.await.unwrap_or(Comparison::Unknown);
        if let Comparison::Differs(term) = comparison {
            let conflict = point.conflict(group, peer, (self.own, term)).to_string();
            if lock(&self.departed).insert(peer, (conflict.clone(), steady_us())).is_none() {
                tracing::error!("node {peer} is fenced: {conflict}");
            }
        }
        comparison
    }

    /// Answers a member of a second cluster that uses the same addresses. The call counts only if
    /// the caller also answers at its announced address. Otherwise a node of an unrelated network
    /// with equal addresses could fence this one.
    async fn judge_rival(&self, call: &Call, rivalry: Rivalry) -> Verdict {
        if let Err(reason) = self.check_address(call).await {
            tracing::debug!(caller = call.from.label(), reason, "ignored another cluster's call");
            return Verdict::Noted;
        }

        match rivalry {
            Rivalry::CalleeYields => {
                self.yield_to(&call.from, true);
                Verdict::Noted
            }
            Rivalry::CallerYields => Verdict::Outranked,
        }
    }

    /// Answers a member that wants to open a link. `place` describes the caller's membership, and
    /// `callee` is the node that the caller expects at this address.
    async fn judge_link(
        &self,
        map: &ClusterMap,
        call: &Call,
        place: &Affiliation,
        callee: NodeId,
    ) -> Verdict {
        let from = &call.from;
        let peer = place.node;
        if let Some(objection) = joining::check_link(map, from, place) {
            return objection;
        }

        // Give no verdict in two cases. If `callee` is another node, this node has merely taken
        // over its address. If the caller has this node's id, it is this node itself or a clone,
        // and only a third node can tell which of two processes came first.
        if peer == self.own || callee != self.own {
            return Verdict::Noted;
        }

        // A mistyped address would be recorded in the map, and could belong to another member.
        let known = map.nodes.get(&peer);
        let has_moved = known.is_some_and(|known| known.peer_address != from.entry.peer_address);
        if has_moved && let Err(reason) = self.check_address(call).await {
            return Verdict::Refused(reason);
        }

        let objection = lock(&self.processes).check_link(peer, from.run_id, has_moved, steady_us());
        if let Some(objection) = objection {
            if objection == Verdict::Duplicate {
                tracing::warn!(%peer, address = from.label(), "refused a second process of a running node");
            }
            return objection;
        }

        // Dial the peer at its announced address from now on. Waiting for the map would not work:
        // to change its address in the map, the peer must receive the acceptors' answers.
        self.control.locate(Sighting::Linked(from.entry.info(peer)));
        Verdict::Linked(self.positions.of_earlier_runs(peer, from.run_id))
    }

    /// Admits a node that has no cluster map. If a member has the same address, the new node
    /// replaces it and gets its id. Otherwise a change of the map adds it. `Err` holds a refusal.
    async fn admit(
        &self,
        mut map: Arc<ClusterMap>,
        call: &Call,
        applicant: &Applicant,
    ) -> Result<Verdict, Verdict> {
        let Call { from, purpose, .. } = call;
        let avoid = self.control.liveness().suspected.clone();
        let admission = |map: &ClusterMap| {
            let admission = joining::admit(map, &from.entry, applicant, purpose, &avoid);
            admission.map_err(|error| Verdict::Refused(error.to_string()))
        };
        let mut admitted = admission(&map)?;
        // Check the address before the map changes. An unreachable member would stay in it.
        self.check_address(call).await.map_err(Verdict::Refused)?;

        // Once the map lists the new node, the same rules find it at its address and return
        // `Replace` with its id. Both cases therefore continue in the same way.
        if let Admission::Add(change) = admitted {
            map = self.control.change(change).await.map_err(|error| match error {
                ChangeError::Refused(reason) => Verdict::Refused(reason.to_string()),
                error => Verdict::Busy(error.to_string()),
            })?;
            // A node that was cut off learns only now of a password that was set meanwhile.
            if let Some(refusal) = self.caller.check_password(call, Some(&map)).await {
                return Err(refusal);
            }
            admitted = admission(&map)?;
        }
        let Admission::Replace(node) = admitted else {
            return Err(Verdict::Busy("the node was removed again".into()));
        };

        // Two processes with one id could vote twice in a Paxos round for the cluster map.
        if node == self.own || lock(&self.processes).has_other(node, from.run_id, steady_us()) {
            return Err(Verdict::Busy(format!("node {node} is running, so it cannot be replaced")));
        }
        tracing::info!(%node, address = from.label(), "admitted a node with an empty directory");
        Ok(Verdict::Admitted { node, map: Box::new(ClusterMap::clone(&map)) })
    }

    /// Calls the caller back at the address that it announces, and checks that the same process
    /// answers. Trusting a wrong address could add a member that nobody can reach, displace the
    /// member that really has that address, or let a node of another network fence this one.
    async fn check_address(&self, call: &Call) -> Result<(), String> {
        let address = &call.from.entry.peer_address;
        let problem = match self.call(address, Purpose::Look, LOOK_TIMEOUT).await {
            Ok(answer) if call.is_confirmed_by(&answer.from) => return Ok(()),
            Ok(_) => "another node answers there".to_owned(),
            Err(error) => error.to_string(),
        };

        Err(format!(
            "the cluster does not reach this node at {address}, the peer address that it announces: \
             {problem}; check that address and the firewall"
        ))
    }

    /// Acts on a peer's answer to a request for a link, and returns whether to open the link.
    /// `asked_us` is when the request was made, on the steady clock.
    fn act_on_verdict(&self, peer: NodeId, verdict: Verdict, asked_us: u64) -> bool {
        let mut duplicates = lock(&self.duplicates);
        let is_clone = duplicates.record(peer, &verdict, asked_us, steady_us());
        if let Some(map) = self.control.map() {
            duplicates.retain(&map);
        }

        match verdict {
            Verdict::Linked(seen) => {
                self.positions.note_seen(&seen);
                // Open no link while any peer reports a duplicate of this node. Skip the check for
                // a rollback too: a clone usually fails it, and would be fenced with the wrong
                // cause.
                return duplicates.is_empty() && !self.fence_if_rolled_back();
            }
            Verdict::Duplicate if is_clone => self.control.fence(format!(
                "it is a clone: node {peer} hears another running process as node {}; to add a \
                 node, start it with an empty directory",
                self.own
            )),
            Verdict::Replaced => self.control.fence(format!(
                "another directory at another address has replaced it as node {}; {KEEP_DIRECTORY}",
                self.own
            )),
            Verdict::Superseded => self.control.fence_superseded(),
            // The peer's map comes from a separate `cluster recover`, and does not list this node.
            // This node's own recovery takes precedence, so it cannot adopt that map. But the peer
            // will never call a node that it does not list, and so will never fence itself. This
            // node stops instead, so that only one side serves.
            Verdict::Removed(map)
                if self.control.map().is_some_and(|own| own.supersedes(map.history())) =>
            {
                self.control.fence_superseded();
            }
            Verdict::Removed(map) => self.control.step(ControlInput::Learned(map)),
            _ => {}
        }
        false
    }
}

impl Greeter for Calls {
    fn answer(self: Arc<Self>, request: Vec<u8>, local: IpAddr) -> Greeting<Option<Vec<u8>>> {
        Box::pin(async move {
            let call = self.caller.receive(&request, local)?;
            let verdict = self.judge(&call).await;
            Some(Answer { from: self.caller.introduce(self.standing()), verdict }.encode())
        })
    }

    fn approve(self: Arc<Self>, peer: NodeInfo) -> Greeting<Result<bool, Error>> {
        Box::pin(async move {
            // A clone must be fenced before its first link, which would replace that of the
            // original.
            self.fence_if_cloned().await;
            let Standing::Member(own) = self.standing() else { return Ok(false) };

            let asked_us = steady_us();
            let answer = self.call(&peer.peer_address, Purpose::Link(peer.id), LOOK_TIMEOUT).await;
            let Answer { from, verdict } =
                answer.inspect_err(|_| lock(&self.duplicates).forget(peer.id))?;

            self.note_conflict(peer.id, &verdict);

            let identity = from.affiliation().map(|other| (other.cluster, other.node));
            if identity != Some((own.cluster, peer.id)) {
                self.control.locate(Sighting::Absent(peer.id, peer.peer_address.clone()));
            }
            if let Verdict::Refused(reason) = verdict {
                return Err(Error::Call(reason));
            }

            // Two members may have swapped their addresses.
            self.locate_silent_member(&from);
            let is_approved = self.act_on_verdict(peer.id, verdict, asked_us);
            match from.affiliation() {
                Some(other) if other.cluster != own.cluster => {
                    Err(Error::Cluster { found: other.cluster.0, expected: own.cluster.0 })
                }
                // The peer comes from a separate recovery that this node's map supersedes. It will
                // fence itself when it calls this node.
                Some(other)
                    if self.control.map().is_some_and(|map| map.supersedes(other.history)) =>
                {
                    Ok(false)
                }
                _ => Ok(is_approved),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use strandline_disk::SimulatedDisk;
    use strandline_replication::Term;
    use strandline_replication::cluster::joining::{ClusterSettings, Position, first_map};
    use strandline_replication::cluster::{
        ControlConfig, Controller, DirectoryId, Leader, Liveness, NodeEntry,
    };

    use super::*;
    use crate::transport::Security;
    use crate::transport::peers::answer_calls;
    use crate::{ClusterId, GroupId, NodeOptions};

    const OWN: NodeId = NodeId(1);

    /// Returns the map of a cluster on a:1, b:1 and c:1. A lower id makes it older.
    fn map(cluster: u64) -> ClusterMap {
        let founders = [(1, "a:1"), (2, "b:1"), (3, "c:1")].map(|(id, address)| NodeEntry {
            peer_address: address.into(),
            directory: Some(DirectoryId(id)),
            ..NodeEntry::default()
        });
        first_map(ClusterId(cluster), cluster, &founders, &ClusterSettings::default()).unwrap()
    }

    /// Returns node 1 of `map` just after its start. It leads a group, and takes all peers for up.
    fn member(dir: &Path, map: ClusterMap, address: &str, join: &str) -> Calls {
        let liveness = Liveness {
            nodes: map.nodes.keys().map(|id| (*id, Health::Up)).collect(),
            leaders: [(GroupId::FIRST, Leader { node: OWN, term: Term(1) })].into(),
            ..Liveness::default()
        };
        let position = Position { group: Position::MAP, directory: DirectoryId(1), index: 1 };
        let config = ControlConfig::new(1000, 1);
        let disk = SimulatedDisk::new(1);
        let controller = Controller::create(disk, dir, config, OWN, position.directory, map);
        let (control, _) = Control::new(&controller.unwrap(), false);
        control.set_liveness(liveness);

        let mut options = NodeOptions::new(address, address).unwrap();
        options.join = join.split_terminator(',').map(str::to_owned).collect();
        let caller = Caller::new(&options, Security::default());
        let positions = Positions::open(dir, caller.run_id(), position);
        Calls::new(OWN, Arc::new(caller), control, Arc::default(), positions)
    }

    #[test]
    fn a_leftover_node_claims_no_leader_until_it_has_heard_a_majority() {
        let dir = tempfile::tempdir().unwrap();
        let calls = member(dir.path(), map(1), "a:1", "a:1,b:1,c:1");
        let has_leader = || matches!(calls.standing(), Standing::Member(own) if own.has_leader);
        assert!(!has_leader());

        // Node 2 is heard, with the run id 0. The time `u64::MAX` cannot expire while the test
        // runs.
        assert!(lock(&calls.processes).accept(NodeId(2), 0, u64::MAX));
        assert!(has_leader());
    }

    #[test]
    fn the_objection_of_a_removed_node_prevents_no_link() {
        let dir = tempfile::tempdir().unwrap();
        // Node 3 is in the map, and node 4 is not.
        for (objector, is_approved) in [(3, false), (4, true)] {
            let calls = member(dir.path(), map(1), "a:1", "");
            lock(&calls.duplicates).record(NodeId(objector), &Verdict::Duplicate, 0, 0);
            assert_eq!(
                calls.act_on_verdict(NodeId(2), Verdict::Linked(Vec::new()), 0),
                is_approved
            );
        }
    }

    #[test]
    fn a_node_that_has_moved_yields_only_to_a_cluster_with_the_same_list() {
        let dir = tempfile::tempdir().unwrap();
        let older = member(dir.path(), map(1), "b:1", "a:1,b:1,d:1");
        assert!(lock(&older.processes).accept(NodeId(2), 0, u64::MAX));
        let older = older.caller.introduce(older.standing());

        // The map of the younger cluster has this node at a:1.
        for (address, moved, join, is_fenced) in [
            ("a:1", None, "a:1,b:1,c:1", true),
            ("d:1", None, "a:1,b:1,c:1", false),
            ("a:1", Some(OWN), "a:1,b:1,c:1", false),
            ("d:1", None, "a:1,b:1,d:1", true),
        ] {
            let map = ClusterMap { moved: moved.into_iter().collect(), ..map(2) };
            let calls = member(dir.path(), map, address, join);

            calls.yield_to(&older, true);
            assert_eq!(calls.control.fenced().is_some(), is_fenced, "{address} {moved:?} {join}");
        }
    }

    #[test]
    fn a_node_without_a_list_that_has_moved_yields_to_nobody() {
        let dir = tempfile::tempdir().unwrap();
        let older = member(dir.path(), map(1), "b:1", "");
        assert!(lock(&older.processes).accept(NodeId(2), 0, u64::MAX));
        let older = older.caller.introduce(older.standing());

        for (address, is_fenced) in [("a:1", true), ("d:1", false)] {
            let calls = member(dir.path(), map(2), address, "");
            calls.yield_to(&older, true);
            assert_eq!(calls.control.fenced().is_some(), is_fenced, "{address}");
        }
    }

    /// Two networks have the same addresses, so the call back reaches a member of the own cluster.
    #[tokio::test]
    async fn a_rival_counts_only_if_it_answers_at_its_address() {
        let dir = tempfile::tempdir().unwrap();
        for (cluster_there, is_fenced) in [(1, true), (2, false)] {
            let listener = crate::platform::net::Port::bind("127.0.0.1:0").unwrap();
            let address = listener.local_addr().unwrap().to_string();
            let [rival, neighbour] =
                [1, 2].map(|cluster| Arc::new(member(dir.path(), map(cluster), &address, "a:1")));
            assert!(lock(&rival.processes).accept(NodeId(2), 0, u64::MAX));

            let from = rival.caller.introduce(rival.standing());
            let there = if cluster_there == 1 { rival } else { neighbour };
            tokio::spawn(answer_calls(listener, Security::default(), there));

            let calls = member(dir.path(), map(2), "a:1", "a:1");
            let purpose = Purpose::Link(OWN);
            calls.judge(&Call { from, purpose, proof: Vec::new(), dialled: "a:1".into() }).await;
            assert_eq!(calls.control.fenced().is_some(), is_fenced);
        }
    }
}
