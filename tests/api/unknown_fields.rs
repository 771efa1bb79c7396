//! Programs with different versions of a type, which must not erase each other's fields.
//!
//! `old::Account` lacks the field `deposits`. It can read a value that has the field, but the store
//! must refuse the writes that would erase it. `keys::losses` has the rules.

use std::collections::{BTreeMap, HashMap};

use futures_lite::future::block_on;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use strandline::testing::TestDisk;
use strandline::{AsValue, CommandError, Db, Error, Keyspace, Machine, Transaction};
use strandline_disk::SimulatedDisk;

use crate::cluster::Cluster;
use crate::key_shapes::without_schema;
use crate::{PATIENCE, wait_for};

mod old {
    #[derive(Clone, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
    pub(super) struct Account {
        pub balance: u64,
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Account {
    balance: u64,
    #[serde(default)]
    deposits: u64,
}

const STORED: Account = Account { balance: 10, deposits: 1 };
const CHANGED: old::Account = old::Account { balance: 20 };

type Accounts = Keyspace<u8, old::Account>;

/// Returns a store in which account 1 has the new field, and account 2 does not.
fn upgraded_in_part() -> (Db, Accounts) {
    let db = Db::temporary().unwrap();
    db.expiring_keyspace::<u8, Account>("accounts").unwrap().put(1, STORED).unwrap();
    let accounts: Accounts = db.typed_keyspace("accounts").unwrap();
    accounts.put(2, old::Account { balance: 5 }).unwrap();
    (db, accounts)
}

fn is_refused<T>(outcome: Result<T, Error>) -> bool {
    matches!(outcome, Err(Error::UnknownField { keyspace, field })
        if keyspace == "accounts" && field == "deposits")
}

#[test]
fn a_field_that_was_first_seen_on_a_full_disk_is_recorded_by_the_next_put() {
    /// Its command says whether it fails after the put.
    struct Opener(Keyspace<u8, Account>);

    impl Machine for Opener {
        type Command = bool;
        type Reply = ();
        type Error = Error;

        fn apply(&self, tx: &mut Transaction, fails: bool) -> Result<(), Error> {
            tx.put(&self.0, 1, STORED)?;
            if fails { Err(Error::Conflict) } else { Ok(()) }
        }
    }

    for is_command in [false, true] {
        let disk = SimulatedDisk::new(1);
        let db = TestDisk::new(disk.clone()).open("/db").unwrap();
        let accounts: Accounts = db.typed_keyspace("accounts").unwrap();
        accounts.put(2, CHANGED).unwrap();

        disk.set_capacity(Some(disk.used()));
        disk.advance_clock(std::time::Duration::from_secs(10));
        assert!(matches!(db.put("key", ""), Err(Error::DiskFull(_))));
        let upgraded = db.typed_keyspace::<u8, Account>("accounts").unwrap();
        upgraded.delete(2).unwrap();

        disk.set_capacity(None);
        disk.advance_clock(std::time::Duration::from_secs(10));
        accounts.put(3, CHANGED).unwrap();
        if is_command {
            let opener = db.register(Opener(upgraded)).unwrap();
            opener.execute(&true).unwrap_err();
            opener.execute(&false).unwrap();
        } else {
            upgraded.put(1, STORED).unwrap();
        }
        assert!(is_refused(accounts.put(1, CHANGED)));
    }
}

#[test]
fn no_put_replaces_a_value_with_an_unknown_field() {
    let (db, accounts) = upgraded_in_part();
    assert!(is_refused(accounts.put(1, CHANGED)));
    assert!(is_refused(accounts.put_with_ttl(1, CHANGED, PATIENCE)));
    assert!(is_refused(block_on(accounts.put_async(1, CHANGED))));
    assert!(is_refused(db.batch().put(&accounts, 1, CHANGED)));
    assert!(is_refused(db.ingest().put(&accounts, 1, CHANGED)));
    assert!(is_refused(db.transact(|tx| tx.put(&accounts, 1, CHANGED))));
    assert!(is_refused(db.transact(|tx| tx.put_with_ttl(&accounts, 1, CHANGED, PATIENCE))));

    let new = db.typed_keyspace::<u8, Account>("accounts").unwrap();
    assert_eq!(new.get(1).unwrap(), Some(STORED));
    new.put(1, Account::default()).unwrap();
}

#[test]
fn a_transaction_conflicts_if_the_value_that_it_replaces_gets_a_field() {
    let (db, accounts) = upgraded_in_part();
    let mut tx = db.transaction();
    tx.put(&accounts, 2, CHANGED).unwrap();
    db.typed_keyspace::<u8, Account>("accounts").unwrap().put(2, STORED).unwrap();
    assert!(matches!(tx.commit(), Err(Error::Conflict)));
}

#[test]
fn a_field_from_before_the_schema_is_not_erased() {
    #[derive(Serialize, Deserialize, PartialEq)]
    struct Key(u8);

    let db = Db::temporary().unwrap();
    without_schema(&db, "Account", &[(&[1], &AsValue::<Account>::to_value(&STORED).unwrap())]);
    let records = db.typed_keyspace::<Key, old::Account>("records").unwrap();
    assert!(matches!(records.put(Key(1), CHANGED), Err(Error::UnknownField { .. })));
}

#[test]
fn a_put_reads_nothing_unless_its_type_lacks_a_field() {
    #[derive(Default, Serialize, Deserialize)]
    struct Account {
        #[serde(alias = "balance")]
        funds: u64,
        deposits: u64,
        parent: Option<Box<Account>>,
    }

    // A put that read this value would be refused.
    let (db, old) = upgraded_in_part();
    let accounts = db.typed_keyspace::<u8, Account>("accounts").unwrap();
    db.raw_keyspace("accounts").unwrap().unwrap().put([1], "junk").unwrap();
    assert!(matches!(old.put(1, CHANGED), Err(Error::WrongType { .. })));
    accounts.put(1, Account::default()).unwrap();
}

#[test]
fn a_swap_does_not_erase_a_field() {
    let (_db, accounts) = upgraded_in_part();
    let expected = old::Account { balance: 10 };
    assert!(is_refused(accounts.compare_and_swap(1, Some(&expected), Some(&CHANGED))));
}

/// A test must fail with the canary, which is a deliberate bug. A canary is on for a whole process,
/// so this runs that test in another one.
#[test]
#[cfg(debug_assertions)]
fn the_canary_of_a_lost_field_is_caught() {
    const IS_CHILD: &str = "STRANDLINE_TEST_LOST_FIELD";
    if std::env::var_os(IS_CHILD).is_some() {
        strandline_disk::canary::switch_on("library/lost-field-forgotten");
        assert!(std::panic::catch_unwind(no_put_replaces_a_value_with_an_unknown_field).is_err());
        return;
    }

    let mut child = std::process::Command::new(std::env::current_exe().unwrap());
    let output = child.arg("the_canary_of_a_lost_field").env(IS_CHILD, "1").output().unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"), "{output:?}");
}

#[test]
fn a_value_does_not_lose_a_field_by_moving_in_one_commit() {
    let (db, accounts) = upgraded_in_part();
    let archive: Accounts = db.typed_keyspace("archive").unwrap();

    let mut batch = db.batch();
    batch.delete(&accounts, 1).unwrap();
    assert!(is_refused(batch.put(&accounts, 3, CHANGED)));
    for _ in 0..5000 {
        batch.delete(&accounts, 2).unwrap();
    }
    assert!(is_refused(batch.put(&archive, 1, CHANGED)));

    let mut tx = db.transaction();
    tx.put(&archive, 1, CHANGED).unwrap();
    tx.delete(&accounts, 2).unwrap();
    assert!(is_refused(tx.delete(&accounts, 1)));
    assert!(is_refused(tx.delete_range(&accounts, ..5)));

    let mut ingestion = db.ingest();
    ingestion.delete_range(&accounts, ..).unwrap();
    assert!(is_refused(ingestion.put(&accounts, 3, CHANGED)));
}

#[test]
fn a_read_of_an_unknown_field_prevents_only_a_conversion() {
    let reads: [fn(&Db, &Accounts) -> bool; 8] = [
        |_, accounts| accounts.get(1).is_ok(),
        |_, accounts| block_on(accounts.get_async(1)).is_ok(),
        |_, accounts| accounts.multi_get(&[1, 2]).is_ok(),
        |_, accounts| accounts.iter().rev().all(|pair| pair.is_ok()),
        |_, accounts| accounts.cursor(..).seek(1).is_ok(),
        |db, accounts| db.snapshot().get(accounts, 1).is_ok(),
        |db, accounts| db.transaction().get(accounts, 1).is_ok(),
        |db, accounts| {
            let mut feed = accounts.changes(db.position()).unwrap();
            db.typed_keyspace::<u8, Account>("accounts").unwrap().put(1, STORED).unwrap();
            feed.next_timeout(PATIENCE).unwrap().is_some()
        },
    ];

    for read in reads {
        let (db, accounts) = upgraded_in_part();
        assert!(read(&db, &accounts));

        let archive: Accounts = db.typed_keyspace("archive").unwrap();
        let copy = old::Account { balance: STORED.balance };
        assert!(is_refused(db.ingest().put(&archive, 1, &copy)));

        archive.put(1, CHANGED).unwrap();
        accounts.put(3, copy).unwrap();
        accounts.delete(1).unwrap();
    }
}

#[test]
fn an_old_program_still_writes_the_values_that_it_knows() {
    let (db, accounts) = upgraded_in_part();
    accounts.put(3, CHANGED).unwrap();
    assert_eq!(accounts.get(1).unwrap().unwrap().balance, 10);
    accounts.delete(1).unwrap();
    accounts.put(1, CHANGED).unwrap();

    db.transact(|tx| {
        tx.delete(&accounts, 2)?;
        tx.put(&accounts, 4, CHANGED)
    })
    .unwrap();
}

/// Stores `value`, and returns the field because of which an `Old` cannot write it back.
fn protected<Old: Serialize + DeserializeOwned + 'static>(
    value: impl Serialize + DeserializeOwned + 'static,
) -> Option<String> {
    fn encode<V: AsValue<V>>(value: V) -> Vec<u8> {
        value.to_value().unwrap().into_owned()
    }

    let db = Db::temporary().unwrap();
    let values = db.typed_keyspace::<strandline::Bytes, Old>("values").unwrap();
    db.raw_keyspace("values").unwrap().unwrap().put("key", encode(value)).unwrap();

    match values.put("key", values.get("key").unwrap().unwrap()) {
        Err(Error::UnknownField { field, .. }) => Some(field),
        outcome => outcome.map(|()| None).unwrap(),
    }
}

#[derive(Serialize, Deserialize)]
enum External<T> {
    Open(T),
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "kind")]
enum Internal<T> {
    Open(T),
    Closed { balance: u64, deposits: u64 },
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "kind", content = "body")]
enum Adjacent<T> {
    Open(T),
}

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged<T> {
    Number(u64),
    Open(T),
}

