//! The storage of collections: generic commands, reclamation, budgets and rollback.

use super::fixture::{Fixture, check};
use crate::encoding::ELEMENTS;
use crate::executor::expiry::OPCODE_SWEEP;
use crate::state::budget::SLICE_KEYS_MAX;

const WRONG_TYPE: &str = "-WRONGTYPE Operation against a key holding the wrong kind of value";

/// Returns a fixture with a hash `h` of `len` fields.
fn with_hash(len: usize) -> Fixture {
    let mut fixture = Fixture::new();
    for number in 0..len {
        fixture.run(&format!("hset h field{number} {number}"));
    }
    fixture
}

#[test]
fn generic_commands_handle_small_and_large_collections() {
    for len in [3, 300] {
        let mut fixture = with_hash(len);
        assert_eq!(fixture.rows(ELEMENTS) > 0, len == 300);
        check(
            &mut fixture,
            &[
                ("type h", "+hash"),
                ("get h", WRONG_TYPE),
                ("getset h v", WRONG_TYPE),
                ("set h v get", WRONG_TYPE),
                ("mget h", "*1 $-1"),
                ("expire h 10", ":1"),
                ("hset h field1 one", ":0"),
                ("copy h c", ":1"),
                ("hdel c field1", ":1"),
                ("rename h r", "+OK"),
                ("ttl r", ":10"),
                ("hget r field1", "$3 one"),
                ("move r 1", ":1"),
                ("scan 0 type hash", "*2 $1 0 *1 $1 c"),
                ("scan 0 type string", "*2 $1 0 *0"),
                ("swapdb 0 1", "+OK"),
                ("hlen r", &format!(":{len}")),
            ],
        );
        assert!(!fixture.reclaim(), "no collection was discarded");
    }
}

#[test]
fn every_way_of_removing_a_collection_reclaims_its_elements_as_one_range() {
    for lines in [
        &["del h"][..],
        &["set h v"],
        &["set h v pxat 1"],
        &["pexpire h -1"],
        &["pexpire h 5"],
        &["pexpire h 5", "flushall"],
        &["flushdb"],
        &["set s v", "rename s h"],
        &["hset s f v", "copy s h replace"],
    ] {
        let mut fixture = with_hash(SLICE_KEYS_MAX);
        for line in lines {
            fixture.run(line);
        }
        fixture.now_ms += 10;
        fixture.propose(OPCODE_SWEEP, [&[][..]].into_iter());
        let left = fixture.rows(ELEMENTS);
        assert!(left >= 2 * SLICE_KEYS_MAX, "{lines:?} deletes no elements itself");

        fixture.written = 0;
        while fixture.reclaim() {}
        assert_eq!(fixture.rows(ELEMENTS), 0, "{lines:?}");
        assert!(fixture.written < 200, "{lines:?} has written {} bytes", fixture.written);
    }
}

#[test]
fn a_command_over_its_budget_changes_nothing() {
    let mut fixture = Fixture::new();
    let value = vec![b'x'; 25 << 20];
    for field in [b"a", b"b"] {
        assert_eq!(fixture.call(&[&b"hset"[..], b"h", field, &value]), b":1\r\n");
    }
    check(&mut fixture, &[("set target old ex 10", "+OK")]);
    let rows = fixture.rows(ELEMENTS);
    let reply = fixture.call(&[&b"hset"[..], b"h", b"c", &value, b"d", &value]);
    assert!(reply.starts_with(b"-ERR the command is over the limit"));
    assert!(fixture.events.is_empty());
    let reply = fixture.call(&[&b"mset"[..], b"target", &value, b"new", &value]);
    assert!(reply.starts_with(b"-ERR the command is over the limit"));
    assert_eq!(fixture.rows(ELEMENTS), rows);
    // APPEND reads through the cache.
    check(&mut fixture, &[("append target !", ":4"), ("ttl target", ":10"), ("dbsize", ":2")]);
}
