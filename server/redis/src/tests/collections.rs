//! Properties of the collection types that a comparison with Redis cannot show: cost, scans and
//! sampling.

use std::collections::{BTreeMap, BTreeSet};

use super::fixture::{Fixture, check};
use crate::encoding::ELEMENTS;
use crate::state::random::Random;

/// Adds the members `m<number>` with one command.
fn add(fixture: &mut Fixture, command: &str, numbers: std::ops::Range<u64>) {
    let mut words = vec![command.to_owned(), "k".to_owned()];
    for number in numbers {
        words.extend((command == "zadd").then(|| number.to_string()));
        words.push(format!("m{number}"));
        words.extend((command == "hset").then(|| "v".to_owned()));
    }
    assert!(fixture.call(&words).starts_with(b":"));
}

#[test]
fn the_cost_of_an_operation_does_not_depend_on_earlier_deletions() {
    let cases: [(&str, &str, &[&str]); 3] = [
        (
            "rpush",
            "lpop k 1000",
            &["lpop k", "rpop k", "lpush k x", "lindex k 500", "lrange k 0 4"],
        ),
        ("sadd", "spop k 1000", &["spop k", "srandmember k", "sismember k m1", "sscan k 0"]),
        (
            "zadd",
            "zpopmin k 1000",
            &[
                "zpopmin k",
                "zpopmax k",
                "zrank k m19500",
                "zrange k 500 504",
                "zcount k 0 inf",
                "zadd k 0 x",
            ],
        ),
    ];
    for (command, pop, probes) in cases {
        let mut fixture = Fixture::new();
        add(&mut fixture, command, 0..20_000);
        for _ in 0..19 {
            fixture.run(pop);
        }
        for probe in probes {
            fixture.map.visited.set(0);
            assert!(!fixture.run(probe).starts_with('-'));
            let visited = fixture.map.visited.get();
            assert!(visited <= 12, "{probe} visited {visited} rows and tombstones");
        }
    }
}

#[test]
fn single_changes_to_a_large_sorted_set_write_less_than_a_node_and_leave_no_rows() {
    let mut random = Random::new(1);
    let mut fixture = Fixture::new();
    add(&mut fixture, "zadd", 0..3_000);

    fixture.written = 0;
    for _ in 0..2_000 {
        fixture.run(&format!("zadd k {} m{}", random.below(3_000), random.below(6_000)));
    }
    assert!(fixture.written / 2_000 < 600, "{} bytes each", fixture.written / 2_000);

    // Detached nodes must lose their deltas too.
    fixture.run("zremrangebyrank k 1 -2");
    while fixture.reclaim() {}
    fixture.run("zpopmin k 2");
    assert_eq!(fixture.rows(ELEMENTS), 0);
}

#[test]
fn a_collection_that_is_emptied_by_pops_leaves_no_rows() {
    for (command, pop) in [("rpush", "rpop k 70"), ("sadd", "spop k 70"), ("zadd", "zpopmax k 70")]
    {
        let mut fixture = Fixture::new();
        add(&mut fixture, command, 0..3_000);
        while fixture.run("exists k") == ":1\r\n" {
            fixture.run(pop);
        }
        assert_eq!(fixture.rows(ELEMENTS), 0, "{command}");
    }
}

#[test]
fn a_scan_returns_every_member_that_stays() {
    for (command, scan, remove) in
        [("hset", "hscan", "hdel"), ("sadd", "sscan", "srem"), ("zadd", "zscan", "zrem")]
    {
        let mut fixture = Fixture::new();
        add(&mut fixture, command, 0..1_000);
        let mut cursor = "0".to_owned();
        let mut seen = BTreeSet::new();
        for step in 0.. {
            let (next, strings) = fixture.scan(&format!("{scan} k {cursor} count 7"));
            assert!(strings.len() <= 14);
            seen.extend(strings);
            cursor = next;
            if cursor == "0" {
                break;
            }
            // Only members with odd numbers are removed.
            fixture.run(&format!("{remove} k m{} m{}", 2 * step + 1, 999 - 2 * step));
            add(&mut fixture, command, 1_000 + step..1_001 + step);
        }
        assert!((0..500).all(|half| seen.contains(&format!("m{}", 2 * half))), "{scan}");
    }
}