#[derive(Serialize, Deserialize)]
struct Flat<T> {
    photo: Vec<u8>,
    #[serde(flatten)]
    rest: T,
}

/// Returns whether the schema alone, without a read, keeps an `Old` from replacing `new`.
fn is_protected_unread<Old, New>(old: Old, new: New) -> bool
where
    Old: Serialize + DeserializeOwned + 'static,
    New: Serialize + DeserializeOwned + 'static,
{
    let db = Db::temporary().unwrap().with_type_name::<Old>("Value").unwrap();
    let values = db.typed_keyspace::<u8, Old>("values").unwrap();
    let db = db.with_type_name::<New>("Value").unwrap();
    db.typed_keyspace::<u8, New>("values").unwrap().put(1, new).unwrap();
    matches!(values.put(1, old), Err(Error::UnknownField { .. }))
}

#[test]
fn an_unknown_field_needs_no_read_wherever_it_is() {
    macro_rules! check {
        ($($wrap:expr),*) => {$(
            let old = Some(CHANGED).map($wrap).unwrap();
            let new = Some(STORED).map($wrap).unwrap();
            assert!(is_protected_unread(old, new), "{}", stringify!($wrap));
        )*};
    }

    check!(External::Open, Internal::Open, Adjacent::Open, Untagged::Open);
    check!(|account| (1, vec![Some(account)]), |account| HashMap::from([(1, account)]));
    check!(|rest| Flat { photo: Vec::new(), rest });

    #[derive(Serialize, Deserialize)]
    struct Flattened {
        #[serde(flatten)]
        account: Account,
    }
    assert!(is_protected_unread(CHANGED, Flattened { account: STORED }));
}

