//! Strings, generic key commands and active expiry.

use std::collections::{BTreeMap, BTreeSet};

use strandline_replication::group::Machine as _;

use super::fixture::{Fixture, check};
use crate::executor::expiry::OPCODE_SWEEP;
use crate::state::budget::{SLICE_BYTES_MAX, SLICE_KEYS_MAX};

#[test]
fn flushing_hides_at_once_and_reclaims_in_slices() {
    let mut fixture = Fixture::new();
    let count = SLICE_KEYS_MAX * 2 + 10;
    for number in 0..count {
        let options = if number % 2 == 0 { "px 100" } else { "" };
        fixture.run(&format!("set key:{number} v {options}"));
    }
    fixture.database = 1;
    check(&mut fixture, &[("set other 1", "+OK")]);
    fixture.database = 0;
    check(&mut fixture, &[("flushdb", "+OK"), ("dbsize", ":0"), ("get key:1", "$-1")]);
    check(&mut fixture, &[("set key:1 new", "+OK"), ("keys *", "*1 $5 key:1")]);
    assert_eq!(fixture.stored(), (count + 2, count / 2));
    for slice in 1..=3 {
        fixture.reclaim();
        let left = count.saturating_sub(SLICE_KEYS_MAX * slice);
        assert_eq!(fixture.stored().0, left + 2);
    }
    assert_eq!(fixture.stored(), (2, 0));
    check(&mut fixture, &[("swapdb 0 1", "+OK"), ("keys *", "*1 $5 other"), ("dbsize", ":1")]);
    check(&mut fixture, &[("flushall async", "+OK"), ("dbsize", ":0")]);
}

/// Deleting a key reads its whole value, so a full slice of large values would stall all writes.
#[test]
fn slices_end_after_some_large_values() {
    let mut fixture = Fixture::new();
    for number in 0..6 {
        fixture.call(&["set", &format!("key:{number}"), &"v".repeat(SLICE_BYTES_MAX / 2 + 1)]);
        fixture.run(&format!("pexpire key:{number} 100"));
    }
    fixture.now_ms += 200;
    fixture.propose(OPCODE_SWEEP, [&[][..]].into_iter());
    assert_eq!(fixture.stored(), (3, 3));
    check(&mut fixture, &[("flushdb", "+OK")]);
    fixture.reclaim();
    assert_eq!(fixture.stored(), (1, 1));
    fixture.reclaim();
    assert_eq!(fixture.stored(), (0, 0));
}

/// Keys that exist during the whole scan are returned exactly once, while others come and go.
#[test]
fn a_scan_returns_every_key_that_stays() {
    let mut fixture = Fixture::new();
    for number in 0..500 {
        fixture.run(&format!("set stays:{number} v"));
        fixture.run(&format!("set goes:{number} v"));
    }
    let mut cursor = "0".to_owned();
    let mut seen = Vec::new();
    for step in 0.. {
        let (next, keys) = fixture.scan(&format!("scan {cursor} count 7"));
        seen.extend(keys.into_iter().filter(|key| key.starts_with("stays:")));
        if next == "0" {
            break;
        }
        cursor = next;
        fixture.run(&format!("del goes:{step}"));
        fixture.run(&format!("set comes:{step} v"));
    }
    let unique: BTreeSet<_> = seen.iter().collect();
    assert_eq!((seen.len(), unique.len()), (500, 500));
}

/// Runs random commands against a model of keys and expiry times. `DBSIZE` and the expiry index
/// must stay exact, also after the machine state is saved and restored.
#[test]
fn counts_and_expiries_stay_exact() {
    let seed = super::test_seed();
    println!("seed {seed}");
    let mut state = seed;
    let mut draw = |below: u64| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 33) % below
    };
    let mut fixture = Fixture::new();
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
                fixture.propose(OPCODE_SWEEP, [&[][..]].into_iter());
                while fixture.reclaim() {}
                let expiring = model.values().flatten().count();
                assert_eq!(fixture.run("dbsize"), format!(":{}\r\n", model.len()));
                assert_eq!(
                    fixture.shared.directory.get(0).expires,
                    u64::try_from(expiring).unwrap()
                );
                assert_eq!(fixture.stored().1, expiring);
            }
        }
        let expected = if model.contains_key(&key) { ":1\r\n" } else { ":0\r\n" };
        assert_eq!(fixture.run(&format!("exists {key}")), expected);
    }
}

/// Regression: a listing that met an expired key ran again in the executor, and held up all writers.
#[test]
fn a_listing_needs_the_executor_only_for_a_few_expired_keys_that_its_reply_leaves_out() {
    let mut fixture = Fixture::new();
    let set = |number| super::fixture::command_request(0, &format!("set old:{number} v px 1"));
    for hundred in 0..101 {
        fixture.submit(&(100 * hundred..100 * hundred + 100).map(set).collect::<Vec<_>>());
    }
    fixture.run("set live v");
    fixture.now_ms += 10;

    for (line, reply, needs_upkeep) in [
        ("randomkey", "$4 live", false),
        ("keys l*", "*1 $4 live", false),
        ("keys old:7", "*0", true),
        ("keys *", "*1 $4 live", false),
        ("scan 0 count 20000", "*2 $1 0 *1 $4 live", false),
    ] {
        check(&mut fixture, &[(line, reply)]);
        assert_eq!(fixture.needs_upkeep, needs_upkeep, "{line}");
    }
}

/// Regression test: keys with one hash tag share a slot, and the same key of a slot was always
/// chosen.
#[test]
fn randomkey_returns_every_key_of_a_hash_tag() {
    let mut fixture = Fixture::new();
    let mut seen = BTreeSet::new();
    for turn in 0..60 {
        fixture.run(&format!("set {{u}}{} v", turn % 4));
        seen.insert(fixture.run("randomkey"));
    }
    assert_eq!(seen.len(), 4, "{seen:?}");
}
