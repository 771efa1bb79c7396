//! Tests of hash field expiry that the comparison with Redis cannot cover: time and cost.

use std::collections::BTreeMap;

use super::fixture::{Fixture, check};
use crate::encoding::ELEMENTS;
use crate::state::budget::SLICE_KEYS_MAX;

/// Returns a fixture with a hash `h` of the field `stays`, and `len` fields that expire in 10 ms.
fn with_expiring_fields(len: usize) -> Fixture {
    let mut fixture = Fixture::default();
    check(
        &mut fixture,
        &[(&format!("hsetex h px 10 fields {len} <for i in 0..{len}: f${{i}} 1>"), ":1")],
    );
    fixture.run("hset h stays 7");
    fixture
}

/// Runs a command and returns the fields in its reply, in order.
fn listed_fields(fixture: &mut Fixture, line: &str) -> Vec<String> {
    let reply = fixture.run(line);
    let fields = reply.lines().filter(|line| line.starts_with(['f', 's']));
    let mut fields: Vec<_> = fields.map(String::from).collect();
    fields.sort_unstable();
    fields
}

#[test]
fn dump_leaves_out_the_fields_that_have_expired() {
    for len in [2, 4 * SLICE_KEYS_MAX] {
        let mut fixture = with_expiring_fields(len);
        fixture.run("hset plain stays 7");
        fixture.now_ms += 10;
        assert_eq!(fixture.call(&["dump", "h"]), fixture.call(&["dump", "plain"]), "{len} fields");
    }
}

#[test]
fn active_expiry_deletes_fields_in_slices_and_follows_the_key() {
    let mut fixture = with_expiring_fields(2 * SLICE_KEYS_MAX);
    check(&mut fixture, &[("copy h c", ":1"), ("rename h r", "+OK"), ("move c 1", ":1")]);
    fixture.now_ms += 10;

    let mut events = Vec::new();
    while fixture.stored().1 > 0 {
        let before = fixture.rows(ELEMENTS);
        fixture.sweep();
        assert!((1..=4 * SLICE_KEYS_MAX).contains(&(before - fixture.rows(ELEMENTS))));
        events.append(&mut fixture.events);
    }
    events.sort();
    assert_eq!(events, ["hexpired c", "hexpired r"]);
    assert_eq!(fixture.rows(ELEMENTS), 4, "each hash has the two rows of one field");
}

#[test]
fn reads_do_not_pass_over_expired_fields() {
    let mut fixture = with_expiring_fields(10_000);
    fixture.run("hpersist h fields 1 f5000");
    fixture.run("hpexpire h 99 fields 1 f7");
    fixture.now_ms += 10;

    for line in ["hgetall h", "hkeys h", "hrandfield h 9", "hscan h 0", "hscan h 0 count 99999"] {
        fixture.map.visited.set(0);
        assert_eq!(listed_fields(&mut fixture, line), ["f5000", "f7", "stays"], "{line}");
        assert!(fixture.map.visited.get() < 50, "{line}: {}", fixture.map.visited.get());
    }
}

/// The number of fields with a time crosses the limits of the bitmap in both directions.
#[test]
#[ignore = "slow"]
fn a_large_hash_agrees_with_a_model_while_most_fields_expire() {
    let mut random = super::seeded_random();
    let mut fixture = Fixture::default();
    let mut model = BTreeMap::<String, u64>::new();
    for _ in 0..80 {
        let kind = random.below(9);
        let count = if kind < 3 { 700 } else { 60 };
        let names: Vec<_> = (0..count).map(|_| format!("f{}", random.below(2_500))).collect();
        let fields = names.join(" ");
        let pairs = names.join(" v ") + " v";
        let ttl = 1 + random.below(20);
        let expire_ms = fixture.now_ms + ttl;

        let line = match kind {
            0..3 => format!("hsetex h px {ttl} fields {count} {pairs}"),
            3 => format!("hset h {pairs}"),
            4 => format!("hdel h {fields}"),
            5 => format!("hpersist h fields {count} {fields}"),
            6 => "copy h c replace".to_owned(),
            _ => "hdel h absent".to_owned(),
        };
        fixture.run(&line);
        for name in names {
            match kind {
                0..3 => _ = model.insert(name, expire_ms),
                3 => _ = model.insert(name, u64::MAX),
                4 => _ = model.remove(&name),
                5 => _ = model.entry(name).and_modify(|time| *time = u64::MAX),
                _ => {}
            }
        }
        if kind == 6 && !model.is_empty() {
            fixture.run("rename c h");
        }

        fixture.now_ms += random.below(10);
        model.retain(|_, time| *time > fixture.now_ms);
        for line in ["hkeys h", "hrandfield h 9999", "hscan h 0 count 9999"] {
            assert!(listed_fields(&mut fixture, line).iter().eq(model.keys()), "{line}");
        }
    }
}

#[test]
fn random_commands_agree_with_a_model_while_time_passes() {
    let mut random = super::seeded_random();
    let mut fixture = Fixture::default();
    let mut model = BTreeMap::<String, u64>::new();
    for _ in 0..3_000 {
        let field = format!("field{}", random.below(60));
        let ttl = 1 + random.below(300);
        let expire_ms = fixture.now_ms + ttl;
        match random.below(8) {
            0 => _ = (fixture.run(&format!("hset h {field} v")), model.insert(field, u64::MAX)),
            1 => _ = (fixture.run(&format!("hdel h {field}")), model.remove(&field)),
            2 | 3 => {
                fixture.run(&format!("hsetex h px {ttl} fields 1 {field} v"));
                model.insert(field, expire_ms);
            }
            4 | 5 => {
                fixture.run(&format!("hpexpire h {ttl} lt fields 1 {field}"));
                model.entry(field).and_modify(|time| *time = expire_ms.min(*time));
            }
            6 => fixture.sweep(),
            _ => fixture.now_ms += ttl / 10,
        }

        model.retain(|_, time| *time > fixture.now_ms);
        for line in ["hkeys h", "hrandfield h 99"] {
            assert!(listed_fields(&mut fixture, line).iter().eq(model.keys()), "{line}");
        }
    }
}

#[test]
fn restore_leaves_out_the_fields_that_have_expired() {
    let mut fixture = with_expiring_fields(2);
    fixture.run("hpexpire h 20 fields 1 stays");
    let reply = fixture.call(&["dump", "h"]);
    let payload =
        &reply[reply.iter().position(|byte| *byte == b'\n').unwrap() + 1..reply.len() - 2];
    for expected in ["*2 :-2 :10", "*2 :-2 :-2"] {
        fixture.now_ms += 10;
        assert_eq!(fixture.call(&[b"restore", &b"h"[..], b"0", payload, b"replace"]), b"+OK\r\n");
        check(&mut fixture, &[("hpttl h fields 2 f0 stays", expected)]);
    }
    assert_eq!(fixture.stored(), (0, 0));
}
