//! Strings, generic key commands and active expiry.

use std::collections::{BTreeMap, BTreeSet};

use strandline_replication::group::Application as _;

use super::fixture::Fixture;

/// Keys that exist during the whole scan are returned exactly once, while others come and go.
#[test]
fn a_scan_returns_every_key_that_stays() {
    let mut fixture = Fixture::default();
    fixture.run("mset <for i in 0..500: stays:${i} v goes:${i} v>");
    let pages = fixture.scan("scan", 7, |fixture, page| {
        fixture.run(&format!("del goes:{page}"));
        fixture.run(&format!("set comes:{page} v"));
    });
    let seen: Vec<_> = pages.iter().flatten().filter(|key| key.starts_with("stays:")).collect();
    let unique: BTreeSet<_> = seen.iter().collect();
    assert_eq!((seen.len(), unique.len()), (500, 500));
}

/// Runs random commands against a model of keys and expiry times. `DBSIZE` and the expiry index
/// must stay exact, also after the machine state is saved and restored.
#[test]
fn counts_and_expiries_stay_exact() {
    let mut random = super::seeded_random();
    let mut draw = |bound| random.below(bound);
    let mut fixture = Fixture::default();
    let mut model: BTreeMap<u64, Option<u64>> = BTreeMap::new();
    for _ in 0..3000 {
        let key = draw(20);
        let other = draw(20);
        let ms = draw(50) + 1;
        fixture.now_ms += draw(3);
        let now_ms = fixture.now_ms;
        model.retain(|_, expire_ms| expire_ms.is_none_or(|expire_ms| expire_ms > now_ms));
        match draw(9) {
            0 | 1 => {
                fixture.run(&format!("set {key} v"));
                model.insert(key, None);
            }
            2 => {
                fixture.run(&format!("set {key} v px {ms}"));
                model.insert(key, Some(now_ms + ms));
            }
            3 => {
                fixture.run(&format!("del {key} {other}"));
                model.remove(&key);
                model.remove(&other);
            }
            4 => {
                fixture.run(&format!("rename {key} {other}"));
                if let Some(expire_ms) = model.remove(&key) {
                    model.insert(other, expire_ms);
                }
            }
            5 => {
                fixture.run(&format!("persist {key}"));
                model.entry(key).and_modify(|expire_ms| *expire_ms = None);
            }
            6 => {
                fixture.run(&format!("pexpire {key} {ms}"));
                model.entry(key).and_modify(|expire_ms| *expire_ms = Some(now_ms + ms));
            }
            7 if draw(50) == 0 => {
                fixture.run("flushdb");
                model.clear();
            }
            7 => {
                let state = fixture.machine.state();
                fixture.machine.restore(&state).unwrap();
            }
            _ => {
                fixture.sweep();
                while fixture.reclaim() {}
                let expiring = model.values().flatten().count();
                assert_eq!(fixture.run("dbsize"), format!(":{}\r\n", model.len()));
                assert_eq!(fixture.shared.directory.get(0).expires, expiring as u64);
                assert_eq!(fixture.stored().1, expiring);
            }
        }
        let expected = if model.contains_key(&key) { ":1\r\n" } else { ":0\r\n" };
        assert_eq!(fixture.run(&format!("exists {key}")), expected);
    }
}

/// Regression test: keys with one hash tag share a slot, and the same key of a slot was always
/// chosen.
#[test]
fn randomkey_returns_every_key_of_a_hash_tag() {
    let mut fixture = Fixture::default();
    let mut seen = BTreeSet::new();
    for turn in 0..60 {
        fixture.run(&format!("set {{u}}{} v", turn % 4));
        seen.insert(fixture.run("randomkey"));
    }
    assert_eq!(seen.len(), 4, "{seen:?}");
}