#[test]
fn scans_pause_in_a_long_run_of_tombstones_and_still_find_everything() {
    let mut fixture = Fixture::new();
    add(&mut fixture, "zadd", 0..10_000);
    check(&mut fixture, &[("zremrangebyrank k 200 -1", ":9800")]);
    let keys: Vec<_> = (0..10_000).map(|number| format!("key{number}")).collect();
    fixture.call(
        &[vec!["mset".into()], keys.iter().flat_map(|key| [key.clone(), key.clone()]).collect()]
            .concat(),
    );
    fixture.call(&[vec!["del".into()], keys].concat());
    for (scan, expected) in [("scan", 1), ("zscan k", 400)] {
        let mut cursor = "0".to_owned();
        let mut found = 0;
        loop {
            fixture.map.visited.set(0);
            let (next, strings) = fixture.scan(&format!("{scan} {cursor} count 1000"));
            assert!(fixture.map.visited.get() < 2_500, "{scan}");
            (cursor, found) = (next, found + strings.len());
            if cursor == "0" {
                break;
            }
        }
        assert_eq!(found, expected, "{scan}");
    }
}

#[test]
fn samples_are_uniform_and_distinct() {
    let mut fixture = Fixture::new();
    add(&mut fixture, "sadd", 0..10);
    let mut counts = BTreeMap::new();
    for _ in 0..1_000 {
        let reply = fixture.run("srandmember k 3");
        let members: BTreeSet<_> = reply.lines().filter(|line| line.starts_with('m')).collect();
        assert_eq!(members.len(), 3);
        members.into_iter().for_each(|member| *counts.entry(member.to_owned()).or_insert(0) += 1);
    }
    assert!(counts.len() == 10 && counts.values().all(|count| (240..360).contains(count)));
    assert!(fixture.run("srandmember k -9223372036854775807").starts_with("-ERR"));
}

#[test]
fn members_may_be_longer_than_the_keys_of_the_engine() {
    let mut fixture = Fixture::new();
    let [a, b] = ["a", "b"].map(|last| "x".repeat(100_000) + last);
    assert_eq!(fixture.call(&["hset", "h", &a, "1", &b, "2"]), b":2\r\n");
    assert_eq!(fixture.call(&["hget", "h", &b]), b"$1\r\n2\r\n");
    assert_eq!(fixture.call(&["zadd", "z", "0", &b, "0", &a]), b":2\r\n");
    assert_eq!(fixture.call(&["zrank", "z", &b]), b":1\r\n");
}

/// Long members make the tree deep, so that inner nodes split and merge too.
#[test]
fn ranks_match_a_model_while_a_deep_tree_grows_and_shrinks() {
    let seed = super::test_seed();
    println!("seed {seed}");
    let mut random = Random::new(seed);
    let mut fixture = Fixture::new();
    let mut model = BTreeSet::new();
    for step in 0..6_000 {
        let member =
            format!("{}{:04}", "x".repeat(random.below(3) as usize * 150), random.below(400));
        let adds = random.below(10) < if step / 1_500 % 2 == 0 { 9 } else { 1 };
        if adds {
            fixture.call(&["zadd", "k", "0", &member]);
            model.insert(member.clone());
            let rank = model.range(..member.clone()).count();
            assert_eq!(fixture.call(&["zrank", "k", &member]), format!(":{rank}\r\n").as_bytes());
        } else if let Some(member) = model.range(member..).next().cloned() {
            assert_eq!(fixture.call(&["zrem", "k", &member]), b":1\r\n");
            model.remove(&member);
        }
        if step % 200 == 0 {
            let reply = fixture.run("zrevrange k 0 -1");
            assert!(reply.lines().skip(2).step_by(2).eq(model.iter().rev()), "step {step}");
        }
    }
}
