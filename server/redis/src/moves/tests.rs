//! Tests of ownership, and of moves between two machines with real stores.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Waker};

use strandline_disk::SimulatedDisk;
use strandline_engine::{
    Changes, Durability, Engine, EngineOptions, Entry, GroupId, Index, KeyspaceId, Range, Read,
    Result, StateMachine,
};
use strandline_replication::cluster::{MapChange, MoveIntent, SlotMove, SlotSet};
use strandline_replication::group::{Application, ReplyBuffer, Work};

use super::Action;
use super::mover::Mover;
use crate::clients::{Subscriber, Topic};
use crate::commands::{Handler, table};
use crate::encoding::slot::slot_of;
use crate::encoding::{DATA, ELEMENTS, EXPIRY, REPLIES};
use crate::executor::expiry::ActiveExpiry;
use crate::executor::machine::{RedisMachine, Shared};
use crate::executor::{RedisExecutor, Stop};
use crate::resp::{Protocol, Reply};
use crate::slots::{Answer, SlotChange, Usage};
use crate::state::apply::KEYSPACES;
use crate::state::reader::{Reader, Source, keys_in_slot};
use crate::tests::fixture::{copies, flatten, request, run_round, with_args};
use crate::tests::runner::{self, Subject};

const NOW_MS: u64 = 1_000_000;

/// Runs the Redis machine in an engine.
struct Adapter(RedisMachine);

impl StateMachine for Adapter {
    fn apply(&mut self, entry: &Entry<'_>, changes: &mut Changes<'_>) -> Result<()> {
        let bytes = &mut Vec::new();
        self.0.apply(entry, changes, ReplyBuffer { bytes, format: Protocol::Resp2.format() })
    }

    fn state(&self) -> Vec<u8> {
        self.0.state()
    }

    fn restore(&mut self, state: &[u8]) -> Result<()> {
        self.0.restore(state)
    }

    fn published(&mut self, index: Index) {
        self.0.published(index);
    }
}

struct Group {
    id: GroupId,
    db: Engine,
    shared: Arc<Shared>,
    executor: RefCell<RedisExecutor>,
}

impl Group {
    fn new(id: u64, slots: SlotSet) -> Rc<Group> {
        let id = GroupId(id);
        let shared = Arc::new(Shared::sharded(id));
        shared.cache.set_len_max(1 << 20);
        let machine = Box::new(Adapter(RedisMachine::new(shared.clone())));
        let options = EngineOptions { background: false, ..EngineOptions::default() };
        let db =
            Engine::open_with(SimulatedDisk::new(1), "/node".as_ref(), options, machine).unwrap();
        let executor = RefCell::new(RedisExecutor::new(shared.clone()));
        let group = Group { id, db, shared, executor };
        for (name, _) in KEYSPACES {
            if group.db.keyspace(name).is_none() {
                group.append(&strandline_engine::keyspace_create_entry(name).unwrap());
            }
        }
        group.apply(&SlotChange::Grant(slots).encode(NOW_MS));
        Rc::new(group)
    }

    fn append(&self, entry: &[u8]) {
        self.db.wait(self.db.append(&[entry], Durability::Disk).unwrap()).unwrap();
    }

    /// Executes a request, installs its round and returns the reply.
    fn apply(&self, request: &[u8]) -> Vec<u8> {
        self.apply_at(request, NOW_MS)
    }

    fn apply_at(&self, request: &[u8], time_ms: u64) -> Vec<u8> {
        let requests = &[request.to_vec()];
        let work = Work { requests, origin: None, time_ms, must_wait: true };
        let (executor, view) = (&mut *self.executor.borrow_mut(), self.db.view());
        let (reply, entries) = run_round(executor, (&self.shared, &view), 1, work, Protocol::Resp2);
        for entry in &entries {
            self.append(entry);
        }
        reply
    }

