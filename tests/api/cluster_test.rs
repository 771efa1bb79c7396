//! Tests that `testing::cluster_test` passes a correct program and fails faulty ones. The example
//! `ledger` tests its handling of `Unknown`, and its replay.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::io::{BufRead, BufReader};
use std::marker::PhantomData;
use std::panic::{RefUnwindSafe, catch_unwind};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use strandline::replicated::NodeOptions;
use strandline::testing::{Client, ClusterTest, Process, Report, cluster_test, crash_test};
use strandline::{
    Change, Db, Error, Keyspace, Machine, MemoryBudget, Position, Result, Transaction,
};

/// Gives each order the next number. It stores a random receipt, so it is not deterministic.
struct OrderBook(Keyspace<u64, (u64, bool)>);

impl OrderBook {
    fn open(db: &Db) -> Result<Self> {
        db.typed_keyspace("orders").map(Self)
    }
}

impl Machine for OrderBook {
    type Command = u64;
    type Reply = (u64, bool);
    type Error = Error;

    fn apply(&self, tx: &mut Transaction, price: u64) -> Result<(u64, bool)> {
        assert!(price > 0, "nothing is free");
        let number = tx.iter(&self.0).next_back().transpose()?.map_or(0, |(last, _)| last + 1);
        let receipt = RandomState::new().hash_one(0).is_multiple_of(2);
        tx.put(&self.0, number, (price, receipt))?;
        Ok((number, receipt))
    }
}

#[test]
#[should_panic(expected = "use `testing::cluster_test`")]
fn a_crash_test_of_a_replica_points_to_the_cluster_test() {
    let node = || NodeOptions::new("127.0.0.1:1", "127.0.0.1:1").init(true);
    crash_test(
        |_, (): &mut ()| Db::options().replicated(node()).open("store").map(drop),
        |_, ()| Ok(()),
    );
}

#[test]
fn an_order_book_keeps_the_orders_of_commands_and_transactions() {
    let place = async |client: &Client<OrderBook, BTreeSet<(u64, u64, bool)>>| {
        let db = client.db();
        let book = OrderBook::open(db)?;
        let orders = book.0.clone();
        let price = 1 + client.random(100);
        let (number, receipt) = match client.random(4) {
            0 => client.machine().execute(&price)?,
            1 => client.machine().execute_async(&price).await?,
            2 => db.transact(|tx| book.apply(tx, price))?,
            _ => db.transact_async(move |tx| book.apply(tx, price)).await?,
        };
        assert!(client.notes(|placed| placed.insert((number, price, receipt))));
        assert_eq!(orders.get_async(number).await?, Some((price, receipt)));
        let scanned = orders.range_async(..=number).await.rev().next().await.transpose()?;
        assert_eq!(scanned, Some((number, (price, receipt))));

        let leadership = db.leadership().next_async().await?;
        assert_eq!(leadership.is_leader, leadership.leader == Some(client.node()));
        Ok(())
    };

    let report = cluster_test(OrderBook::open, place, |db, placed| {
        let orders = OrderBook::open(db)?.0;
        let snapshot = db.snapshot();
        for (number, price, receipt) in placed {
            assert_eq!(snapshot.get(&orders, number)?, Some((*price, *receipt)));
        }

        let mut feed = db.changes(db.position())?;
        assert!(feed.next_timeout(Duration::from_millis(50))?.is_none());
        db.put("closed", "")?;
        assert!(feed.next_timeout(Duration::MAX)?.is_some());
        Ok(())
    });
    assert!(report.acknowledged > 500, "{report}");
}

#[test]
#[ignore = "slow"]
fn closures_of_concurrent_tasks_lose_no_update_with_plain_reads() {
    let count = async |client: &Client<OrderBook, BTreeSet<u64>>| {
        let db = client.db();
        let counts = db.typed_keyspace::<u8, u64>("counts")?;
        let increment = db.transact_async(move |tx| {
            let count = counts.get(0)?.unwrap_or(0) + 1;
            tx.put(&counts, 0, count).map(|()| count)
        });

        // The plain write shares its thread with the closure, but is not inside it.
        let (count, put) = futures_lite::future::zip(increment, db.put_async("beside", "")).await;
        assert!(!matches!(put, Err(Error::NestedTransaction)));
        let count = count?;
        assert!(client.notes(|seen| seen.insert(count)), "{count} was counted twice");
        Ok::<(), Error>(())
    };
    cluster_test(OrderBook::open, count, |_, _| Ok(()));
}

