//! Tests of ownership, and of moves between two machines with real stores.

use std::sync::{Arc, Mutex};
use std::task::{Context, Waker};

use strandline_disk::SimulatedDisk;
use strandline_engine::{
    Changes, Db, DbOptions, Durability, Entry, GroupId, Index, KeyspaceId, Range, Read, Result,
    StateMachine,
};
use strandline_replication::cluster::{MapChange, MoveIntent, SlotMove, SlotSet};
use strandline_replication::group::{Machine, ReplyBuffer, Work};

use super::Action;
use super::mover::Mover;
use crate::commands::{Handler, table};
use crate::encoding::slot::slot_of;
use crate::encoding::{DATA, ELEMENTS, EXPIRY};
use crate::executor::expiry::ActiveExpiry;
use crate::executor::machine::{RedisMachine, Shared};
use crate::executor::{OPCODE_WATCH, RedisExecutor, Stop};
use crate::resp::{Protocol, Reply};
use crate::session::{Subscriber, Topic};
use crate::slots::{Answer, Step, Usage};
use crate::state::apply::KEYSPACES;
use crate::state::reader::{Reader, Source, keys_in_slot};
use crate::tests::fixture::{
    command_request, flatten, request, run_round, transaction_request, with_args,
};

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
    db: Db,
    shared: Arc<Shared>,
    executor: Mutex<RedisExecutor>,
}

impl Group {
    fn new(id: u64, slots: SlotSet) -> Group {
        let id = GroupId(id);
        let shared = Arc::new(Shared::sharded(id));
        shared.cache.set_len_max(1 << 20);
        let machine = Box::new(Adapter(RedisMachine::new(shared.clone())));
        let options = DbOptions { background: false, ..DbOptions::default() };
        let db = Db::open_with(SimulatedDisk::new(1), "/node".as_ref(), options, machine).unwrap();
        let executor = Mutex::new(RedisExecutor::new(shared.clone()));
        let group = Group { id, db, shared, executor };
        for (name, _) in KEYSPACES {
            if group.db.keyspace(name).is_none() {
                group.append(&strandline_engine::keyspace_create_entry(name).unwrap());
            }
        }
        group.apply(&Step::Grant(slots).encode(NOW_MS));
        group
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
        let (executor, view) = (&mut *self.executor.lock().unwrap(), self.db.view());
        let (reply, entries) = run_round(executor, (&self.shared, &view), 1, work, Protocol::Resp2);
        entries.iter().for_each(|entry| self.append(entry));
        reply
    }

    /// Like [`apply`](Self::apply), for the request of a client.
    fn send(&self, request: &[u8]) -> Vec<u8> {
        let mut reply = self.apply(request);
        match Stop::take(&mut reply) {
            Some(Stop::Closed(closed)) => format!("-{closed}").into_bytes(),
            _ => reply,
        }
    }