    fn read<T>(&self, action: impl FnOnce(&mut Reader<'_>) -> T) -> T {
        let source = Source::Newest { cache: &self.shared.cache, db: &self.db };
        let database = self.shared.directory.get(0);
        let mut scratch = Vec::new();
        let reader = Reader::new(source, database, NOW_MS, 0, &mut scratch);
        action(&mut reader.owning(self.shared.slots.ownership()))
    }

    /// Runs a read or a [`request`] and returns its reply, with spaces for line ends.
    fn run(&self, line: &str) -> String {
        let mut bytes = Vec::new();
        with_args(line, |args| match table::find(args.at(0)).map(|command| command.handler) {
            Some(Handler::Read(handler)) => {
                let mut reply = Reply::new(&mut bytes, Protocol::Resp2);
                if let Err(error) = self.read(|reader| reader.execute(handler, args, &mut reply)) {
                    reply.error(&error.to_string());
                }
            }
            _ => bytes = self.apply(&request(line)),
        });
        match Stop::take(&mut bytes) {
            Some(Stop::Closed(closed)) => format!("-{closed}"),
            _ => flatten(&bytes),
        }
    }

    #[track_caller]
    fn check(&self, cases: &[(&str, &str)]) {
        for (line, start) in cases {
            let reply = self.run(line);
            assert!(reply.starts_with(start), "{line}: {reply}");
        }
    }

    /// Creates a hash that is too large for its head.
    fn fill_hash(&self, key: &str, len: usize) {
        let line = runner::expand(&format!("hset {key} <for i in 0..{len}: field${{i}} ${{i}}>"));
        assert_eq!(self.run(&line), format!(":{len}"));
    }

    fn clean_up(&self) {
        let mut expiry = ActiveExpiry::default();
        while let Some(request) = self.next_deletion(&mut expiry, NOW_MS, false) {
            self.apply(&request);
        }
    }

    fn next_deletion(
        &self,
        expiry: &mut ActiveExpiry,
        now_ms: u64,
        expires: bool,
    ) -> Option<Vec<u8>> {
        let due = expiry.search(&self.db, &self.shared, now_ms, expires).unwrap();
        due.into_iter().find_map(|due| due.request)
    }

    fn rows(&self) -> [usize; 3] {
        let count = |keyspace: KeyspaceId| self.db.view().range(keyspace, Range::all()).count();
        [DATA, EXPIRY, ELEMENTS].map(count)
    }
}

/// The slot of the keys with the tag `{a}`, which is the one that the tests move.
fn slot() -> SlotSet {
    SlotSet::from_iter([slot_of(b"a")])
}

fn pair() -> (Rc<Group>, Rc<Group>) {
    (Group::new(1, SlotSet::all()), Group::new(2, SlotSet::default()))
}

struct Move {
    from: Rc<Group>,
    to: Rc<Group>,
    mover: Mover,
}

impl Move {
    fn new(id: u64, from: &Rc<Group>, to: &Rc<Group>, token: u64) -> Move {
        let order =
            SlotMove { id, slots: slot(), from: from.id, to: to.id, intent: MoveIntent::Once };
        let mover = Mover::new(order, from.shared.clone(), token);
        Move { from: from.clone(), to: to.clone(), mover }
    }

    /// Carries out one action, and returns the outcome if the move has ended. Each entry is applied
    /// twice, as after a lost reply.
    fn step(&mut self) -> Option<bool> {
        match self.mover.next(&self.from.db, NOW_MS, 0).unwrap() {
            Action::Propose(id, entry) => {
                assert!(entry.len() < 300 << 10, "a piece is bounded");
                let group = if id == self.from.id { &self.from } else { &self.to };
                group.apply(&entry);
                self.mover.answered(Some(&group.apply(&entry)));
            }
            Action::Wait(_) => {
                for group in [&*self.from, &*self.to] {
                    group.clean_up();
                }
            }
            Action::ChangeMap(MapChange::EndMove { has_moved, .. }) => return Some(has_moved),
            other => panic!("a mover does not ask for {other:?}"),
        }
        None
    }

    fn steps(mut self, count: usize) -> Self {
        for _ in 0..count {
            assert_eq!(self.step(), None);
        }
        self
    }

    fn until_sealed(mut self) -> Self {
        while !self.mover.progress().is_sealed {
            assert_eq!(self.step(), None);
        }
        self
    }

