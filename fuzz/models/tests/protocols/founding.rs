//! Founding and joining: the nodes of one `join` list end up in one cluster, and keep their data.
//!
//! A new node calls the listed nodes, and decides from their replies whether to wait, to join a
//! cluster or to found one. A member that meets a rival cluster with precedence *fences* itself,
//! which means that it stops serving.
//!
//! The first model runs the real [`decide`] and [`must_yield`] on three listed nodes. A node gets
//! each reply at any time before it decides, or never, which covers delays, losses and partitions.
//! An operator empties disks, returns a member to the directory that it had before it joined, and
//! runs `cluster init`. A cluster takes writes while a majority of its voters have their directories.
//!
//! The second model runs the real [`Processes`], [`PeerPositions`] and [`Starts`] of one peer
//! against the processes that start from a member's directory and from a file-system snapshot of
//! it. The peer must not link to two of them at once, nor to one that has started behind an index
//! that the member reported earlier.

use stateright::{HasDiscoveries, Model, Property};
use strandline_replication::cluster::joining::{
    Affiliation, Applicant, Decision, Introduction, PeerPositions, Position, Processes, Replies,
    Standing, Starts, Trigger, decide, must_yield,
};
use strandline_replication::cluster::{DirectoryId, NodeEntry};
use strandline_replication::group::{ClusterId, NodeId};

use crate::{check, find_violation};

const ADDRESSES: [&str; 3] = ["a:1", "b:1", "c:1"];
const NODES: usize = ADDRESSES.len();

const ONE_CLUSTER: &str = "only `cluster init` can make a second cluster that takes writes";
const ONE_AFTER_CALL: &str = "two nodes that have called each other serve one cluster";
const DATA_KEPT: &str = "no empty cluster replaces the data of a listed node";
const RIGHTFUL: &str = "the rightful node is not fenced";
const ONE_PROCESS: &str = "a peer links to one process of a node";
const NO_ROLLBACK: &str = "a peer links to no process that is behind its reports";

/// A rule that a model breaks on purpose, by hiding or inventing evidence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    SilentNodeCountsAsEmpty,
    NodeWithDataJoins,
    OlderClusterIsIgnored,
    DeadClusterFences,
    CloneIsLinked,
    RollbackIsIgnored,
}