/// A node often proposes a write before it has applied the swap that precedes it in the log.
#[test]
#[ignore = "slow"]
fn no_write_reaches_a_keyspace_that_was_swapped_away_on_any_node() {
    test_blocking(|client| {
        let db = client.db();
        let live = db.keyspace("live")?;
        if client.random(4) == 0 {
            return db.keyspace("standby").and_then(|_| db.swap_keyspaces("live", "standby"));
        }

        let mut batch = db.batch();
        batch.delete(&live, "key")?;
        let position = batch.commit()?;

        // The feed names a keyspace as it was called at the commit.
        if let Some(commit) = db.changes(Position(position.0 - 1))?.try_next()? {
            let expected = Change::Delete { keyspace: "live".into(), key: "key".into() };
            assert_eq!(commit.changes, [expected]);
        }
        Ok(())
    });
}

fn test_blocking(client: fn(&Client<OrderBook>) -> Result<()>) {
    cluster_test(OrderBook::open, async move |own| client(own), |_, ()| Ok(()));
}

#[test]
#[should_panic(expected = "another client has got the number")]
fn blocking_clients_of_different_nodes_race() {
    test_blocking(|client| {
        // This client is wrong on purpose: it assumes that no order arrives between its two calls.
        let next = OrderBook::open(client.db())?.0.iter().try_count()?;
        let (number, _) = client.machine().execute(&1)?;
        assert_eq!(number, next as u64, "another client has got the number");
        Ok(())
    });
}

#[test]
#[should_panic(expected = "nothing is free")]
fn a_panic_of_the_machine_fails_the_test_even_if_the_client_ignores_it() {
    test_blocking(|client| client.machine().execute(&0).map(drop).or(Ok(())));
}

#[test]
#[should_panic(expected = "a cluster test does not simulate")]
fn a_client_that_never_succeeds_fails_the_test_with_its_error() {
    test_blocking(|client| client.db().group().unwrap().transfer_leadership(1));
}

#[test]
#[should_panic(expected = "has no successful call")]
fn a_client_that_waits_for_ever_fails_the_test() {
    test_blocking(|client| client.db().leadership().last().unwrap().map(drop));
}

/// The mistakes of a [`Locks`] service and its clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    None,
    Retry,
    StateInMemory,
    EffectInApply,
    StaleRead,
    NoTokenCheck,
    /// The same, with a deadline that the machine keeps itself.
    NoTokenCheckOfOwnDeadline,
    CallersClock,
    NoTermCheck,
    SchedulerGivesUp,
}

#[derive(Debug, Serialize, Deserialize)]
enum Step {
    Acquire { now: SystemTime },
    Read,
    Store { token: u64, value: u64 },
    Release { token: u64 },
    Add { id: u64 },
    Tick { term: u64 },
}

/// A lease that protects one value, and some unrelated commands. The versions differ only in type.
struct Locks<const V: u32> {
    bug: Bug,
    /// The token and the deadline.
    lease: Keyspace<u8, (u64, SystemTime)>,
    numbers: Keyspace<String, u64>,
    cached_token: AtomicU64,
    mails: Mails,
}

/// The effects that `apply` has had outside of the store.
type Mails = Arc<Mutex<Vec<u64>>>;

const LEASE: Duration = Duration::from_millis(100);

impl<const V: u32> Machine for Locks<V> {
    const VERSION: u32 = V;
    type Command = Step;
    type Reply = Option<u64>;
    type Error = Error;

