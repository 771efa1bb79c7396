//! Properties of the collection types that a comparison with Redis cannot show: cost, scans and
//! sampling.

use std::collections::{BTreeMap, BTreeSet};

use strandline_disk::random::Random;

use super::fixture::{Fixture, check};
use crate::encoding::ELEMENTS;

#[test]
fn single_changes_to_a_large_sorted_set_write_less_than_a_node_and_leave_no_rows() {
    let mut random = Random::new(1);
    let mut fixture = Fixture::default();
    fixture.run("zadd k <for i in 0..3000: ${i} m${i}>");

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
fn a_scan_returns_every_member_that_stays() {
    for (add, element, scan, remove) in [
        ("hset", "m${i} v", "hscan", "hdel"),
        ("sadd", "m${i}", "sscan", "srem"),
        ("zadd", "${i} m${i}", "zscan", "zrem"),
    ] {
        let mut fixture = Fixture::default();
        fixture.run(&format!("{add} k <for i in 0..1000: {element}>"));
        let pages = fixture.scan(&format!("{scan} k"), 7, |fixture, page| {
            // Only members with odd numbers are removed.
            fixture.run(&format!("{remove} k m{} m{}", 2 * page + 1, 999 - 2 * page));
            let added = element.replace("${i}", &(1_000 + page).to_string());
            assert_eq!(fixture.run(&format!("{add} k {added}")), ":1\r\n");
        });

        assert!(pages.iter().all(|page| page.len() <= 14), "{scan}");
        let seen: BTreeSet<_> = pages.into_iter().flatten().collect();
        assert!((0..500).all(|half| seen.contains(&format!("m{}", 2 * half))), "{scan}");
    }
}

#[test]
fn scans_pause_in_a_long_run_of_tombstones_and_still_find_everything() {
    let mut fixture = Fixture::default();
    fixture.run("zadd k <for i in 0..10000: ${i} m${i}>");
    check(&mut fixture, &[("zremrangebyrank k 200 -1", ":9800")]);
    fixture.run("mset <for i in 0..10000: key${i} v>");
    check(&mut fixture, &[("del <for i in 0..10000: key${i}>", ":10000")]);
    for (scan, expected) in [("scan", 1), ("zscan k", 400)] {
        let pages = fixture.scan(scan, 1_000, |fixture, _| {
            assert!(fixture.map.visited.get() < 2_500, "{scan}");
        });
        assert_eq!(pages.concat().len(), expected, "{scan}");
    }
}

#[test]
fn samples_are_uniform_and_distinct() {
    let mut fixture = Fixture::default();
    fixture.run("sadd k <for i in 0..10: m${i}>");
    let mut counts = BTreeMap::new();
    for _ in 0..1_000 {
        let reply = fixture.run("srandmember k 3");
        let members: BTreeSet<_> = reply.lines().filter(|line| line.starts_with('m')).collect();
        assert_eq!(members.len(), 3);
        for member in members {
            *counts.entry(member.to_owned()).or_insert(0) += 1;
        }
    }
    assert!(counts.len() == 10 && counts.values().all(|count| (240..360).contains(count)));
    assert!(fixture.run("srandmember k -9223372036854775807").starts_with("-ERR"));
}

/// Long members make the tree deep, so that inner nodes split and merge too.
#[test]
fn ranks_match_a_model_while_a_deep_tree_grows_and_shrinks() {
    let mut random = super::seeded_random();
    let mut fixture = Fixture::default();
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

#[test]
fn a_stream_that_is_a_queue_visits_no_more_rows_after_many_rounds() {
    // In the second case, the oldest entry is never acknowledged or deleted.
    for has_stuck_entry in [false, true] {
        let mut fixture = Fixture::default();
        fixture.run("xgroup create s g 0 mkstream");
        fixture.run("xadd s 1 padding <2000*x>");
        fixture.run("xreadgroup group g c streams s >");
        if !has_stuck_entry {
            fixture.run("xack s g 1");
            fixture.run("xdel s 1");
        }
        let costs: Vec<_> = (2..500)
            .map(|id| {
                fixture.map.visited.set(0);
                fixture.run(&format!("xadd s {id} a 1"));
                fixture.run("xreadgroup group g c streams s >");
                fixture.run("xautoclaim s g c 99999 -");
                fixture.run("xpending s g - + 10");
                fixture.run("xrange s - + count 1");
                fixture.run("xrevrange s + - count 1");
                assert_eq!(fixture.run(&format!("xack s g {id}")), ":1\r\n");
                assert_eq!(fixture.run(&format!("xdel s {id}")), ":1\r\n");
                fixture.run("xreadgroup group g c streams s >");
                fixture.run("xrange s - +");
                fixture.map.visited.get()
            })
            .collect();
        assert_eq!(costs.last(), costs.get(1), "stuck entry: {has_stuck_entry}");
    }
}