/// A node's actual or reported stage. Clusters are numbered in the order of their founding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Stage {
    Waiting { has_data: bool },
    Member { cluster: usize },
    Fenced,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Reply {
    stage: Stage,
    has_leader: bool,
    directory: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Node {
    stage: Stage,
    /// The number of times that the disk was emptied.
    directory: u8,
    /// Whether the directory began as a standalone store.
    had_data: bool,
    replies: [Option<Reply>; NODES],
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    nodes: [Node; NODES],
    /// The directory of each voter, by cluster.
    voters: Vec<[Option<u8>; NODES]>,
    /// The number of wipes, rollbacks and `cluster init` commands so far.
    mistakes: u8,
    has_init: bool,
    /// The property that the last action has broken.
    broken: Option<&'static str>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    /// The first node calls the second.
    Call(usize, usize),
    Decide(usize, Trigger),
    /// A cluster that takes writes makes this member a voter.
    Promote(usize),
    Wipe(usize),
    RollBack(usize),
}

#[derive(Clone, Copy, Debug)]
struct Founding {
    mistakes_max: u8,
    bug: Option<Bug>,
}

impl State {
    fn takes_writes(&self, cluster: usize) -> bool {
        let voters = &self.voters[cluster];
        let present = self.nodes.iter().zip(voters).filter(|(node, voter)| {
            node.stage == Stage::Member { cluster } && **voter == Some(node.directory)
        });
        2 * present.count() > voters.iter().flatten().count()
    }

    /// Returns the cluster of a node, if that takes writes.
    fn served_by(&self, node: usize) -> Option<usize> {
        let Stage::Member { cluster } = self.nodes[node].stage else { return None };
        self.takes_writes(cluster).then_some(cluster)
    }

    fn reply(&self, node: usize) -> Reply {
        let Node { stage, directory, .. } = self.nodes[node];
        Reply { stage, directory, has_leader: self.served_by(node).is_some() }
    }

    fn require(&mut self, property: &'static str, holds: bool) {
        self.broken = self.broken.or((!holds).then_some(property));
    }
}

fn introduce(node: usize, reply: Reply) -> Introduction {
    let standing = match reply.stage {
        Stage::Waiting { has_data } => {
            Standing::Waiting(Applicant { has_data, ..Applicant::default() })
        }
        Stage::Member { cluster } => Standing::Member(Affiliation {
            cluster: ClusterId(cluster as u64 + 1),
            founded_ms: cluster as u64,
            nodes: 1,
            node: NodeId(node as u64 + 1),
            map_version: 1,
            history: Default::default(),
            has_leader: reply.has_leader,
        }),
        Stage::Fenced => Standing::Out,
    };

    let entry = NodeEntry { peer_address: ADDRESSES[node].into(), ..NodeEntry::default() };
    Introduction { run_id: node as u64, entry, join: ADDRESSES.map(String::from).into(), standing }
}

impl Founding {
    fn has(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    /// Lets two members introduce themselves to each other. Each may then have to fence itself.
    fn call_between_members(&self, state: &mut State, pair: [usize; 2]) {
        let before = state.clone();
        let oldest = (0..before.voters.len()).find(|cluster| before.takes_writes(*cluster));

        for [own, other] in [pair, [pair[1], pair[0]]] {
            let mut heard = before.reply(other);
            heard.has_leader |= self.has(Bug::DeadClusterFences);

            // `false` leaves out the evidence of the cluster map. The equal `join` lists already
            // show that the two were meant to be one cluster.
            let yields =
                must_yield(&introduce(own, before.reply(own)), &introduce(other, heard), false);

            if yields && !self.has(Bug::OlderClusterIsIgnored) {
                state.nodes[own].stage = Stage::Fenced;

                // A node may yield only if some cluster takes writes, and its own is not the oldest
                // of those.
                state.require(RIGHTFUL, oldest.is_some() && before.served_by(own) != oldest);
            }
        }

        let [first, second] = pair.map(|node| state.served_by(node));
        state.require(ONE_AFTER_CALL, first.zip(second).is_none_or(|(one, other)| one == other));
    }

    fn decide(&self, state: &mut State, node: usize, trigger: Trigger) {
        let answers = std::mem::take(&mut state.nodes[node].replies);
        let mut heard = answers;
        let empty = Stage::Waiting { has_data: false };
        if self.has(Bug::SilentNodeCountsAsEmpty) {
            heard = heard.map(|reply| {
                reply.or(Some(Reply { stage: empty, has_leader: false, directory: 0 }))
            });
        }
        let replies: Replies = (0..NODES)
            .filter_map(|other| {
                Some((ADDRESSES[other].into(), Ok(introduce(other, heard[other]?))))
            })
            .collect();

        let mut own = state.reply(node);
        let has_data = own.stage != empty;
        if self.has(Bug::NodeWithDataJoins) {
            own.stage = empty;
        }

        match decide(&introduce(node, own), &replies, trigger) {
            Decision::Wait(_) => {}
            // The member may have changed since it answered, as if its admission had been delayed.
            Decision::Join(members) => {
                let member = ADDRESSES.iter().position(|address| *address == members[0]).unwrap();
                state.nodes[node].stage = heard[member].unwrap().stage;
                state.require(DATA_KEPT, !has_data);
            }
            Decision::Found(founders) => {
                state.has_init |= trigger == Trigger::Init;
                let holds_data = |other: usize| {
                    state.nodes[other].stage == Stage::Waiting { has_data: true }
                        || state.served_by(other).is_some()
                };
                // A node that has joined a cluster since it answered is covered by `ONE_CLUSTER`.
                let was_empty = |other: usize| answers[other].is_some_and(|one| one.stage == empty);
                let hides_data =
                    (0..NODES).any(|other| other != node && holds_data(other) && !was_empty(other));
                state.require(DATA_KEPT, state.has_init || !hides_data);

                // A founder with data is the only voter until the others have copied its data.
                let mut voters = [None; NODES];
                if founders.len() > 1 && !has_data {
                    voters = heard.map(|reply| Some(reply?.directory));
                }
                voters[node] = Some(own.directory);
                state.nodes[node].stage = Stage::Member { cluster: state.voters.len() };
                state.voters.push(voters);
            }
        }
    }
}

impl Model for Founding {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let node = |has_data| Node {
            stage: Stage::Waiting { has_data },
            directory: 0,
            had_data: has_data,
            replies: [None; NODES],
        };
        let state = |data: [bool; NODES]| State {
            nodes: data.map(node),
            voters: Vec::new(),
            mistakes: 0,
            has_init: false,
            broken: None,
        };

        // None, one or two of the nodes start with the data of a standalone store.
        [[false; NODES], [false, true, false], [false, true, true]].map(state).into()
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let may_err = state.mistakes < self.mistakes_max;
        for (at, node) in state.nodes.iter().enumerate() {
            let unheard = (0..NODES).filter(|other| *other != at && node.replies[*other].is_none());
            actions.extend(unheard.map(|other| Action::Call(at, other)));
            actions.extend(may_err.then_some(Action::Wipe(at)));

            if matches!(node.stage, Stage::Waiting { .. }) {
                actions.push(Action::Decide(at, Trigger::Periodic));
                actions.extend(may_err.then_some(Action::Decide(at, Trigger::Init)));
            } else {
                actions.push(Action::Promote(at));
                actions.extend(may_err.then_some(Action::RollBack(at)));
            }
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        match action {
            Action::Call(caller, called) => match [caller, called].map(|at| last.nodes[at].stage) {
                [Stage::Waiting { .. }, _] => {
                    state.nodes[caller].replies[called] = Some(last.reply(called))
                }
                [Stage::Member { .. }, Stage::Member { .. }] => {
                    self.call_between_members(&mut state, [caller, called]);
                }
                _ => return None,
            },
            Action::Decide(node, trigger) => {
                state.mistakes += u8::from(trigger == Trigger::Init);
                self.decide(&mut state, node, trigger);
            }
            Action::Promote(node) => {
                state.voters[last.served_by(node)?][node] = Some(last.nodes[node].directory)
            }
            // The replicas of a node that joins again are new, also after a rollback.
            Action::Wipe(at) | Action::RollBack(at) => {
                let has_data = action == Action::RollBack(at) && last.nodes[at].had_data;
                state.nodes[at] = Node {
                    stage: Stage::Waiting { has_data },
                    directory: last.nodes[at].directory + 1,
                    had_data: has_data,
                    replies: [None; NODES],
                };
                state.mistakes += 1;
            }
        }
        (state != *last).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONE_CLUSTER, |_, state: &State| {
                let writing =
                    (0..state.voters.len()).filter(|cluster| state.takes_writes(*cluster));
                state.has_init || writing.count() < 2
            }),
            Property::always(ONE_AFTER_CALL, |_, state: &State| {
                state.broken != Some(ONE_AFTER_CALL)
            }),
            Property::always(DATA_KEPT, |_, state: &State| state.broken != Some(DATA_KEPT)),
            Property::always(RIGHTFUL, |_, state: &State| state.broken != Some(RIGHTFUL)),
            Property::sometimes("all nodes serve the data of one", |_, state: &State| {
                state.nodes[1].had_data && (0..NODES).all(|node| state.served_by(node) == Some(0))
            }),
            Property::sometimes("a node is fenced", |_, state: &State| {
                state.nodes.iter().any(|node| node.stage == Stage::Fenced)
            }),
        ]
    }
}

