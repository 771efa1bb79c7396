//! The move of one slot between two groups, and back.
//!
//! Each group is one copy of the real [`Ledger`], because its log orders its slot changes. The slot
//! holds one number, which clients increment. A mover follows the same phases as the real one, and
//! can be cancelled or replaced at any time. A proposal stays in the network for ever: it can be
//! applied at any later time and any number of times, and its reply can be lost.
#![cfg(test)]

use std::collections::BTreeSet;

use stateright::{Model, Property};
use strandline_models::{check, check_violates};
use strandline_redis::slots::{Answer, Ledger, PieceId, SlotChange};
use strandline_replication::cluster::SlotSet;

const ONE_OWNER: &str = "the slot is open in at most one group";
const NO_LOSS: &str = "the group that has the slot open has every write";
const MAP_IS_RIGHT: &str = "without a move, the slot is open where the map says";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    OpensBeforeTheTailIsComplete,
    UnsealsOnATimeout,
    ChecksOwnershipOnlyWhenProposing,
    /// A successor reopens sealed slots without asking the target.
    SkipsRefuse,
    /// A successor continues its predecessor's move, although it does not know what has changed.
    SuccessorContinues,
}

#[derive(Clone, Copy, Debug)]
struct SlotMove {
    moves_max: u64,
    writes_max: u8,
    /// How often a mover can be replaced.
    crashes_max: u8,
    bug: Option<Bug>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Kind {
    Begin {
        mover: u8,
    },
    /// Piece 0, with the value that the mover read.
    Import(u8),
    Seal,
    /// Piece 1, with the value if it has changed since piece 0.
    Open(Option<u8>),
    Abort,
    Refuse,
    Finish {
        has_moved: bool,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Proposal {
    id: u64,
    source: usize,
    kind: Kind,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Group {
    ledger: Ledger,
    value: u8,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    groups: [Group; 2],
    /// The owner according to the map, and the id of the newest move.
    owner: usize,
    id: u64,
    /// The proposal that the mover repeats until it is answered, while the map lists a move.
    mover: Option<Kind>,
    /// Whether the mover has seen a write since it read the value.
    is_changed: bool,
    /// The proposals that are no longer awaited.
    network: BTreeSet<Proposal>,
    /// A write that has passed the router's check and is on its way to this group's log.
    routed: Option<usize>,
    writes: u8,
    crashes: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    StartMove,
    /// The mover's proposal is applied. The mover gets the answer if the flag is set.
    Apply(bool),
    ApplyLate(Proposal),
    Timeout,
    Cancel,
    Crash,
    Clear(usize),
    RouteWrite(usize),
    ApplyWrite,
}

fn slot() -> SlotSet {
    SlotSet::range(0..=0)
}

impl State {
    fn is_open(&self, group: usize) -> bool {
        self.groups[group].ledger.open().contains(0)
    }

    fn apply(&mut self, Proposal { id, source, kind }: Proposal) -> Answer {
        let (target, piece) = (1 - source, |number| PieceId { source: source as u64, id, number });
        let (group, change, rows) = match kind {
            Kind::Begin { mover } => {
                (source, SlotChange::Begin { id, slots: slot(), mover: mover.into() }, None)
            }
            Kind::Seal => (source, SlotChange::Seal { id }, None),
            Kind::Abort => (source, SlotChange::Abort { id }, None),
            Kind::Finish { has_moved } => (source, SlotChange::Finish { id, has_moved }, None),
            Kind::Import(value) => (
                target,
                SlotChange::Import { piece: piece(0), slots: slot() },
                Some((piece(0), value)),
            ),
            Kind::Open(value) => (
                target,
                SlotChange::Open { piece: piece(1), next_id: 0, rules: Vec::new() },
                value.map(|it| (piece(1), it)),
            ),
            Kind::Refuse => (target, SlotChange::Refuse { source: source as u64, id }, None),
        };
        let group = &mut self.groups[group];
        let rows = rows.filter(|(piece, _)| !group.ledger.has_applied(*piece));
        let answer = group.ledger.apply(&change, 0);
        if let Some((_, value)) = rows.filter(|(piece, _)| group.ledger.has_applied(*piece)) {
            group.value = value;
        }
        answer
    }

    /// Leaves the mover's proposal in the network, and makes `next` the new one.
    fn proceed(&mut self, next: Option<Kind>) {
        let left = std::mem::replace(&mut self.mover, next);
        self.network.extend(left.map(|kind| Proposal { id: self.id, source: self.owner, kind }));
    }

    fn begin(&mut self) {
        self.is_changed = false;
        self.proceed(Some(Kind::Begin { mover: self.crashes + 1 }));
    }
}

impl SlotMove {
    fn has(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    fn answer(&self, state: &mut State, kind: Kind, answer: Answer) {
        let value = state.groups[state.owner].value;
        let next = match (kind, answer) {
            (_, Answer::Busy) => return,
            (Kind::Begin { .. }, Answer::Taken) if self.has(Bug::SuccessorContinues) => Kind::Seal,
            (Kind::Begin { .. }, Answer::Done) => {
                state.is_changed = false;
                Kind::Import(value)
            }
            (Kind::Import(_), Answer::Done) => Kind::Seal,
            (Kind::Seal, Answer::Sealed) => {
                let sends = state.is_changed && !self.has(Bug::OpensBeforeTheTailIsComplete);
                Kind::Open(sends.then_some(value))
            }
            (Kind::Abort, Answer::Sealed) if self.has(Bug::SkipsRefuse) => {
                Kind::Finish { has_moved: false }
            }
            (Kind::Abort, Answer::Sealed) => Kind::Refuse,
            (Kind::Open(_) | Kind::Refuse, Answer::Opened) => Kind::Finish { has_moved: true },
            (Kind::Open(_) | Kind::Refuse, Answer::Refused) => Kind::Finish { has_moved: false },
            (_, Answer::Moved | Answer::Cancelled) => {
                state.proceed(None);
                // The target's leader refuses an import whose move has left the map.
                let (id, source) = (state.id, state.owner);
                state.network.insert(Proposal { id, source, kind: Kind::Refuse });
                state.owner ^= usize::from(answer == Answer::Moved);
                return;
            }
            _ => Kind::Abort,
        };
        state.proceed(Some(next));
    }
}

impl Model for SlotMove {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let mut state = State::default();
        state.groups[0].ledger.apply(&SlotChange::Grant(slot()), 0);
        vec![state]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        use Action::{
            Apply, ApplyLate, ApplyWrite, Cancel, Clear, Crash, RouteWrite, StartMove, Timeout,
        };
        actions.extend([StartMove, Apply(true), Apply(false), Timeout, Cancel, Crash, ApplyWrite]);
        actions.extend([0, 1].into_iter().flat_map(|group| [Clear(group), RouteWrite(group)]));
        actions.extend(state.network.iter().copied().map(ApplyLate));
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let mut state = before.clone();
        match (action, state.mover) {
            (Action::StartMove, None) if state.id < self.moves_max => {
                state.id += 1;
                state.begin();
            }
            (Action::Apply(is_answered), Some(kind)) => {
                let answer = state.apply(Proposal { id: state.id, source: state.owner, kind });
                if is_answered {
                    self.answer(&mut state, kind, answer);
                }
            }
            (Action::ApplyLate(proposal), _) => drop(state.apply(proposal)),
            (Action::Timeout, Some(Kind::Open(_))) if self.has(Bug::UnsealsOnATimeout) => {
                state.proceed(Some(Kind::Finish { has_moved: false }));
            }
            (
                Action::Cancel,
                Some(Kind::Begin { .. } | Kind::Import(_) | Kind::Seal | Kind::Open(_)),
            ) => {
                state.proceed(Some(Kind::Abort));
            }
            (Action::Crash, Some(_)) if state.crashes < self.crashes_max => {
                state.crashes += 1;
                state.begin();
            }
            (Action::Clear(group), _) => {
                let group = &mut state.groups[group];
                group.ledger.first_stale()?;
                group.ledger.cleared(0, &slot());
                group.value = 0;
            }
            (Action::RouteWrite(group), _) if state.writes < self.writes_max => {
                state.routed = Some(Some(group).filter(|group| state.is_open(*group))?);
            }
            (Action::ApplyWrite, _) => {
                let group = state.routed.take()?;
                if state.is_open(group) || self.has(Bug::ChecksOwnershipOnlyWhenProposing) {
                    state.groups[group].value += 1;
                    state.writes += 1;
                    state.is_changed = true;
                }
            }
            _ => return None,
        }
        Some(state).filter(|state| state != before)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONE_OWNER, |_, state: &State| !(state.is_open(0) && state.is_open(1))),
            Property::always(NO_LOSS, |_, state: &State| {
                (0..2).all(|at| !state.is_open(at) || state.groups[at].value == state.writes)
            }),
            Property::always(MAP_IS_RIGHT, |_, state: &State| {
                state.mover.is_some() || state.is_open(state.owner)
            }),
            Property::sometimes("the slot moves and returns", |_, state: &State| {
                state.id == 2
                    && state.groups[0].ledger.has_applied(PieceId { source: 1, id: 2, number: 1 })
            }),
        ]
    }
}

const THERE_AND_BACK: SlotMove =
    SlotMove { moves_max: 2, writes_max: 1, crashes_max: 1, bug: None };

#[test]
fn a_slot_has_one_owner_and_loses_no_write() {
    check(THERE_AND_BACK);
}

#[test]
fn the_invariants_hold_with_more_writes_and_crashes() {
    check(SlotMove { writes_max: 2, crashes_max: 2, ..THERE_AND_BACK });
}

#[test]
fn breaking_any_rule_is_found() {
    for (bug, property) in [
        (Bug::OpensBeforeTheTailIsComplete, NO_LOSS),
        (Bug::UnsealsOnATimeout, ONE_OWNER),
        (Bug::ChecksOwnershipOnlyWhenProposing, NO_LOSS),
        (Bug::SkipsRefuse, ONE_OWNER),
        (Bug::SuccessorContinues, NO_LOSS),
    ] {
        check_violates(SlotMove { bug: Some(bug), ..THERE_AND_BACK }, property);
    }
}
