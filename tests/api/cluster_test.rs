//! Tests that `testing::cluster_test` passes a correct program and fails faulty ones. The example
//! `ledger` tests its handling of `Unknown`, and its replay.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use strandline::replicated::NodeOptions;
use strandline::testing::{Client, cluster_test, crash_test};
use strandline::{Db, Error, Keyspace, Machine, Result, Transaction};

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

        let leadership = db.leadership().next_async().await?;
        assert_eq!(leadership.is_leader, leadership.leader == Some(client.node()));
        Ok(())
    };

    let acknowledged = cluster_test(OrderBook::open, place, |db, placed| {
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
    assert!(acknowledged > 500, "{acknowledged}");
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