    fn apply(&self, tx: &mut Transaction, step: Step) -> Result<Option<u64>> {
        let number = |tx: &Transaction, name: &str| -> Result<u64> {
            Ok(tx.get(&self.numbers, name)?.unwrap_or(0))
        };
        let stored = tx.get(&self.lease, 0)?;
        let holder = stored.filter(|(_, end)| *end > tx.now()).map(|(token, _)| token);
        let checks_token = !matches!(self.bug, Bug::NoTokenCheck | Bug::NoTokenCheckOfOwnDeadline);

        match step {
            Step::Acquire { now } if holder.is_none() => {
                let cached = self.cached_token.load(Ordering::Relaxed);
                let uses_cache = self.bug == Bug::StateInMemory && cached > 0;
                let token = 1 + if uses_cache { cached } else { number(tx, "token")? };
                self.cached_token.store(token, Ordering::Relaxed);
                tx.put(&self.numbers, "token", token)?;

                let start = if self.bug == Bug::CallersClock { now } else { tx.now() };
                let end = start + LEASE;
                assert!(end <= tx.now() + LEASE, "a lease is too long");
                let is_own = self.bug == Bug::NoTokenCheckOfOwnDeadline;
                let ttl = if is_own { Duration::from_secs(1 << 20) } else { LEASE };
                tx.put_with_ttl(&self.lease, 0, (token, end), ttl).map(|()| Some(token))
            }
            Step::Read => number(tx, "value").map(Some),
            Step::Store { token, value } if !checks_token || holder == Some(token) => {
                tx.put(&self.numbers, "value", value).map(|()| Some(value))
            }
            Step::Release { token } if holder == Some(token) => {
                tx.delete(&self.lease, 0).map(|()| Some(0))
            }
            Step::Add { id } => {
                if self.bug == Bug::EffectInApply {
                    self.mails.lock().unwrap().push(id);
                }
                let key = format!("add {id}");
                tx.put(&self.numbers, &key, number(tx, &key)? + 1).map(|()| Some(0))
            }
            Step::Tick { term } if self.bug == Bug::NoTermCheck || tx.term() == Some(term) => {
                assert!(term >= number(tx, "term")?, "a deposed scheduler has acted");
                tx.put(&self.numbers, "term", term).map(|()| Some(term))
            }
            _ => Ok(None),
        }
    }
}

#[derive(Default)]
struct Notes {
    last_id: u64,
    tokens: BTreeSet<u64>,
    stored: BTreeSet<u64>,
}

fn add<const V: u32>(client: &Client<Locks<V>, Notes>, bug: Bug) -> Result<()> {
    let id = client.notes(|notes| {
        notes.last_id += 1;
        notes.last_id
    });
    loop {
        match client.machine().execute(&Step::Add { id }) {
            Err(Error::Unknown) if bug == Bug::Retry => {}
            outcome => return outcome.map(drop),
        }
    }
}

fn increment<const V: u32>(client: &Client<Locks<V>, Notes>, bug: Bug) -> Result<()> {
    let locks = client.machine();
    let Some(token) = locks.execute(&Step::Acquire { now: client.now() })? else { return Ok(()) };
    assert!(client.notes(|notes| notes.tokens.insert(token)), "a token was given twice");

    let value = if bug == Bug::StaleRead {
        let numbers = client.db().typed_keyspace::<String, u64>("numbers")?;
        let snapshot = client.db().group().unwrap().stale_snapshot(Duration::from_secs(1))?;
        snapshot.get(&numbers, "value")?
    } else {
        locks.execute(&Step::Read)?
    };

    let value = value.unwrap_or(0) + 1;
    if locks.execute(&Step::Store { token, value })?.is_some() {
        assert!(client.notes(|notes| notes.stored.insert(value)), "an update was lost");
    }
    locks.execute(&Step::Release { token }).map(drop)
}

fn schedule<const V: u32>(client: &Client<Locks<V>, Notes>, bug: Bug) -> Result<()> {
    let mut feed = client.db().leadership();
    let mut leadership = feed.next().unwrap()?;
    loop {
        if leadership.is_leader {
            let ticked = client.machine().execute(&Step::Tick { term: leadership.term });
            if bug == Bug::SchedulerGivesUp {
                ticked?;
            }
        }
        leadership = feed.next_timeout(Duration::from_millis(50))?.unwrap_or(leadership);
    }
}

fn opener<const V: u32>(bug: Bug, mails: Mails) -> impl Fn(&Db) -> Result<Locks<V>> {
    move |db| {
        Ok(Locks {
            bug,
            lease: db.expiring_keyspace("lease")?,
            numbers: db.typed_keyspace("numbers")?,
            cached_token: AtomicU64::new(0),
            mails: Arc::clone(&mails),
        })
    }
}

