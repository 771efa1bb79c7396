//! Tests of rescuing the intact keys of a damaged store.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use strandline::testing::{Fault, crash_test_with};
use strandline::{Bytes, Db, Durability, Error, Keyspace, LostRange, Position, Readable, salvage};
use strandline_disk::simulated::Random;
use strandline_engine as engine;

use crate::contents;

const KEYS: u64 = 3000;
const NAMES: [&str; 2] = ["default", "sessions"];
const TTL: Duration = Duration::from_secs(100_000);

/// The value of each key that exists, by the position of its keyspace in `NAMES`.
type Model = BTreeMap<(usize, Vec<u8>), Vec<u8>>;

fn key(number: u64) -> Vec<u8> {
    format!("key-{number:05}").into_bytes()
}

/// Leaves each key with versions in several tables, some of them deletions, and a few in the WAL.
fn fill(dir: &Path, random: &mut Random) -> Model {
    let options = Db::options().durability(Durability::Memory);
    let db = options.with_engine(|engine| engine.engine.level_0_trigger = 8).open(dir).unwrap();
    let keyspaces = [Keyspace::clone(&db), db.expiring_keyspace(NAMES[1]).unwrap()];
    let mut model = Model::new();

    for writes in [2 * KEYS, KEYS, KEYS / 2, 50] {
        strandline::testing::engine(&db).unwrap().flush().unwrap();
        let mut batch = db.batch();
        for _ in 0..writes {
            let at = random.below(2) as usize;
            let key = key(random.below(KEYS));
            if random.below(5) == 0 {
                batch.delete(&keyspaces[at], &key).unwrap();
                model.remove(&(at, key));
                continue;
            }

            let mut value = vec![0; if random.below(100) == 0 { 5000 } else { 40 }];
            random.fill(&mut value);
            match at {
                0 => batch.put(&keyspaces[at], &key, &value).unwrap(),
                _ => batch.put_with_ttl(&keyspaces[at], &key, &value, TTL).unwrap(),
            }
            model.insert((at, key), value);
        }
        batch.commit().unwrap();
    }
    model
}

fn tables(dir: &Path) -> Vec<PathBuf> {
    let paths = contents(&engine::state_dir(dir)).into_keys();
    paths.filter(|path| path.extension() == Some("table".as_ref())).collect()
}

fn covers(range: &LostRange, name: &str, key: &[u8]) -> bool {
    range.keyspace == name
        && *range.start <= *key
        && range.end.as_deref().is_none_or(|end| key < end)
}

/// Salvages `from`, and compares the result with the model. Returns the number of lost keys.
fn check_salvage(from: &Path, model: &Model) -> usize {
    let before = contents(from);
    let to = tempfile::tempdir().unwrap();
    let salvaged = salvage(from, &to).unwrap();
    assert!(contents(from) == before, "the source has changed");

    let options = Db::options().read_only(true);
    let damaged = options.with_engine(|options| options.engine.allows_lost_tables = true);
    let damaged = damaged.open(from).unwrap();
    let copy = Db::open(&to).unwrap();
    let mut found = 0;
    for (at, name) in NAMES.into_iter().enumerate() {
        let [old, new] = [&damaged, &copy].map(|db| db.raw_keyspace(name).unwrap().unwrap());
        for key in (0..KEYS).map(key) {
            let value = new.get(&key).unwrap().map(|value| value.to_vec());
            found += usize::from(value.is_some());

            if old.get(&key).is_ok() {
                assert_eq!(value.as_ref(), model.get(&(at, key)));
            } else {
                assert_eq!(value, None, "an uncertain key was copied");
                let is_listed = salvaged.lost.iter().any(|range| covers(range, name, &key));
                assert!(is_listed || !model.contains_key(&(at, key)), "a loss is not reported");
            }
        }

        let ranges = salvaged.lost.iter().filter(|range| range.keyspace == name);
        assert!(ranges.is_sorted_by(|a, b| a.end.as_ref().is_some_and(|end| *end < b.start)));
    }
    assert_eq!(salvaged.keys, found as u64);
    assert!(salvaged.lost.is_empty() || !salvaged.damaged_files.is_empty());
    model.len() - found
}

