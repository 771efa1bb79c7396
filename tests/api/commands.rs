//! Tests user-defined commands across leader changes and mixed versions.
//!
//! `Machine::apply` runs only on the leader, which logs its writes and its reply. This file also
//! defines the test machine `Counter`.

use std::hash::{BuildHasher, RandomState};
use std::io::Write;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, mpsc};
use std::time::Duration;

use futures_lite::future::{block_on, poll_once, zip};
use serde::{Deserialize, Serialize};
use strandline::{
    CommandError, Db, Error, Keyspace, Machine, MachineHandle, ProblemKind, Severity, Transaction,
};

use crate::cluster::Cluster;
use crate::monitoring::await_problem;
use crate::{PATIENCE, wait_for};

/// Each command first adds 1 to the count.
///
/// - `Draw` then sets the count to a random number.
/// - `Reply` returns this many bytes, and `Carry` only makes the command large.
/// - `Wait` blocks at the `Gate` with this path. `WaitOnce` does so only in its first run.
/// - `Fenced` fails unless it runs in this Raft term.
/// - `ReadOutside` and `WriteOutside` bypass the transaction, which is forbidden.
#[derive(Serialize, Deserialize)]
pub(crate) enum Op {
    Add,
    Draw,
    Fail,
    Panic,
    Reply(usize),
    Carry(String),
    Wait(PathBuf),
    WaitOnce(PathBuf),
    Fenced { term: u64 },
    ReadOutside,
    WriteOutside,
}

#[derive(Debug, thiserror::Error, Serialize, Deserialize)]
pub(crate) enum CounterError {
    #[error("failed on purpose at {count}")]
    OnPurpose { count: u64 },
    #[error("the task's leader was deposed")]
    Deposed,
    #[error(transparent)]
    Store(#[from] Error),
}

pub(crate) struct Counter {
    pub counts: Keyspace<u8, u64>,
}

impl Counter {
    pub(crate) fn open(db: &Db) -> Self {
        Self { counts: db.typed_keyspace("counts").unwrap() }
    }
}

impl Machine for Counter {
    type Command = Op;
    type Reply = (u64, String);
    type Error = CounterError;

    fn apply(&self, tx: &mut Transaction, op: Op) -> Result<Self::Reply, Self::Error> {
        let count = tx.get(&self.counts, 0)?.unwrap_or(0) + 1;
        tx.put(&self.counts, 0, count)?;

        match op {
            Op::Draw => tx.put(&self.counts, 0, RandomState::new().hash_one(0))?,
            Op::Fail => return Err(CounterError::OnPurpose { count }),
            Op::Panic => panic!("on purpose"),
            Op::Reply(len) => return Ok((count, "x".repeat(len))),
            Op::WaitOnce(gate) if gate.join("arrived").exists() => {}
            Op::Wait(gate) | Op::WaitOnce(gate) => Gate::pass(&gate),
            Op::Fenced { term } if tx.term() != Some(term) => return Err(CounterError::Deposed),
            Op::ReadOutside => _ = self.counts.get(0)?,
            Op::WriteOutside => self.counts.put(0, 7)?,
            Op::Add | Op::Carry(_) | Op::Fenced { .. } => {}
        }
        Ok((tx.get(&self.counts, 0)?.unwrap(), String::new()))
    }
}

pub(crate) fn register(db: &Db) -> MachineHandle<Counter> {
    db.register(Counter::open(db)).unwrap()
}

/// Holds up a command for as long as its directory exists.
pub(crate) struct Gate(tempfile::TempDir);

impl Gate {
    pub(crate) fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.0.path().into()
    }

    /// Waits for the command to arrive. Dropping `self` then removes the directory, which lets the
    /// command continue.
    pub(crate) fn open(self) {
        self.wait_for_command();
    }

    fn wait_for_command(&self) {
        wait_for(|| self.path().join("arrived").exists().then_some(()));
    }