fn work<const V: u32>(client: &Client<Locks<V>, Notes>, bug: Bug) -> Result<()> {
    if client.random(2) == 0 { add(client, bug) } else { increment(client, bug) }
}

fn check_locks(db: &Db, mails: &Mails) -> Result<()> {
    let mails = std::mem::take(&mut *mails.lock().unwrap());
    assert_eq!(mails.len(), BTreeSet::from_iter(&mails).len(), "a mail was sent twice");

    for pair in db.typed_keyspace::<String, u64>("numbers")?.iter() {
        let (key, count) = pair?;
        assert!(!key.starts_with("add") || count == 1, "an addition was made twice");
    }
    Ok(())
}

fn first_version(bug: Bug, mails: &Mails) -> ClusterTest<Locks<0>, Notes, Error> {
    ClusterTest::new(opener(bug, Arc::clone(mails)), async move |client| work(client, bug))
        .task(async move |client| schedule(client, bug))
}

fn test_locks(bug: Bug) -> Report {
    let mails = Mails::default();
    first_version(bug, &mails).run(move |db, _| check_locks(db, &mails))
}

/// Runs a test twice. It must fail for the `reason`, and with the same history.
fn assert_found(reason: &str, test: impl Fn() -> Report + RefUnwindSafe) {
    let fail = || *catch_unwind(&test).expect_err(reason).downcast::<String>().unwrap();
    let failure = fail();
    assert!(failure.contains(reason), "{failure}");
    assert_eq!(fail(), failure);
}

#[test]
fn a_retry_after_an_unknown_outcome_is_found() {
    assert_found("an addition was made twice", || test_locks(Bug::Retry));
}

#[test]
fn state_in_memory_is_found() {
    assert_found("a token was given twice", || test_locks(Bug::StateInMemory));
}

#[test]
fn an_effect_outside_of_the_transaction_is_found() {
    assert_found("a mail was sent twice", || test_locks(Bug::EffectInApply));
}

#[test]
fn a_write_that_rests_on_a_stale_read_is_found() {
    assert_found("an update was lost", || test_locks(Bug::StaleRead));
}

#[test]
fn a_missing_check_of_a_token_is_found() {
    assert_found("an update was lost", || test_locks(Bug::NoTokenCheck));
}

#[test]
#[ignore = "slow"]
fn a_missing_check_of_a_token_is_found_if_the_machine_keeps_the_deadline() {
    assert_found("an update was lost", || test_locks(Bug::NoTokenCheckOfOwnDeadline));
}

#[test]
fn a_deadline_by_the_clock_of_the_caller_is_found() {
    assert_found("a lease is too long", || test_locks(Bug::CallersClock));
}

#[test]
fn a_scheduler_without_a_check_of_its_term_is_found() {
    assert_found("a deposed scheduler has acted", || test_locks(Bug::NoTermCheck));
}

#[test]
fn a_scheduler_that_stops_at_a_timeout_is_found() {
    assert_found("a task has ended with an error", || test_locks(Bug::SchedulerGivesUp));
}

#[test]
#[ignore = "slow"]
fn a_correct_lock_service_passes_an_upgrade_and_meets_each_fault_often() {
    let bug = Bug::None;
    let mails = Mails::default();
    let report = first_version(bug, &mails)
        .upgrade(opener::<1>(bug, Arc::clone(&mails)), async move |client| work(client, bug))
        .task(async move |client| schedule(client, bug))
        .run(move |db, _| check_locks(db, &mails));

    let counts = [
        report.unknown,
        report.repeated_runs,
        report.deposed_writes,
        report.kills,
        report.power_cuts,
        report.partitions,
        report.pauses,
        report.stalls,
        report.holdups,
        report.clock_jumps,
        report.upgrades,
        report.downgrades,
        report.mixed_runs,
    ];
    assert!(counts.iter().all(|count| *count >= 20) && report.replacements >= 5, "{report}");
}

/// Replies with a default `R` to each `C`.
struct Echo<C, R>(PhantomData<fn(C) -> R>);