    fn finish(mut self) -> bool {
        (0..1000).find_map(|_| self.step()).expect("the move ends")
    }
}

/// Two groups without slots, and a move between them. Each request starts with the id of a group.
struct Cluster {
    groups: [Rc<Group>; 2],
    moving: Option<Move>,
}

impl Default for Cluster {
    fn default() -> Self {
        Self { groups: [1, 2].map(|id| Group::new(id, SlotSet::default())), moving: None }
    }
}

impl Subject for Cluster {
    fn answer(&mut self, request: &str) -> String {
        let (id, line) = request.split_once(' ').unwrap();
        let [first, second] = &self.groups;
        let (group, other) = if id == "1" { (first, second) } else { (second, first) };
        let (name, argument) = line.split_once(' ').unwrap_or((line, ""));
        let number = || argument.parse::<u64>().unwrap();
        let grant = |slots| drop(group.apply(&SlotChange::Grant(slots).encode(NOW_MS)));
        let shown = |Usage { keys, expires, bytes }| format!("{keys} {expires} {bytes}");

        match name {
            "!grant-all" => grant(SlotSet::all()),
            "!grant-a" => grant(slot()),
            "!grant-others" => grant(slot().complement()),
            // Starts the move with this id, of the slot of `a` to the other group.
            "!move" => self.moving = Some(Move::new(number(), group, other, 1)),
            "!steps" => self.moving = self.moving.take().map(|one| one.steps(number() as usize)),
            "!seal" => self.moving = self.moving.take().map(Move::until_sealed),
            "!finish" => return format!("moved: {}", self.moving.take().unwrap().finish()),
            "!clean" => group.clean_up(),
            // Runs active expiry after this many milliseconds.
            "!sweep" => {
                let sweep =
                    group.next_deletion(&mut ActiveExpiry::default(), NOW_MS + number(), true);
                group.apply_at(&sweep.unwrap(), NOW_MS + number());
            }
            "!rows" => return format!("{:?}", group.rows()),
            // The keys, expiring keys and bytes in the slot of `a`, and the slots that have any.
            "!usage" => return shown(group.shared.slots.usage(slot_of(b"a"))),
            "!slots" => return group.shared.slots.usages().len().to_string(),
            // Lists up to this many keys of that slot, and counts them.
            "!list" => {
                let keys =
                    group.read(|reader| keys_in_slot(reader, slot_of(b"a"), number() as usize));
                return keys.unwrap().len().to_string();
            }
            _ => return group.run(line),
        }
        String::new()
    }
}

#[test]
fn scripted_moves_have_the_listed_results() {
    runner::run::<Cluster>(include_str!("tests.txt"));
}

#[test]
fn a_key_that_was_flushed_and_written_again_survives_a_move() {
    let (source, target) = pair();
    source.check(&[("set a old", "+OK"), ("flushall", "+OK"), ("set a new", "+OK")]);

    // The flushed head is deleted while the move runs.
    assert!(Move::new(5, &source, &target, 1).finish());
    target.check(&[("get a", "$3 new")]);
}

#[test]
fn a_successor_cancels_or_completes_a_move_that_was_stopped_at_any_step() {
    let mut outcomes = Vec::new();
    for steps in 0..=5 {
        let (source, target) = pair();
        source.fill_hash("a", 200);
        let mut first = Move::new(5, &source, &target, 1).steps(steps);
        let late = first.mover.next(&source.db, NOW_MS, 0).unwrap();
        let has_moved = Move::new(5, &source, &target, 2).finish();
        if let Action::Propose(id, entry) = late {
            [&source, &target][id.0 as usize - 1].apply(&entry);
        }
        // The target's leader does this for a move that is no longer in the map.
        target.apply(&SlotChange::Refuse { source: 1, id: 5 }.encode(NOW_MS));
        let (owner, other) = if has_moved { (&target, &source) } else { (&source, &target) };
        owner.check(&[("hlen a", ":200"), ("dbsize", ":1")]);
        other.check(&[("hlen a", "-NOTOWNED"), ("dbsize", ":0")]);
        other.clean_up();
        assert_eq!(other.rows(), [0; 3], "after {steps} steps");
        outcomes.push(has_moved);
    }
    assert_eq!(outcomes, [true, false, false, false, true, true]);
}

/// Each round of this test writes more than a slice can delete.
#[test]
#[ignore = "slow"]
fn deletion_keeps_up_with_any_rate_of_writes() {
    let fields: String = (0..60).map(|number| format!(" field{number} {number:030}")).collect();
    let workloads: [(&str, &[&str]); 4] = [
        ("expiry", &["set KEY v px 1"]),
        ("field expiry", &["hsetex h px 1 fields 1 KEY v", "hset h stays v"]),
        ("flushes", &["set KEY v"]),
        ("collections", &[&format!("hset KEY{fields}"), "del KEY"]),
    ];
    for (name, lines) in workloads {
        let group = Group::new(1, SlotSet::all());
        let mut expiry = ActiveExpiry::default();
        let repetitions = if name == "collections" { 10 } else { 800 };
        let mut age_ms = 0;
        for second in 0..9 {
            let now_ms = NOW_MS + 1000 * second;
            for number in 0..repetitions {
                for line in lines {
                    let line = line.replace("KEY", &format!("{{a}}{second}:{number}"));
                    group.apply_at(&request(&line), now_ms);
                }
            }
            if name == "flushes" {
                group.check(&[("flushall", "+OK")]);
            }

            let due = expiry.search(&group.db, &group.shared, now_ms + 1, true).unwrap();
            age_ms = due.iter().map(|due| due.age_ms).max().unwrap();
            for request in due.into_iter().filter_map(|due| due.request) {
                group.apply_at(&request, now_ms + 1);
            }
        }
        assert!(name == "flushes" || age_ms <= 2000, "{name}: {age_ms} ms");
        assert!(group.rows()[0] <= 1000, "{name}: {:?}", group.rows());
    }
}

#[test]
fn the_first_pass_keeps_to_the_rate() {
    let (source, target) = pair();
    source.fill_hash("a", 3000);
    let mut moving = Move::new(5, &source, &target, 1).steps(2);
    let sent = moving.mover.progress().bytes;
    let mut next = |after_ms| moving.mover.next(&source.db, NOW_MS + after_ms, sent).unwrap();
    assert_eq!(next(999), Action::Wait(1));
    assert!(matches!(next(1000), Action::Propose(..)));
}

#[test]
fn blocked_clients_and_shard_subscribers_learn_that_their_slot_has_left() {
    let (source, target) = pair();
    let context = Context::from_waker(Waker::noop());
    let ticket = source.shared.waiters.register(1);
    source.run("block 1 blpop a 0");
    let mut subscriber = Subscriber::new(source.shared.broker.clone(), 1);
    for name in [b"a", b"b"] {
        subscriber.subscribe(Topic::Shard, name);
    }
    let moving = Move::new(5, &source, &target, 1).steps(2);
    assert!(ticket.poll_woken(&context).is_pending());
    assert!(moving.finish());
    assert!(ticket.poll_woken(&context).is_ready() && subscriber.poll_ready(&context).is_ready());
    assert!(ticket.take_delivery().unwrap().reply.is_empty());
    let mut bytes = Vec::new();
    subscriber.take(&mut Reply::new(&mut bytes, Protocol::Resp2), usize::MAX);
    assert_eq!(flatten(&bytes), "*3 $12 sunsubscribe $1 a :1");
}

#[test]
fn a_write_is_answered_from_its_receipt_after_its_slot_has_moved() {
    let (source, target) = pair();
    let [first, repeated] = copies(1, NOW_MS, "incr a");
    assert_eq!(flatten(&source.apply(&first)), ":1");
    assert!(Move::new(5, &source, &target, 1).finish());
    assert_eq!(flatten(&source.apply(&repeated)), ":1");

    let [_, repeated] = copies(2, NOW_MS, "incr a");
    assert!(matches!(Stop::take(&mut source.apply(&repeated)), Some(Stop::Closed(_))));
    assert_eq!(target.db.view().range(REPLIES, Range::all()).count(), 0);
    target.check(&[("incr a", ":2")]);
}

#[test]
fn slots_and_moves_are_part_of_the_machine_state() {
    let (source, target) = pair();
    source.check(&[("set a 1", "+OK")]);
    let _moving = Move::new(5, &source, &target, 1).until_sealed();
    assert_eq!(
        Answer::decode(&source.apply(&SlotChange::Abort { id: 5 }.encode(0))),
        Some(Answer::Sealed)
    );
    source.db.flush().unwrap();
    let shared = Arc::new(Shared::sharded(source.id));
    let mut machine = RedisMachine::new(shared.clone());
    machine.restore(&source.db.machine_state()).unwrap();
    machine.published(source.db.flushed());
    assert_eq!(shared.published.ledger(), source.shared.published.ledger());
    assert_eq!(shared.slots.ownership().unwrap().sealed, slot());
    assert_eq!(shared.slots.usages(), source.shared.slots.usages());
    assert!(machine.restore(&RedisMachine::new(Arc::default()).state()).is_err());
}