    fn pass(path: &std::path::Path) {
        let _ = std::fs::write(path.join("arrived"), "");
        wait_for(|| (!path.exists()).then_some(()));
    }
}

/// Regression: the writes of the kept transaction were committed, although its reads were stale.
#[test]
fn a_command_cannot_use_the_transaction_of_an_earlier_one() {
    struct Swapper {
        db: Db,
        kept: Mutex<Transaction>,
    }

    impl Machine for Swapper {
        type Command = u8;
        type Reply = ();
        type Error = Error;

        fn apply(&self, tx: &mut Transaction, value: u8) -> Result<(), Error> {
            tx.put(&self.db, "key", [value])?;
            std::mem::swap(tx, &mut self.kept.lock().unwrap());
            Ok(())
        }
    }

    let db = Db::temporary().unwrap();
    let swapper = db.register(Swapper { db: db.clone(), kept: db.transaction().into() }).unwrap();
    assert!(swapper.execute(&1).is_err() && swapper.execute(&2).is_err());
    assert!(db.get("key").unwrap().is_none());
}

/// Regression: such a transaction committed without validation.
#[test]
fn a_transaction_that_is_taken_from_a_command_cannot_commit() {
    struct Taker {
        db: Db,
        taken: mpsc::Sender<Transaction>,
    }

    impl Machine for Taker {
        type Command = u8;
        type Reply = u8;
        type Error = Error;

        fn apply(&self, tx: &mut Transaction, command: u8) -> Result<u8, Error> {
            tx.put(&self.db, "key", "value")?;
            self.taken.send(std::mem::replace(tx, self.db.transaction())).unwrap();
            Ok(command)
        }
    }

    let db = Db::temporary().unwrap();
    let (taken, received) = mpsc::channel();
    let taker = db.register(Taker { db: db.clone(), taken }).unwrap();
    assert!(taker.execute(&0).is_err());

    let outcome = received.try_recv().unwrap().commit();
    assert!(matches!(outcome, Err(Error::InvalidArgument(_))), "{outcome:?}");
    assert!(db.get("key").unwrap().is_none());
}

/// Returns the position of the leader among `nodes`, and its term.
fn leader(nodes: &[Db]) -> (usize, u64) {
    wait_for(|| {
        let all = nodes.iter().map(|db| db.leadership().next().unwrap().unwrap()).enumerate();
        all.filter(|(_, own)| own.is_leader).map(|(position, own)| (position, own.term)).next()
    })
}