impl<C, R> Machine for Echo<C, R>
where
    C: Serialize + DeserializeOwned + 'static,
    R: Serialize + DeserializeOwned + Default + 'static,
{
    type Command = C;
    type Reply = R;
    type Error = Error;

    fn apply(&self, _: &mut Transaction, _: C) -> Result<R> {
        Ok(R::default())
    }
}

impl<C, R> Echo<C, R> {
    fn open(_: &Db) -> Result<Self> {
        Ok(Self(PhantomData))
    }
}

async fn send_default<M: Machine<Command: Default>>(client: &Client<M>) -> Result<(), M::Error> {
    client.machine().execute(&M::Command::default()).map(drop)
}

#[test]
fn a_version_that_cannot_decode_older_commands_is_found() {
    assert_found("although no node has had a newer one", || {
        let old = ClusterTest::new(Echo::<u64, ()>::open, send_default);
        old.upgrade(Echo::<String, ()>::open, send_default).run(|_, ()| Ok(()))
    });
}

#[test]
fn a_reply_that_another_version_cannot_decode_is_found() {
    assert_found("cannot decode the reply", || {
        let old = ClusterTest::new(Echo::<(), u64>::open, send_default);
        old.upgrade(Echo::<(), String>::open, send_default).run(|_, ()| Ok(()))
    });
}

#[test]
fn a_version_that_cannot_start_after_a_newer_one_is_found() {
    let open_old = |db: &Db| match db.get("format")? {
        None => Echo::<(), ()>::open(db),
        Some(_) => Err(Error::InvalidArgument("the format is too new".into())),
    };
    let open_new = |db: &Db| db.put("format", "2").and_then(|_| Echo::<(), ()>::open(db));

    assert_found("keeps failing without a fault", || {
        let old = ClusterTest::new(open_old, send_default);
        old.upgrade(open_new, send_default).run(|_, ()| Ok(()))
    });
}

#[test]
#[should_panic(expected = "contain the real time")]
fn a_program_that_reads_the_real_clock_is_found() {
    cluster_test(
        Echo::<SystemTime, ()>::open,
        async |client| client.machine().execute(&SystemTime::now()),
        |_, ()| Ok(()),
    );
}

/// Keeps the keys of the store in memory. It has no machine.
struct Mirror {
    db: Db,
    keys: Mutex<BTreeSet<Vec<u8>>>,
    has_gap: bool,
}

impl Mirror {
    fn start(process: Process, has_gap: bool) -> Arc<Self> {
        let mirror = Arc::new(Self { db: process.db().clone(), keys: Mutex::default(), has_gap });
        let own = Arc::clone(&mirror);
        process.clone().spawn(async move {
            while own.follow().await.is_err() {
                process.sleep(Duration::from_millis(10)).await;
            }
        });
        mirror
    }

    async fn follow(&self) -> Result<()> {
        let snapshot = self.db.snapshot_async().await;
        let position = if self.has_gap { self.db.position() } else { snapshot.position() };
        {
            // The clients take this lock too, and a holdup must not make them block on it.
            let mut keys = self.keys.lock().unwrap();
            *keys = snapshot.iter(&self.db).keys().collect::<Result<_>>()?;
        }

        let mut feed = self.db.changes(position)?;
        loop {
            for change in feed.next_async().await?.changes {
                if let Change::Put { key, .. } = change {
                    self.keys.lock().unwrap().insert(key);
                }
            }
        }
    }

    async fn add(&self, key: &[u8]) -> Result<()> {
        let is_known = self.keys.lock().unwrap().contains(key);
        if is_known { Ok(()) } else { self.db.put_async(key, "").await }
    }
}

fn test_mirror(has_gap: bool) -> Report {
    ClusterTest::service(
        async move |process| Ok(Mirror::start(process, has_gap)),
        async |client: &Client<Arc<Mirror>>| {
            client.service().add(&client.random(u64::MAX).to_le_bytes()).await
        },
    )
    .run_with_nodes(async |_, (), nodes| {
        assert_eq!(nodes.len(), 3);
        for mirror in nodes.values() {
            let snapshot = mirror.db.snapshot_async().await;
            let stored: BTreeSet<_> = snapshot.iter(&mirror.db).keys().collect::<Result<_>>()?;
            assert!(*mirror.keys.lock().unwrap() == stored, "a mirror has missed a key");
        }
        Ok(())
    })
}