/// The node whose directory is copied.
const NODE: NodeId = NodeId(1);
const RUNS_MAX: u64 = 3;
const INDEX_MAX: u64 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Process {
    run_id: u64,
    index_at_start: u64,
    is_linked: bool,
}

/// In the arrays here and in `CopyAction`, 0 is the original directory and 1 is its snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct CopyState {
    /// The index that the original directory has reached, and that of its snapshot.
    indexes: [u64; 2],
    starts: [Starts; 2],
    running: [Option<Process>; 2],
    /// The number of processes that have started, which also gives each its run id.
    runs: u64,
    has_snapshot_run: bool,
    is_original_fenced: bool,
    /// The highest index that was reported to the peer, and the highest before its current link.
    reported: u64,
    reported_before_link: u64,
    processes: Processes,
    positions: PeerPositions,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CopyAction {
    TakeSnapshot,
    Start(usize),
    Stop(usize),
    Link(usize),
    Write(usize),
    Report(usize),
}

/// The snapshot is a clone while the original runs, and a rollback otherwise. No heartbeat is late.
#[derive(Clone, Copy, Debug)]
struct Copies {
    bug: Option<Bug>,
}

fn position(index: u64) -> [Position; 1] {
    [Position { group: 1, directory: DirectoryId(1), index }]
}