/// The "task" stands for work tied to one leader: its `Op::Fenced` fails in any later term.
#[test]
fn commands_take_effect_once_and_a_task_is_fenced_when_the_leader_stops() {
    let cluster = Cluster::new(3);
    let mut nodes = Vec::from([1, 2, 3].map(|id| cluster.open(id)));
    let mut counters: Vec<_> = nodes.iter().map(register).collect();
    let (position, term) = leader(&nodes);
    let (old, _old_counter) = (nodes.remove(position), counters.remove(position));

    let counts = Counter::open(&nodes[0]).counts;
    let make_progress = || {
        let before = counts.get(0).unwrap().unwrap_or(0);
        wait_for(|| (counts.get(0).unwrap() > Some(before + 20)).then_some(()));
    };
    let is_done = AtomicBool::new(false);
    let add = |counter: &MachineHandle<Counter>| {
        let mut replies = Vec::new();
        while !is_done.load(Ordering::Relaxed) {
            replies.push(counter.execute(&Op::Reply(2000)).unwrap().0);
        }
        replies
    };

    let mut feed = nodes[0].leadership();
    let mut replies: Vec<_> = std::thread::scope(|scope| {
        let threads: Vec<_> =
            counters.iter().cycle().take(6).map(|one| scope.spawn(move || add(one))).collect();
        let news =
            scope.spawn(|| while feed.next_timeout(PATIENCE).unwrap().unwrap().term <= term {});
        make_progress();
        old.close().unwrap();
        make_progress();

        is_done.store(true, Ordering::Relaxed);
        news.join().unwrap();
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    replies.sort_unstable();

    // A lost or repeated command would leave a duplicate or a gap in the counts.
    assert_eq!(replies, Vec::from_iter(1..=counts.get(0).unwrap().unwrap()));

    let stale = counters[0].execute(&Op::Fenced { term });
    assert!(matches!(stale, Err(CounterError::Deposed)));
    let (_, term) = leader(&nodes);
    assert!(counters[0].execute(&Op::Fenced { term }).is_ok() || leader(&nodes).1 > term);
}

#[test]
fn a_majority_confirms_reads_while_a_command_runs() {
    let cluster = Cluster::new(2);
    let nodes = [1, 2].map(|id| cluster.open(id));
    let counters = nodes.each_ref().map(register);

    let gate = Gate::new();
    let wait = Op::Wait(gate.path());
    let mut slow = Box::pin(counters[0].execute_async(&wait));
    assert!(block_on(poll_once(&mut slow)).is_none());
    gate.wait_for_command();

    // Each of these needs a round of the leader's heartbeats.
    for db in nodes.iter().cycle().take(20) {
        assert_eq!(Counter::open(db).counts.get(0).unwrap(), None);
    }
    gate.open();
    assert_eq!(block_on(slow).unwrap().0, 1);
}

/// A later version of [`Counter`], on a node that never leads.
struct Newer;

#[derive(Serialize, Deserialize)]
enum NewerOp {
    Add,
    Subtract,
    Fenced { term: u64, is_dry_run: bool },
}

impl Machine for Newer {
    type Command = NewerOp;
    type Reply = bool;
    type Error = Error;

    fn apply(&self, _: &mut Transaction, _: NewerOp) -> Result<bool, Error> {
        unreachable!("a witness runs no commands")
    }
}

#[test]
#[ignore = "slow"]
fn a_leader_without_the_machine_or_with_another_version_says_so() {
    let cluster = Cluster::unfounded(3);
    let witness = cluster.options(3).witness(true).request_timeout(Duration::from_secs(10));
    let (nodes, witness) = std::thread::scope(|scope| {
        let opening = [scope.spawn(|| cluster.open(1)), scope.spawn(|| cluster.open(2))];
        let witness = cluster.open_with(3, witness).unwrap();
        (opening.map(|node| node.join().unwrap()), witness)
    });

    let counts = Counter::open(&nodes[0]).counts;
    let newer = witness.register(Newer).unwrap();

    // Only the witness has a machine so far. Its command must fail, but not the write behind it.
    let (early, put) = block_on(zip(
        newer.execute_async(&NewerOp::Add),
        witness.put_async("large", vec![1; 1 << 20]),
    ));
    put.unwrap();

    // Regression: each retry of the command logged the following 1 MiB put again.
    assert!(nodes[0].statistics().unwrap().wal_written_bytes < 20 << 20);
    assert!(matches!(early, Err(Error::Command(CommandError::NoMachine))), "{early:?}");

    // A command waits for a leader that is just starting.
    let mut waiting = Box::pin(newer.execute_async(&NewerOp::Add));
    assert!(block_on(poll_once(&mut waiting)).is_none());
    let _counters = nodes.each_ref().map(register);

    // `Counter` executes the command, but its reply is not the `bool` that `Newer` expects.
    assert!(matches!(block_on(waiting), Err(Error::UnreadableReply(_))));

    for op in [NewerOp::Subtract, NewerOp::Fenced { term: 0, is_dry_run: true }] {
        assert!(matches!(newer.execute(&op), Err(Error::Command(CommandError::Unrecognized(_)))));
    }
    assert_eq!(counts.get(0).unwrap(), Some(1));
}

/// Opens three nodes, and makes the first one lead.
fn three_nodes(cluster: &Cluster) -> [Db; 3] {
    let nodes = [1, 2, 3].map(|id| cluster.open(id));
    lead(&nodes, 0);
    nodes
}

fn lead(nodes: &[Db], position: usize) {
    wait_for(|| {
        let (current, _) = leader(nodes);
        if current != position {
            let _ = nodes[current].group().unwrap().transfer_leadership(position as u64 + 1);
        }
        (current == position).then_some(())
    });
}

/// Regression: the leader failed every command, kept leading, and was healthy.
#[test]
fn a_leader_whose_machine_has_a_replaced_keyspace_gives_way_until_it_has_a_current_one() {
    let cluster = Cluster::new(3);
    let nodes = three_nodes(&cluster);
    let stale = register(&nodes[0]);
    replace_counts(&nodes[0]);
    let _current = [&nodes[1], &nodes[2]].map(register);

    assert_eq!(stale.execute(&Op::Add).unwrap().0, 8);
    assert_ne!(leader(&nodes).0, 0);
    assert!(impairment_of(&nodes[1], 1).contains("replaced"));
    await_problem(&nodes[0], ProblemKind::NodeImpaired, Some((Severity::Warning, Some(1))));

    drop(stale);
    let _renewed = register(&nodes[0]);
    for db in &nodes {
        await_problem(db, ProblemKind::NodeImpaired, None);
    }
}

#[test]
fn a_local_store_whose_machine_has_a_replaced_keyspace_is_unwell_until_it_has_a_current_one() {
    let db = Db::temporary().unwrap();
    let stale = register(&db);
    replace_counts(&db);
    assert!(stale.execute(&Op::Add).is_err());
    assert_eq!(db.health().problems[0].kind, ProblemKind::NodeImpaired);

    drop(stale);
    let current = register(&db);
    assert!(db.health().is_ok(), "{}", db.health());
    assert_eq!(current.execute(&Op::Add).unwrap().0, 8);
}

#[test]
#[ignore = "slow"]
fn a_local_store_is_unwell_while_a_command_hangs() {
    let db = Db::temporary().unwrap();
    let counter = register(&db);
    std::thread::scope(|scope| {
        let gate = Gate::new();
        let op = Op::Wait(gate.path());
        scope.spawn(move || counter.execute(&op).unwrap());
        await_problem(&db, ProblemKind::RequestsFailing, Some((Severity::Warning, None)));
        gate.open();
    });
    assert!(db.health().is_ok(), "{}", db.health());
}

/// Replaces the keyspace of `Counter` by one in which the count is 7.
fn replace_counts(db: &Db) {
    db.typed_keyspace::<u8, u64>("converted").unwrap().put(0, 7).unwrap();
    db.swap_keyspaces("counts", "converted").unwrap();
}

#[test]
fn a_command_that_fails_is_counted_as_failed_and_leaves_its_store_well() {
    let cluster = Cluster::new(1);
    for db in [Db::temporary().unwrap(), cluster.open(1)] {
        let counter = register(&db);
        let before = db.statistics().unwrap();
        assert!(counter.execute(&Op::Panic).is_err());
        assert!(block_on(counter.execute_async(&Op::Panic)).is_err());
        assert!(counter.execute(&Op::Fail).is_err());
        counter.execute(&Op::Add).unwrap();

        let after = db.statistics().unwrap();
        assert_eq!(after.commits - before.commits, 1);
        assert_eq!(after.failed_commits - before.failed_commits, 3);
        assert!(db.health().is_ok(), "{}", db.health());
    }
}

/// Waits until `db` lists a node as impaired, and returns the reason.
fn impairment_of(db: &Db, node: u64) -> String {
    wait_for(|| {
        let impaired = db.group().unwrap().status().unwrap().impaired;
        impaired.into_iter().find_map(|(id, reason)| (id == node).then_some(reason))
    })
}

/// A machine that keeps a sum, in the first version of the guide's recipe for upgrades.
mod old {
    use super::*;

    #[derive(Serialize, Deserialize)]
    pub(super) enum Op {
        Add { step: u64, memo: Option<String> },
    }

    #[derive(Default, Serialize, Deserialize)]
    pub(super) struct Total {
        sum: u64,
        memo: Option<String>,
    }

    pub(super) struct Sum(Keyspace<u8, Total>);

    pub(super) fn register(db: &Db) -> MachineHandle<Sum> {
        db.register(Sum(db.typed_keyspace("sum").unwrap())).unwrap()
    }

    impl Machine for Sum {
        type Command = Op;
        type Reply = u64;
        type Error = Error;

        fn apply(&self, tx: &mut Transaction, Op::Add { step, memo }: Op) -> Result<u64, Error> {
            let sum = tx.get(&self.0, 0)?.unwrap_or_default().sum + step;
            tx.put(&self.0, 0, Total { sum, memo }).map(|()| sum)
        }
    }
}

/// The second version adds a command and a field, removes a field, and renames a field and a type.
mod new {
    use super::*;

    #[derive(Serialize, Deserialize)]
    pub(super) enum Op {
        Add {
            #[serde(rename = "step")]
            amount: u64,
        },
        Double,
    }

    #[derive(Default, Serialize, Deserialize)]
    pub(super) struct Tally {
        #[serde(rename = "sum")]
        value: u64,
        #[serde(rename = "memo", default, skip_serializing)]
        _memo: Option<String>,
        doublings: Option<u64>,
    }

    pub(super) struct Sum(Keyspace<u8, Tally>);

    pub(super) fn register(db: &Db) -> MachineHandle<Sum> {
        let db = db.with_type_name::<Tally>("Total").unwrap();
        db.register(Sum(db.typed_keyspace("sum").unwrap())).unwrap()
    }

    impl Machine for Sum {
        type Command = Op;
        type Reply = u64;
        type Error = Error;
        const VERSION: u32 = 1;

        fn apply(&self, tx: &mut Transaction, op: Op) -> Result<u64, Error> {
            let mut tally = tx.get(&self.0, 0)?.unwrap_or_default();
            match op {
                Op::Add { amount } => tally.value += amount,
                Op::Double => {
                    tally.value *= 2;
                    *tally.doublings.get_or_insert(0) += 1;
                }
            }
            tx.put(&self.0, 0, &tally).map(|()| tally.value)
        }
    }
}

#[test]
fn the_recipe_for_upgrades_works_whichever_version_leads() {
    let cluster = Cluster::new(3);
    let nodes = three_nodes(&cluster);
    let impairment = |id| impairment_of(&nodes[2], id);
    let add = old::Op::Add { step: 5, memo: Some("removed in version 1".into()) };

    // The first leader has no machine at all.
    let old = old::register(&nodes[1]);
    assert_eq!(old.execute(&add).unwrap(), 5);
    assert!(impairment(1).contains("no machine"));
    await_problem(&nodes[2], ProblemKind::NodeImpaired, Some((Severity::Warning, Some(1))));

    // Each version runs the other's commands on the other's values.
    let new = new::register(&nodes[2]);
    wait_for(|| (nodes[1].group().unwrap().status().unwrap().impaired.len() == 1).then_some(()));
    assert_eq!(new.execute(&new::Op::Add { amount: 1 }).unwrap(), 6);
    lead(&nodes, 2);
    assert_eq!(old.execute(&add).unwrap(), 11);
    lead(&nodes, 1);
    assert_eq!(old.execute(&add).unwrap(), 16);

    // The old leader gives way for a new command.
    assert_eq!(new.execute(&new::Op::Double).unwrap(), 32);
    assert!(impairment(2).ends_with("it cannot decode a command"));

    // After a new registration it may lead again, and gives way for a new field.
    drop(old);
    let old = old::register(&nodes[1]);
    lead(&nodes, 1);
    assert_eq!(old.execute(&add).unwrap(), 37);
    wait_for(|| impairment(2).contains("rewrite a value in keyspace").then_some(()));

    drop(old);
    let _upgraded = [&nodes[0], &nodes[1]].map(new::register);
    await_problem(&nodes[2], ProblemKind::NodeImpaired, None);
}

#[test]
#[ignore = "slow"]
fn a_command_that_meets_a_corrupt_table_runs_on_another_node() {
    let cluster = Cluster::new(3);
    let [first, second, third] = three_nodes(&cluster);
    let add_ballast = |name| {
        let mut batch = first.batch();
        let ballast = first.keyspace(name).unwrap();
        for key in 0..200 {
            batch.put(&ballast, [key], crate::damage::noise(500 + usize::from(key))).unwrap();
        }
        batch.commit().unwrap();
    };
    add_ballast("before");
    Counter::open(&first).counts.put(0, 41).unwrap();
    add_ballast("after");
    first.compact_range(..).unwrap();

    // The restart empties the cache. The ballast keeps the count out of the blocks that opening the
    // store and a session read.
    first.close().unwrap();
    let nodes = [cluster.open(1), second, third];
    let counters = nodes.each_ref().map(register);
    lead(&nodes, 0);

    nodes[1].put("opens", "a session").unwrap();
    let is_table = |path: &PathBuf| path.extension() == Some("table".as_ref());
    for table in crate::contents(&cluster.dir(1)).into_keys().filter(is_table) {
        let file = std::fs::File::options().write(true).open(table).unwrap();
        (&file).write_all(&vec![0xff; file.metadata().unwrap().len() as usize]).unwrap();
    }
    assert_eq!(counters[1].execute(&Op::Add).unwrap().0, 42);
    assert!(impairment_of(&nodes[1], 1).contains("storage"));
}

/// The command is sent by the leader itself, whose later writes are ordered behind it.
#[test]
#[ignore = "slow"]
fn a_hung_command_moves_to_the_next_leader_and_does_not_keep_its_node_from_closing() {
    let cluster = Cluster::new(3);
    let nodes = three_nodes(&cluster);
    let [first, _others @ ..] = nodes.each_ref().map(register);
    lead(&nodes, 0);

    let gate = Gate::new();
    let hang = Op::WaitOnce(gate.path());
    let (reply, put) = block_on(zip(first.execute_async(&hang), nodes[0].put_async("key", "")));
    assert_eq!(reply.unwrap().0, 1);
    put.unwrap();
    assert!(impairment_of(&nodes[2], 1).contains("progress"));

    let [hung, other, _third] = nodes;
    hung.close().unwrap();
    drop(gate);
    assert_eq!(Counter::open(&other).counts.get(0).unwrap(), Some(1));
}

/// Regression: refusing the leader's own write behind the command deadlocked its proposer.
#[test]
#[ignore = "slow"]
fn a_write_behind_a_slow_command_is_refused_and_later_ones_succeed() {
    let cluster = Cluster::unfounded(2);
    let options =
        |id| cluster.options(id).witness(id == 2).request_timeout(Duration::from_secs(10));
    let open = |id| cluster.open_with(id, options(id)).unwrap();
    let (leader, witness) = std::thread::scope(|scope| {
        let witness = scope.spawn(|| open(2));
        (open(1), witness.join().unwrap())
    });
    let counters = [&leader, &witness].map(|db| db.register(Counter::open(&leader)).unwrap());

    // No other node has data, so the leader keeps waiting for the command.
    let gate = Gate::new();
    let wait = Op::Wait(gate.path());
    let mut slow = Box::pin(counters[1].execute_async(&wait));
    assert!(block_on(poll_once(&mut slow)).is_none());
    gate.wait_for_command();
    assert!(matches!(leader.put("key", ""), Err(Error::Unavailable(_))));

    gate.open();
    assert_eq!(block_on(slow).unwrap().0, 1);
    leader.put("key", "").unwrap();
}