#[test]
fn a_gap_between_a_snapshot_and_its_feed_is_found() {
    assert_found("a mirror has missed a key", || test_mirror(true));
}

#[test]
#[ignore = "slow"]
fn a_feed_from_the_position_of_its_snapshot_passes() {
    let report = test_mirror(false);
    assert!(report.holdups > 100 && report.replacements > 0, "{report}");
}

#[test]
#[should_panic(expected = "a write has come between")]
fn writes_happen_between_two_calls_that_do_not_wait() {
    test_blocking(|client| {
        assert_eq!(client.db().position(), client.db().position(), "a write has come between");
        client.machine().execute(&1).map(drop)
    });
}

#[test]
#[should_panic(expected = "an older value has replaced a newer one")]
fn a_thread_can_overtake_another_of_its_process_after_a_read() {
    cluster_test(
        OrderBook::open,
        async |client: &Client<OrderBook, BTreeMap<u64, Position>>| {
            let read = client.db().snapshot().position();
            let earlier = client.notes(|latest| latest.insert(client.node(), read));
            let is_newest = read == Position::START || earlier <= Some(read);
            assert!(is_newest, "an older value has replaced a newer one");
            client.machine().execute(&1).map(drop)
        },
        |_, _| Ok(()),
    );
}

#[test]
#[should_panic(expected = "enough processes have crashed")]
fn a_crash_destroys_the_memory_of_a_process() {
    let starts = Arc::new(AtomicU64::new(0));
    let start = async move |process: Process| {
        starts.fetch_add(1, Ordering::Relaxed);
        Ok((Arc::clone(&starts), process))
    };

    let test = ClusterTest::service(start, async |client| client.db().put("key", ""));
    test.run_with_nodes(async |_, (), nodes| {
        for (node, (starts, process)) in nodes {
            assert_eq!(process.node(), *node);
            assert_eq!(Arc::strong_count(starts), 1 + nodes.len(), "a memory has survived");
            assert!(starts.load(Ordering::Relaxed) < 10, "enough processes have crashed");
        }
        Ok(())
    });
}

#[test]
#[should_panic(expected = "the second start has succeeded")]
fn a_failed_start_ends_its_tasks() {
    let start = async |process: Process| {
        let registered = process.db().register(Echo::<(), ()>(PhantomData));
        let handle = registered.expect("the task of the failed start has dropped its handle");
        let own = process.clone();
        process.spawn(async move {
            own.sleep(Duration::MAX).await;
            drop(handle);
        });

        assert!(process.db().get("has started")?.is_none(), "the second start has succeeded");
        process.db().put("has started", "")?;
        Err::<(), _>(Error::Conflict)
    };
    ClusterTest::service(start, async |_| Ok(())).run(|_, ()| Ok(()));
}

/// Fails at the end of the first seed, with the outcome of reading the feed from its start.
fn read_whole_feed(options: strandline::Options) -> Report {
    let write = async |client: &Client<()>| client.db().put("key", [7; 4000]);
    ClusterTest::service(async |_| Ok(()), write).options(options).run(|db, ()| {
        db.changes(Position::START)?.try_next()?;
        panic!("the feed is complete");
    })
}

#[test]
fn the_stores_get_the_options() {
    assert_found("ChangesTrimmed", || read_whole_feed(Db::options()));
    assert_found("the feed is complete", || {
        let budget = MemoryBudget::new(16 << 20);
        read_whole_feed(Db::options().retain_commits(100_000).memory_budget(budget))
    });
}

#[test]
#[should_panic(expected = "cannot open its stores with these options")]
fn options_that_a_node_would_refuse_are_refused() {
    read_whole_feed(Db::options().read_only(true));
}

#[test]
#[should_panic(expected = "cannot decode the reply")]
fn the_upgrade_of_a_service_is_checked_too() {
    type Handle<R> = strandline::MachineHandle<Echo<(), R>>;
    ClusterTest::service(
        async |process| process.db().register(Echo(PhantomData)),
        async |client: &Client<Handle<u64>>| client.service().execute(&()).map(drop),
    )
    .upgrade_service(
        async |process| process.db().register(Echo(PhantomData)),
        async |client: &Client<Handle<String>>| client.service().execute(&()).map(drop),
    )
    .run(|_, ()| Ok(()));
}