#[test]
fn with_two_damaged_blocks_every_other_key_is_salvaged() {
    let chosen = std::env::var("STRANDLINE_SEED").ok().map(|seed| seed.parse().unwrap());
    let mut losses = Vec::new();
    for seed in chosen.map_or(1..=6, |seed: u64| seed..=seed) {
        println!("STRANDLINE_SEED={seed}");
        let mut random = Random::new(seed);
        let dir = tempfile::tempdir().unwrap();
        let model = fill(dir.path(), &mut random);

        let tables = tables(dir.path());
        for _ in 0..2 {
            let path = &tables[random.below(tables.len() as u64) as usize];
            let mut bytes = std::fs::read(path).unwrap();
            let offset = random.below(bytes.len() as u64) as usize;
            bytes[offset] ^= 0x10;
            std::fs::write(path, bytes).unwrap();
        }
        losses.push(check_salvage(dir.path(), &model));
    }

    // Only damage to the index of a table costs more than the keys around two blocks.
    let is_small = |lost: &usize| (1..KEYS as usize / 5).contains(lost);
    assert!(chosen.is_some() || losses.iter().any(is_small), "{losses:?}");
}

#[test]
fn a_missing_table_hides_the_older_values_of_its_keys() {
    let dir = tempfile::tempdir().unwrap();
    let model = fill(dir.path(), &mut Random::new(1));
    assert_eq!(check_salvage(dir.path(), &model), 0);

    for path in tables(dir.path()).iter().rev().take(2) {
        std::fs::remove_file(path).unwrap();
    }
    assert!((1..model.len()).contains(&check_salvage(dir.path(), &model)));
}

#[test]
fn a_salvaged_store_keeps_types_and_expiry_times_but_not_positions() {
    #[derive(serde::Serialize, serde::Deserialize)]
    struct Account {
        balance: u64,
    }
    mod older {
        #[derive(serde::Serialize, serde::Deserialize)]
        pub(super) struct Account {}
    }

    let (dir, db) = crate::open();
    db.drop_keyspace(&db.keyspace("dropped").unwrap()).unwrap();
    db.typed_keyspace::<u32, Account>("accounts").unwrap().put(7, Account { balance: 5 }).unwrap();
    let sessions: Keyspace = db.expiring_keyspace("sessions").unwrap();
    sessions.put_with_ttl("ada", "token", TTL).unwrap();

    let to = tempfile::tempdir().unwrap();
    assert_eq!(salvage(&dir, &to).unwrap().keys, 2);
    assert!(matches!(salvage(&dir, &to), Err(Error::InvalidArgument(_))));

    let copy = Db::open(&to).unwrap();
    assert_eq!(copy.keyspace_names().unwrap(), ["default", "accounts", "sessions"]);
    let older = copy.typed_keyspace::<u32, older::Account>("accounts").unwrap();
    assert!(matches!(older.put(7, older::Account {}), Err(Error::UnknownField { .. })));
    let copied = copy.expiring_keyspace::<Bytes, Bytes>("sessions").unwrap();
    assert_eq!(copied.expires_at("ada").unwrap(), sessions.expires_at("ada").unwrap());

    for position in [Position::START, db.position()] {
        assert!(matches!(copy.changes(position), Err(Error::ChangesTrimmed { .. })));
    }
    copy.changes(copy.position()).unwrap();
}

#[test]
#[ignore = "slow"]
fn an_interrupted_salvage_leaves_no_store_that_lacks_keys() {
    crash_test_with(
        &[Fault::PowerCut],
        |_, is_done: &mut bool| {
            Db::open("old")?.put("key", "value")?;
            salvage("old", "new")?;
            *is_done = true;
            Ok::<_, Error>(())
        },
        |_, is_done| {
            drop(Db::open("old")?);
            match Db::options().create(false).open("new") {
                Ok(copy) => assert!(copy.contains_key("key")?),
                Err(error) => assert!(!is_done, "{error}"),
            }
            Ok(())
        },
    );
}