/// Returns the results of [`protected`] for an account in each kind of container.
fn protected_everywhere<Old, New>(account: New) -> Vec<Option<String>>
where
    Old: Serialize + DeserializeOwned + 'static,
    New: Serialize + DeserializeOwned + Clone + 'static,
{
    let new = || account.clone();
    let closed = Internal::Closed { balance: 1, deposits: 1 };
    vec![
        protected::<Old>(new()),
        protected::<(u8, Vec<Option<Old>>)>((1, vec![None, Some(new())])),
        protected::<HashMap<u8, Old>>(HashMap::from([(1, new()), (2, new())])),
        protected::<External<Old>>(External::Open(new())),
        protected::<Vec<Internal<Old>>>(vec![closed, Internal::Open(new())]),
        protected::<Adjacent<Old>>(Adjacent::Open(new())),
        protected::<Untagged<Old>>(Untagged::Open(new())),
        protected::<Flat<Old>>(Flat { photo: vec![200; 9], rest: new() }),
    ]
}

#[test]
fn an_unknown_field_is_found_wherever_it_is() {
    let found = protected_everywhere::<old::Account, _>(STORED);
    assert_eq!(found, vec![Some("deposits".into()); found.len()]);

    #[derive(Serialize, Deserialize)]
    struct Renamed {
        #[serde(alias = "account")]
        main: old::Account,
    }

    let under = |name: &str| BTreeMap::from([(name.to_owned(), STORED)]);
    assert_eq!(protected::<Renamed>(under("account")).unwrap(), "deposits");
    assert_eq!(protected::<Untagged<Renamed>>(under("account")).unwrap(), "deposits");
}