#[test]
#[should_panic(expected = "a thread that the cluster test does not simulate")]
fn a_call_from_another_thread_fails_the_test_even_if_its_error_is_ignored() {
    test_blocking(|client| {
        let db = client.db().clone();
        std::thread::spawn(move || drop(db.put("key", ""))).join().unwrap();
        Ok(())
    });
}

#[test]
#[should_panic(expected = "timers and sockets are not simulated")]
fn a_timer_of_tokio_fails_the_test_with_advice() {
    let sleep = async |_: &Client<()>| {
        tokio::time::sleep(Duration::from_millis(1)).await;
        Ok::<_, Error>(())
    };
    ClusterTest::service(async |_| Ok(()), sleep).run(|_, ()| Ok(()));
}

#[test]
#[should_panic(expected = "a cluster test opens the store itself")]
fn a_service_cannot_open_a_node_of_its_own() {
    test_blocking(|_| {
        let node = NodeOptions::new("127.0.0.1:1", "127.0.0.1:1").init(true);
        Db::options().replicated(node).open("store").unwrap();
        Ok(())
    });
}

#[test]
#[ignore = "slow"]
fn a_lock_that_is_held_during_a_write_is_reported() {
    const IS_CHILD: &str = "STRANDLINE_TEST_IS_STUCK";
    if std::env::var_os(IS_CHILD).is_some() {
        let write = async |client: &Client<Mutex<()>>| {
            let _guard = client.service().lock();
            client.db().put("key", "")
        };
        ClusterTest::service(async |_| Ok(Mutex::new(())), write).run(|_, ()| Ok(()));
        return;
    }

    // The child would fail only after a minute, so it is killed once it has warned.
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["a_lock_that_is_held_during_a_write", "--include-ignored"])
        .env(IS_CHILD, "1")
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stderr.take().unwrap()).lines();
    let has_warned = lines.any(|line| line.unwrap().contains("a lock whose holder waits"));
    child.kill().unwrap();
    child.wait().unwrap();
    assert!(has_warned);
}

#[test]
#[ignore = "slow"]
#[should_panic(expected = "the thread has continued")]
fn a_thread_that_blocks_for_some_seconds_is_not_stuck() {
    test_blocking(|_| {
        // On a busy machine, it may wait as long for a full pipe or for the lock of a backtrace.
        std::thread::sleep(Duration::from_secs(6));
        panic!("the thread has continued");
    });
}

/// Takes the lock of its process when it is dropped, like a guard that counts requests.
struct Visit<'a>(&'a Mutex<()>, &'a AtomicU64);

impl Drop for Visit<'_> {
    fn drop(&mut self) {
        self.1.fetch_add(u64::from(self.0.try_lock().is_err()), Ordering::Relaxed);
    }
}

#[test]
#[should_panic(expected = "enough processes have crashed")]
fn a_crash_in_a_holdup_leaves_no_lock_held_or_poisoned() {
    static STARTS: AtomicU64 = AtomicU64::new(0);
    static UNUSABLE_LOCKS: AtomicU64 = AtomicU64::new(0);

    let start = async |_| {
        assert_eq!(UNUSABLE_LOCKS.load(Ordering::Relaxed), 0, "a destructor cannot take its lock");
        assert!(STARTS.fetch_add(1, Ordering::Relaxed) < 60, "enough processes have crashed");
        Ok(Mutex::new(()))
    };
    let visit = async |client: &Client<Mutex<()>>| {
        let _visit = Visit(client.service(), &UNUSABLE_LOCKS);
        let snapshot = client.db().snapshot();
        {
            let _guard = client.service().lock().unwrap();
            for _ in 0..10 {
                client.db().position();
                client.db().current_name();
                snapshot.iter(client.db()).next().transpose()?;
            }
        }
        client.db().put("key", "")
    };
    ClusterTest::service(start, visit).run(|_, ()| Ok(()));
}