impl Copies {
    fn link(&self, state: &mut CopyState, at: usize, process: Process) {
        // The time is always 0, so an accepted process never times out.
        if !state.processes.accept(NODE, process.run_id, 0) && self.bug != Some(Bug::CloneIsLinked)
        {
            return;
        }

        let seen = state.positions.before_run(NODE, process.run_id);
        let is_behind = state.starts[at].find_rollback(&seen).is_some();
        if is_behind && self.bug != Some(Bug::RollbackIsIgnored) {
            state.is_original_fenced |= at == 0;
            state.running[at] = None;
            state.processes.disconnect(NODE);
        } else {
            state.running[at] = Some(Process { is_linked: true, ..process });
            state.reported_before_link = state.reported;
        }
    }
}

impl Model for Copies {
    type State = CopyState;
    type Action = CopyAction;

    fn init_states(&self) -> Vec<CopyState> {
        vec![CopyState::default()]
    }

    fn actions(&self, state: &CopyState, actions: &mut Vec<CopyAction>) {
        actions.extend((!state.has_snapshot_run).then_some(CopyAction::TakeSnapshot));
        for (at, process) in state.running.iter().enumerate() {
            match process {
                None => actions.extend((state.runs < RUNS_MAX).then_some(CopyAction::Start(at))),
                Some(Process { is_linked: false, .. }) => actions.push(CopyAction::Link(at)),
                Some(_) => actions.extend(
                    [CopyAction::Stop, CopyAction::Write, CopyAction::Report]
                        .map(|action| action(at)),
                ),
            }
        }
    }

    fn next_state(&self, last: &CopyState, action: CopyAction) -> Option<CopyState> {
        let mut state = last.clone();
        match action {
            CopyAction::TakeSnapshot => {
                state.indexes[1] = last.indexes[0];
                state.starts[1] = last.starts[0].clone();
            }
            CopyAction::Start(at) => {
                state.runs += 1;
                state.has_snapshot_run |= at == 1;
                let index_at_start = last.indexes[at];
                state.starts[at].begin(state.runs, position(index_at_start)[0]);
                state.running[at] =
                    Some(Process { run_id: state.runs, index_at_start, is_linked: false });
            }
            CopyAction::Stop(at) => {
                state.running[at] = None;
                state.processes.disconnect(NODE);
            }
            CopyAction::Link(at) => self.link(&mut state, at, last.running[at]?),
            CopyAction::Write(at) => state.indexes[at] = INDEX_MAX.min(last.indexes[at] + 1),
            CopyAction::Report(at) => {
                state.positions.record(NODE, last.running[at]?.run_id, &position(last.indexes[at]));
                state.reported = last.reported.max(last.indexes[at]);
            }
        }
        (state != *last).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        fn linked(state: &CopyState) -> impl Iterator<Item = &Process> {
            state.running.iter().flatten().filter(|process| process.is_linked)
        }

        vec![
            Property::always(ONE_PROCESS, |_, state: &CopyState| linked(state).count() < 2),
            Property::always(NO_ROLLBACK, |_, state: &CopyState| {
                linked(state).all(|process| process.index_at_start >= state.reported_before_link)
            }),
            Property::always(RIGHTFUL, |_, state: &CopyState| {
                state.has_snapshot_run || !state.is_original_fenced
            }),
        ]
    }
}

#[test]
fn the_nodes_of_one_list_serve_one_cluster_and_keep_their_data() {
    check(Founding { mistakes_max: 2, bug: None });
}

#[test]
fn a_peer_links_to_no_clone_and_to_no_rolled_back_directory() {
    check(Copies { bug: None });
}

#[test]
fn breaking_any_rule_is_found() {
    // One of these bugs can violate several properties, so the search goes on to the named one.
    let until = |property| HasDiscoveries::AllOf([property].into());
    for (bug, property) in [
        (Bug::SilentNodeCountsAsEmpty, DATA_KEPT),
        (Bug::NodeWithDataJoins, DATA_KEPT),
        (Bug::OlderClusterIsIgnored, ONE_AFTER_CALL),
        (Bug::DeadClusterFences, RIGHTFUL),
    ] {
        find_violation(Founding { mistakes_max: 2, bug: Some(bug) }, property, until(property));
    }

    find_violation(Copies { bug: Some(Bug::CloneIsLinked) }, ONE_PROCESS, until(ONE_PROCESS));
    find_violation(Copies { bug: Some(Bug::RollbackIsIgnored) }, NO_ROLLBACK, until(NO_ROLLBACK));
}