    fn read<T>(&self, action: impl FnOnce(&mut Reader<'_>) -> T) -> T {
        let source = Source::Newest { cache: &self.shared.cache, db: &self.db };
        let database = self.shared.directory.get(0);
        let mut scratch = Vec::new();
        let reader = Reader::new(source, database, NOW_MS, 0, &mut scratch);
        action(&mut reader.owning(self.shared.slots.ownership()))
    }

    /// Runs a command and returns its reply, with spaces for line ends.
    fn run(&self, line: &str) -> String {
        let mut bytes = Vec::new();
        with_args(line, |args| match table::find(args.at(0)).unwrap().handler {
            Handler::Write { .. } => bytes = self.send(&command_request(0, line)),
            Handler::Read(handler) => {
                let mut reply = Reply::new(&mut bytes, Protocol::Resp2);
                if let Err(error) = self.read(|reader| reader.execute(handler, args, &mut reply)) {
                    reply.error(&error.to_string());
                }
            }
            Handler::Server => panic!("{line} needs a server"),
        });
        flatten(&bytes)
    }

    fn watch(&self, ticket: u64, key: &str) -> String {
        flatten(&self.send(&request(OPCODE_WATCH, ticket, [&[1], key.as_bytes()])))
    }

    fn exec(&self, watch: u64, lines: &[&str]) -> String {
        flatten(&self.send(&transaction_request(watch, lines)))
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
        let fields: Vec<_> = (0..len).map(|number| format!("field{number} {number}")).collect();
        assert_eq!(self.run(&format!("hset {key} {}", fields.join(" "))), format!(":{len}"));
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

fn pair() -> (Group, Group) {
    (Group::new(1, SlotSet::all()), Group::new(2, SlotSet::default()))
}

struct Move<'a> {
    from: &'a Group,
    to: &'a Group,
    mover: Mover,
}

impl<'a> Move<'a> {
    fn new(id: u64, from: &'a Group, to: &'a Group, token: u64) -> Move<'a> {
        let order =
            SlotMove { id, slots: slot(), from: from.id, to: to.id, intent: MoveIntent::Once };
        Move { from, to, mover: Mover::new(order, from.shared.clone(), token) }
    }

    /// Carries out one action, and returns the outcome if the move has ended. Each entry is applied
    /// twice, as after a lost reply.
    fn step(&mut self) -> Option<bool> {
        match self.mover.next(&self.from.db, NOW_MS, 0).unwrap() {
            Action::Propose(id, entry) => {
                assert!(entry.len() < 300 << 10, "a piece is bounded");
                let group = if id == self.from.id { self.from } else { self.to };
                group.apply(&entry);
                self.mover.answered(Some(&group.apply(&entry)));
            }
            Action::Wait(_) => [self.from, self.to].into_iter().for_each(Group::clean_up),
            Action::ChangeMap(MapChange::EndMove { has_moved, .. }) => return Some(has_moved),
            other => panic!("a mover does not ask for {other:?}"),
        }
        None
    }

    fn steps(mut self, count: usize) -> Self {
        (0..count).for_each(|_| assert_eq!(self.step(), None));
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

#[test]
fn a_request_for_a_slot_that_is_not_open_changes_nothing() {
    let group = Group::new(3, slot());
    let session = group.run("strandline session open")[1..].to_owned();
    let numbered = |line| format!("strandline session do {session} 1 {line}");
    group.check(&[
        ("set b 1", "-NOTOWNED slot 3300 "),
        ("get b", "-NOTOWNED slot 3300 "),
        ("spublish b text", "-NOTOWNED"),
        ("mset a 1 b 2", "-CROSSSLOT"),
        ("mget a b", "-CROSSSLOT"),
        ("move a 1", "-ERR a sharded database"),
        ("swapdb 0 1", "-ERR a sharded database"),
        (&numbered("incr b"), "-NOTOWNED"),
        ("dbsize", ":0"),
        (&numbered("incr a"), ":1"),
    ]);
    assert!(group.exec(0, &["set b 1"]).starts_with("-NOTOWNED"));
    assert!(group.exec(0, &["incr a", "get b"]).starts_with("-CROSSSLOT"));
    assert!(group.watch(1, "b").starts_with("-NOTOWNED"));
    assert_eq!(group.exec(1, &["incr a"]), "*-1");
    group.check(&[("get a", "$1 1")]);

    let other = Group::new(4, slot());
    other.run("strandline session open");
    other.check(&[(&numbered("incr a"), "-EXPIRED")]);
}

#[test]
fn a_move_carries_the_writes_that_happen_during_it() {
    let (source, target) = pair();
    source.check(&[
        ("set b stays", "+OK"),
        ("set {a}gone 1 ex 100", "+OK"),
        ("rpush {a}l x", ":1"),
    ]);
    source.fill_hash("{a}large", 3000);
    source.fill_hash("{a}doomed", 200);
    let mut moving = Move::new(5, &source, &target, 1).steps(3);
    target.check(&[("dbsize", ":0"), ("keys *", "*0"), ("get {a}gone", "-NOTOWNED")]);
    source.check(&[("del {a}gone", ":1"), ("rename {a}large {a}hash", "+OK")]);
    source.check(&[("hdel {a}hash field0", ":1"), ("expire {a}l 50", ":1")]);
    moving = moving.steps(4);
    source.check(&[("del {a}doomed", ":1"), ("incr {a}n", ":1")]);
    let usage = source.shared.slots.usage(slot_of(b"a"));
    moving = moving.until_sealed();
    source.check(&[
        ("incr {a}n", "-TRYAGAIN"),
        ("get {a}n", "-TRYAGAIN"),
        ("flushall", "-TRYAGAIN"),
    ]);
    assert!(moving.finish());

    source.check(&[("get {a}n", "-NOTOWNED"), ("dbsize", ":1"), ("scan 0", "*2 $1 0 *1 $1 b")]);
    assert_eq!(source.shared.slots.usage(slot_of(b"a")), Usage::default());
    assert_eq!(target.shared.slots.usages(), [(slot_of(b"a"), usage)]);
    assert_eq!(target.read(|reader| keys_in_slot(reader, slot_of(b"a"), 2)).unwrap().len(), 2);
    target.fill_hash("{a}new", 200);
    target.check(&[
        ("dbsize", ":4"),
        ("ttl {a}l", ":50"),
        ("incr {a}n", ":2"),
        ("hget {a}hash field0", "$-1"),
        ("hget {a}hash field2999", "$4 2999"),
        ("del {a}hash {a}new", ":2"),
    ]);
    [&source, &target].into_iter().for_each(Group::clean_up);
    assert_eq!((source.rows(), target.rows()), ([1, 0, 0], [2, 1, 0]));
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
        target.apply(&Step::Refuse { source: 1, id: 5 }.encode(NOW_MS));
        let (owner, other) = if has_moved { (&target, &source) } else { (&source, &target) };
        owner.check(&[("hlen a", ":200"), ("dbsize", ":1")]);
        other.check(&[("hlen a", "-NOTOWNED"), ("dbsize", ":0")]);
        other.clean_up();
        assert_eq!(other.rows(), [0; 3], "after {steps} steps");
        outcomes.push(has_moved);
    }
    assert_eq!(outcomes, [true, false, false, false, true, true]);
}

#[test]
fn a_slot_returns_intact_although_its_old_rows_were_flushed() {
    let (first, second) = pair();
    first.fill_hash("a", 200);
    first.check(&[("set b 1", "+OK"), ("get {a}s", "$-1")]);
    assert_eq!([first.watch(1, "a"), first.watch(2, "{a}absent")], ["+OK"; 2]);
    assert!(Move::new(5, &first, &second, 1).finish());
    first.check(&[("flushdb", "+OK")]);
    second.check(&[("set {a}s 1", "+OK")]);
    first.apply(&Step::Grant(SlotSet::all()).encode(NOW_MS));
    first.check(&[("hlen a", "-NOTOWNED")]);
    assert!(Move::new(6, &second, &first, 1).finish());
    first.clean_up();
    first.check(&[("hget a field7", "$1 7"), ("get {a}s", "$1 1"), ("dbsize", ":2")]);
    for watch in [1, 2] {
        assert_eq!(first.exec(watch, &["del a"]), "*-1");
    }
}

#[test]
fn the_rows_of_a_large_removal_are_reclaimed_wherever_the_slot_goes() {
    let (first, second) = pair();
    let members: Vec<_> = (0..3_000).map(|number| format!("{number} m{number}")).collect();
    first.run(&format!("zadd a {}", members.join(" ")));
    first.check(&[("zremrangebyrank a 0 -2", ":2999"), ("setbit {a}bits 99999999 1", ":0")]);
    assert!(Move::new(5, &first, &second, 1).finish());
    second.check(&[("zscore a m1500", "$-1")]);
    second.clean_up();
    assert_eq!(second.rows(), [2, 0, 2]);

    // The first group still has the collection in its garbage queue.
    assert!(Move::new(6, &second, &first, 1).finish());
    first.check(&[("zscore a m1500", "$-1"), ("bitpos {a}bits 1", ":99999999")]);

    [&first, &second].into_iter().for_each(Group::clean_up);
    first.check(&[("zscore a m1500", "$-1"), ("zscore a m2999", "$4 2999")]);
    assert_eq!([first.rows(), second.rows()], [[2, 0, 2], [0; 3]]);
}

#[test]
fn a_flush_of_either_group_cancels_a_move() {
    for flushes_source in [true, false] {
        let source = Group::new(1, slot());
        let target = Group::new(2, slot().complement());
        source.fill_hash("a", 2000);
        target.check(&[("set b 1", "+OK")]);
        let moving = Move::new(5, &source, &target, 1).steps(2);
        if flushes_source { &source } else { &target }.check(&[("flushall", "+OK")]);
        assert!(!moving.finish());
        assert!(Move::new(6, &source, &target, 1).finish());
        target.check(&[("hlen a", if flushes_source { ":0" } else { ":2000" }), ("del a", ":")]);
        [&source, &target].into_iter().for_each(Group::clean_up);
        assert_eq!((source.rows(), target.rows()[2]), ([0; 3], 0));
    }
}

#[test]
fn the_fields_of_a_moved_hash_expire_in_the_target() {
    let (source, target) = pair();
    source.fill_hash("a", 200);
    source.check(&[("hpexpire a 20 fields 1 field7", "*1 :1")]);
    let moving = Move::new(5, &source, &target, 1).steps(2);
    source.check(&[("hpexpire a 10 fields 1 field8", "*1 :1")]);
    assert!(moving.finish());
    target.check(&[("hpttl a fields 2 field7 field8", "*2 :20 :10")]);

    let sweep = target.next_deletion(&mut ActiveExpiry::default(), NOW_MS + 50, true);
    target.apply_at(&sweep.unwrap(), NOW_MS + 50);
    [&source, &target].into_iter().for_each(Group::clean_up);
    assert_eq!((source.rows(), target.rows()), ([0; 3], [1, 0, 2 * 198]));
}

#[test]
fn a_key_does_not_expire_while_it_is_being_imported() {
    let source = Group::new(1, slot());
    let target = Group::new(2, slot().complement());
    source.fill_hash("a", 200);
    source.check(&[("pexpire a 20", ":1")]);
    target.check(&[("set b 1 px 10", "+OK")]);
    let moving = Move::new(5, &source, &target, 1).steps(2);
    let mut expiry = ActiveExpiry::default();
    let sweep = target.next_deletion(&mut expiry, NOW_MS + 50, true).unwrap();
    target.apply_at(&sweep, NOW_MS + 50);
    source.check(&[("persist a", ":1")]);
    assert!(moving.finish());
    target.clean_up();
    target.check(&[("hget a field7", "$1 7"), ("dbsize", ":1")]);
}

#[test]
fn a_collection_that_is_deleted_during_the_copy_leaves_no_rows_in_the_target() {
    let (source, target) = pair();
    source.fill_hash("a", 3000);
    let moving = Move::new(5, &source, &target, 1).steps(3);
    source.check(&[("del a", ":1")]);
    source.clean_up();

    assert!(moving.finish());
    [&source, &target].into_iter().for_each(Group::clean_up);
    assert_eq!((source.rows(), target.rows()), ([0; 3], [0; 3]));
}

/// Each round of this test writes more than a slice can delete.
#[test]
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
                    group.apply_at(&crate::tests::fixture::command_request(0, &line), now_ms);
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
    source.send(&command_request(1, "blpop a 0"));
    let mut subscriber = Subscriber::new(source.shared.broker.clone(), 1);
    [b"a", b"b"].into_iter().for_each(|name| subscriber.subscribe(Topic::Shard, name));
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
fn slots_and_moves_are_part_of_the_machine_state() {
    let (source, target) = pair();
    source.check(&[("set a 1", "+OK")]);
    let _moving = Move::new(5, &source, &target, 1).until_sealed();
    assert_eq!(
        Answer::decode(&source.apply(&Step::Abort { id: 5 }.encode(0))),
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