#[test]
fn a_field_that_is_renamed_skipped_or_removed_on_purpose_is_not_unknown() {
    #[derive(Serialize, Deserialize)]
    struct Later {
        #[serde(alias = "balance", default, skip_serializing_if = "Option::is_none")]
        funds: Option<u64>,
        #[serde(rename = "deposits", default, skip_serializing)]
        _deposits: u64,
    }

    #[derive(Serialize, Deserialize)]
    struct Sparse {
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        tags: Vec<String>,
    }

    assert!(protected_everywhere::<Later, _>(STORED).iter().all(Option::is_none));

    let entry = |name: &str, value| BTreeMap::from([(name.to_owned(), value)]);
    let flat = |rest| Flat { photo: Vec::new(), rest };
    assert_eq!(protected::<Flat<Sparse>>(flat(entry("tags", Some(Vec::<String>::new())))), None);
    assert_eq!(protected::<Flat<Sparse>>(flat(entry("note", None))), None);
    assert_eq!(protected::<Flat<Later>>(flat(entry("note", Some(vec![])))).unwrap(), "note");
}

#[test]
fn a_value_can_shrink() {
    type Values = Flat<HashMap<String, Option<Internal<Account>>>>;

    let values = Db::temporary().unwrap().typed_keyspace::<u8, Values>("values").unwrap();
    let rest = (0..20).map(|name| (name.to_string(), Some(Internal::Open(STORED)))).collect();
    values.put(0, Flat { photo: vec![1], rest }).unwrap();

    let mut value = values.get(0).unwrap().unwrap();
    value.rest.remove("0");
    value.rest.insert("1".into(), None);
    value.rest.insert("2".into(), Some(Internal::Closed { balance: 0, deposits: 0 }));
    values.put(0, value).unwrap();
}

#[test]
fn a_tuple_struct_that_has_grown_is_not_read() {
    #[derive(Serialize, Deserialize)]
    struct Point(u16, u16);

    let db = Db::temporary().unwrap();
    let points = db.typed_keyspace::<strandline::Bytes, Untagged<Point>>("points").unwrap();

    // This is the MessagePack for an array of three numbers.
    db.raw_keyspace("points").unwrap().unwrap().put("key", [0x93, 1, 2, 3]).unwrap();
    assert!(matches!(points.get("key"), Err(Error::WrongType { .. })));
}

/// Adds to the balance of an account.
struct OldBank(Accounts);

impl Machine for OldBank {
    type Command = u8;
    type Reply = ();
    type Error = Error;

    fn apply(&self, tx: &mut Transaction, id: u8) -> Result<(), Error> {
        let balance = tx.get(&self.0, id)?.unwrap_or_default().balance + 1;
        tx.put(&self.0, id, old::Account { balance })
    }
}

#[test]
fn an_old_leader_does_not_erase_a_field() {
    let cluster = Cluster::new(2);
    let nodes = [1, 2].map(|id| cluster.open(id));
    let banks = nodes
        .each_ref()
        .map(|db| db.register(OldBank(db.typed_keyspace("accounts").unwrap())).unwrap());
    let new = nodes[0].typed_keyspace::<u8, Account>("accounts").unwrap();
    wait_for(|| new.put(1, STORED).ok());

    for (db, bank) in nodes.iter().zip(&banks) {
        let outcome = bank.execute(&1);
        let Err(Error::Command(CommandError::Failed(reason))) = outcome else {
            panic!("{outcome:?}")
        };
        assert!(reason.contains("`deposits`"), "{reason}");
        bank.execute(&2).unwrap();

        let accounts: Accounts = db.typed_keyspace("accounts").unwrap();
        assert_eq!(accounts.get(1).unwrap().unwrap().balance, 10);
        assert!(is_refused(accounts.put(1, CHANGED)));
    }
    assert_eq!(new.get(1).unwrap(), Some(STORED));
}
