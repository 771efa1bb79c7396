//! Compares every way to take the pairs of a scan with a sorted map.

use std::collections::{BTreeMap, VecDeque};

use futures_lite::future::block_on;
use strandline::{Error, Keyspace, Readable, View};
use strandline_disk::simulated::Random;

use super::open;

type Pair = (Vec<u8>, Vec<u8>);
type Model = BTreeMap<Vec<u8>, Vec<u8>>;

fn key(number: u64) -> Vec<u8> {
    // Some keys are prefixes of their neighbours.
    format!("{:03}{}", number / 3, "x".repeat(number as usize % 3)).into_bytes()
}

/// Returns a value that is copied, shared or stored in a value file, depending on its length.
fn value(random: &mut Random) -> Vec<u8> {
    vec![random.below(256) as u8; [0, 20, 100, 700, 5000][random.index(5)]]
}

fn copied((key, value): (impl AsRef<[u8]>, impl AsRef<[u8]>)) -> Pair {
    (key.as_ref().to_vec(), value.as_ref().to_vec())
}

fn compare(view: View<'_>, model: &Model, random: &mut Random) {
    for _ in 0..6 {
        let start = random.below(300);
        let range = key(start)..key(start + random.below(400));
        let all: Vec<_> = model.range(range.clone()).map(copied).collect();
        assert_eq!(view.range(range.clone()).try_count().unwrap(), all.len());

        // The ends take turns of different lengths, so that they meet in any state.
        let mut pairs = view.range(range.clone());
        let mut keys = view.range(range.clone()).keys();
        let mut expected = VecDeque::from(all.clone());
        let turn = 1 + random.below(100);
        let mut is_forward = random.below(2) == 0;
        for _ in 0..all.len() + 2 {
            is_forward ^= random.below(turn) == 0;
            let wanted = if is_forward { expected.pop_front() } else { expected.pop_back() };
            let found = match (is_forward, random.below(2)) {
                (true, 0) => pairs.next().map(|pair| copied(pair.unwrap())),
                (true, _) => pairs.next_ref().map(|pair| copied(pair.unwrap())),
                (false, 0) => pairs.next_back().map(|pair| copied(pair.unwrap())),
                (false, _) => pairs.next_back_ref().map(|pair| copied(pair.unwrap())),
            };
            assert_eq!(found, wanted);
            let key = if is_forward { keys.next_ref() } else { keys.next_back_ref() };
            assert_eq!(key.transpose().unwrap(), wanted.as_ref().map(|(key, _)| &key[..]));
        }

        // Values stay intact while the scan reuses its buffers.
        let kept: Vec<_> = view.range(range.clone()).map(Result::unwrap).collect();
        assert!(kept.into_iter().map(copied).eq(all.iter().cloned()));

        let mut pairs = block_on(view.range_async(range));
        for wanted in all {
            assert_eq!(copied(block_on(pairs.next_ref()).unwrap().unwrap()), wanted);
        }
        assert!(block_on(pairs.next_ref()).is_none());
    }

    let mut cursor = view.cursor(..);
    for _ in 0..30 {
        let sought = key(random.below(700));
        let found = cursor.seek(&sought).unwrap().map(copied);
        assert_eq!(found, model.range(sought.clone()..).next().map(copied));
        assert_eq!(
            cursor.prev().unwrap().map(copied),
            model.range(..sought).next_back().map(copied)
        );
    }
}

#[test]
fn borrowed_and_owned_pairs_match_a_sorted_map() {
    let (_place, db) = open();
    let expiring: Keyspace = db.expiring_keyspace("expiring").unwrap();
    for (seed, keyspace) in (1..).zip([db.keyspace("plain").unwrap(), expiring]) {
        println!("seed {seed}");
        let random = &mut Random::new(seed);
        let mut model = Model::new();

        for round in 0..4 {
            let mut tx = db.transaction();
            for _ in 0..300 {
                let number = random.below(600);
                if random.below(20) == 0 {
                    let range = key(number)..key(number + 1 + random.below(20));
                    model.retain(|key, _| !range.contains(key));
                    tx.delete_range(&keyspace, range).unwrap();
                } else if random.below(4) == 0 {
                    model.remove(&key(number));
                    tx.delete(&keyspace, key(number)).unwrap();
                } else {
                    let value = value(random);
                    tx.put(&keyspace, key(number), &value).unwrap();
                    model.insert(key(number), value);
                }
            }
            compare(tx.view(&keyspace), &model, random);
            tx.commit().unwrap();

            if round % 2 == 0 {
                keyspace.compact_range(..).unwrap();
            }
            compare(keyspace.as_view(), &model, random);
        }
    }
}

#[test]
fn a_borrowing_scan_ends_after_its_first_error() {
    let (_place, db) = open();
    db.put("io", "").unwrap();
    db.put("titan", "").unwrap();
    let mut pairs = db.iter();
    assert_eq!(pairs.next_ref().unwrap().unwrap().0, b"io");

    db.close().unwrap();
    assert!(matches!(pairs.next_ref(), Some(Err(Error::Closed))));
    assert!(pairs.next_ref().is_none() && pairs.next_back_ref().is_none());
}
