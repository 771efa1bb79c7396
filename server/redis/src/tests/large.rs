//! Large values: the cost of changing them, and the deletion of their rows in the background.

use std::collections::VecDeque;

use super::fixture::{Fixture, check};
use crate::encoding::ELEMENTS;
use crate::state::budget::SLICE_KEYS_MAX;
use crate::state::random::Random;

/// Runs `start` with the words that `words` returns for each number, in a few commands.
fn fill(fixture: &mut Fixture, start: &str, len: usize, words: impl Fn(usize) -> String) {
    for first in (0..len).step_by(5_000) {
        let rest: Vec<_> = (first..len.min(first + 5_000)).map(&words).collect();
        let line = format!("{start} {}", rest.join(" "));
        assert!(fixture.call(&line.split(' ').collect::<Vec<_>>()).starts_with(b":"));
    }
}

/// Runs a command and returns its reply, the rows that it visited and the bytes that it wrote.
fn cost(fixture: &mut Fixture, line: &str) -> (String, usize, usize) {
    fixture.map.visited.set(0);
    fixture.written = 0;
    let reply = fixture.run(line);
    (reply.trim_end().replace("\r\n", " "), fixture.map.visited.get(), fixture.written)
}

/// Reclaims all garbage, and checks that each slice is small.
fn reclaim_all(fixture: &mut Fixture) {
    fixture.written = 0;
    while fixture.reclaim() {
        assert!(std::mem::take(&mut fixture.written) < 64 * SLICE_KEYS_MAX);
    }
}

#[test]
fn a_large_trim_logs_no_row_for_each_element() {
    let mut fixture = Fixture::new();
    fill(&mut fixture, "rpush k", 10_000, |number| format!("e{number}"));
    check(&mut fixture, &[("ltrim k -2 -1", "+OK")]);

    fixture.written = 0;
    while fixture.reclaim() {}
    assert!(fixture.written < 200, "{} bytes", fixture.written);
    assert_eq!(fixture.rows(ELEMENTS), 2);
    check(&mut fixture, &[("lrange k 0 -1", "*2 $5 e9998 $5 e9999")]);
}

#[test]
fn edits_in_the_middle_of_a_long_list_write_little_and_keep_its_ends_cheap() {
    let mut fixture = Fixture::new();
    fill(&mut fixture, "rpush k", 10_000, |number| format!("e{number}"));
    let queue_cost = |fixture: &mut Fixture| -> usize {
        let lines = ["lpush k x", "rpop k", "rpush k x", "lpop k", "lpop k"];
        (0..40).flat_map(|_| lines).map(|line| cost(fixture, line).2).sum()
    };
    let before = queue_cost(&mut fixture);

    for line in ["lrem k 1 e5000", "linsert k before e3000 x", "lrem k -1 e5003", "lset k 4961 y"] {
        let (reply, _, written) = cost(&mut fixture, line);
        assert!(!reply.starts_with(['-']) && reply != ":0" && written < 500, "{line}: {written}");
    }
    assert!(queue_cost(&mut fixture) < before + before / 10);
}

#[test]
fn a_list_with_constant_removals_is_read_with_few_lookups() {
    let mut fixture = Fixture::new();
    let mut random = Random::new(1);
    let mut running: Vec<_> = (0..500).collect();
    fill(&mut fixture, "lpush k", 500, |number| format!("{number:036}"));

    let mut visited = 0;
    for next in 500..1_100 {
        let ended = running.swap_remove(random.below(500) as usize);
        let (reply, rows, written) = cost(&mut fixture, &format!("lrem k 0 {ended:036}"));
        assert!(reply == ":1" && written < 8_000, "{reply} after writing {written} bytes");
        fixture.run(&format!("lpush k {next:036}"));
        running.push(next);
        visited = rows;
    }
    assert!(visited < 150, "visited {visited} rows");
}

#[test]
fn a_list_matches_a_model_while_removed_rows_are_reclaimed() {
    let seed = super::test_seed();
    println!("seed {seed}");
    let mut random = Random::new(seed);
    let mut fixture = Fixture::new();
    let mut model = VecDeque::<String>::new();

    for step in 0..500 {
        let mut below = |bound: usize| random.below(bound.max(1) as u64) as usize;
        let count = 1 + below([3, 40, 3_000][step % 3]);
        let index = below(model.len());
        let value = format!("{}{}", "x".repeat([0, 0, 100, 2_000][below(4)]), below(1_000));
        let is_left = below(2) == 0;
        match below(8) {
            0 | 1 if model.len() < 6_000 => {
                // Each value occurs in long stretches, or scattered, or once.
                let (divisor, modulus) = [(1_500, 9), (1, 3), (1, 1_000)][below(3)];
                let value = |number: usize| (number / divisor % modulus).to_string();
                fill(&mut fixture, if is_left { "lpush k" } else { "rpush k" }, count, value);
                (0..count).map(value).for_each(|value| {
                    if is_left { model.push_front(value) } else { model.push_back(value) }
                });
            }
            _ if model.is_empty() => {}
            2 => {
                let name = if is_left { "lpop" } else { "rpop" };
                for _ in 0..count.min(40).min(model.len()) {
                    let popped = if is_left { model.pop_front() } else { model.pop_back() };
                    assert_eq!(fixture.run(&format!("{name} k")).lines().nth(1), popped.as_deref());
                }
            }
            3 => {
                let at = model.iter().position(|one| *one == model[index]).unwrap();
                fixture.run(&format!("linsert k after {} {value}", model[index]));
                model.insert(at + 1, value);
            }
            4 => {
                fixture.run(&format!("lset k {index} {value}"));
                model[index] = value;
            }
            5 if count < model.len() => {
                let (start, end) =
                    if is_left { (count, model.len()) } else { (0, model.len() - count) };
                fixture.run(&format!("ltrim k {start} {}", end - 1));
                model = model.drain(start..end).collect();
            }
            _ => {
                let wanted = model[index].clone();
                let mut left = count;
                fixture.run(&format!("lrem k {}{count} {wanted}", if is_left { "" } else { "-" }));
                let mut keeps = |one: &String| {
                    *one != wanted || left.checked_sub(1).map(|less| left = less).is_none()
                };
                model = if is_left {
                    model.into_iter().filter(|one| keeps(one)).collect()
                } else {
                    model
                        .into_iter()
                        .rev()
                        .filter(|one| keeps(one))
                        .collect::<Vec<_>>()
                        .into_iter()
                        .rev()
                        .collect()
                };
            }
        }

        if step % 4 == 0 {
            fixture.reclaim();
        }
        if step % 10 == 9 {
            assert!(fixture.run("lrange k 0 -1").lines().skip(2).step_by(2).eq(&model), "{step}");
        }
    }

    fixture.run("rpop k 100000");
    reclaim_all(&mut fixture);
    assert_eq!(fixture.rows(ELEMENTS), 0);
}

#[test]
fn large_removals_write_few_rows_and_the_rest_is_reclaimed() {
    const LEN: usize = 20_000;
    let cases = [
        ("rpush", "ltrim k 5000 5009", "+OK", "rpop k 10"),
        ("rpush", "lrem k 0 same", ":19990", "rpop k 10"),
        ("rpush", "lpop k 19990", "*19990", "rpop k 10"),
        ("zadd", "zremrangebyscore k 5 19994", ":19990", "zpopmin k 10"),
        ("zadd", "zremrangebyrank k 0 -11", ":19990", "zpopmin k 10"),
        ("zadd", "zpopmax k 19990", "*39980", "zpopmin k 10"),
        ("sadd", "spop k 19990", "*19990", "spop k 10"),
        ("xadd", "xtrim k maxlen 10", ":19990", "xtrim k maxlen 0"),
        ("xadd", "xtrim k minid 19991", ":19990", "xtrim k maxlen 0"),
    ];
    let mut full: Option<(&str, Fixture)> = None;
    for (add, removal, expected, rest) in cases {
        if full.as_ref().is_none_or(|(name, _)| *name != add) {
            let mut fixture = Fixture::new();
            let start = format!("{add} k");
            match add {
                "rpush" => fill(&mut fixture, &start, LEN, |at| {
                    if at % 2_000 == 7 { "other" } else { "same" }.into()
                }),
                "zadd" => fill(&mut fixture, &start, LEN, |at| format!("{at} m{at}")),
                "sadd" => fill(&mut fixture, &start, LEN, |at| format!("m{at}")),
                _ => (1..=LEN).for_each(|at| drop(fixture.run(&format!("xadd k {at} a 1")))),
            }
            full = Some((add, fixture));
        }
        let mut fixture = full.as_ref().unwrap().1.duplicate();

        let (reply, _, written) = cost(&mut fixture, removal);
        assert_eq!(reply.split(' ').next(), Some(expected), "{removal}");
        assert!(written < 10_000, "{removal} wrote {written} bytes");
        let (reply, _, written) = cost(&mut fixture, "copy k copy");
        assert!(reply == ":1" && written < 2_000, "COPY after {removal} wrote {written} bytes");

        fixture.run("del copy");
        reclaim_all(&mut fixture);
        assert!(fixture.rows(ELEMENTS) <= 20, "{removal}");
        fixture.run(rest);
        assert_eq!(fixture.rows(ELEMENTS), 0, "{removal}");
    }
}

#[test]
fn a_range_removal_reads_only_the_edges_of_a_sorted_set() {
    let mut fixture = Fixture::new();
    fill(&mut fixture, "zadd k", 20_000, |at| format!("{at} {at:036}"));
    let (reply, visited, _) = cost(&mut fixture, "zremrangebyscore k 3 19900");
    assert!(reply == ":19898" && visited < 40, "{reply} after visiting {visited} rows");
}

#[test]
fn members_that_return_after_a_large_removal_survive_its_reclaiming() {
    let mut fixture = Fixture::new();
    fill(&mut fixture, "zadd k", 5_000, |at| format!("{at} m{at}"));
    check(
        &mut fixture,
        &[
            ("zremrangebyrank k 1 -2", ":4998"),
            ("zmscore k m0 m2000", "*2 $1 0 $-1"),
            ("zrem k m2000", ":0"),
            ("zadd k xx 1 m2000", ":0"),
            ("zadd k 2000 m2000 7 m3000", ":2"),
            ("zincrby k 1 m2500", "$1 1"),
            ("rename k r", "+OK"),
        ],
    );

    let survivors = "*4 $4 2000 $1 7 $1 1 $-1";
    while fixture.reclaim() {
        check(&mut fixture, &[("zmscore r m2000 m3000 m2500 m1000", survivors)]);
    }
    check(&mut fixture, &[("zrem r m0 m2000 m2500 m3000 m4999", ":5")]);
    assert_eq!(fixture.rows(ELEMENTS), 0);
}

#[test]
fn stream_ids_that_are_used_again_survive_the_reclaiming_of_a_trim() {
    let mut fixture = Fixture::new();
    fixture.run("xgroup create k g 0 mkstream");
    (1..=2_000).for_each(|at| drop(fixture.run(&format!("xadd k {at} a old"))));
    fixture.run("xreadgroup group g c streams k >");

    assert!(cost(&mut fixture, "xgroup destroy k g").2 < 5_000);
    check(
        &mut fixture,
        &[
            ("xtrim k maxlen 0", ":2000"),
            ("xdel k 5", ":0"),
            ("xsetid k 1", "+OK"),
            ("xadd k 5 a new", "$3 5-0"),
            ("xadd k 9 a new", "$3 9-0"),
            ("xdel k 7", ":0"),
        ],
    );
    reclaim_all(&mut fixture);
    check(&mut fixture, &[("xrange k - 8", "*1 *2 $3 5-0 *2 $1 a $3 new")]);
    assert_eq!(fixture.rows(ELEMENTS), 2);
}

#[test]
fn a_change_to_a_long_string_reads_and_writes_one_chunk() {
    let mut fixture = Fixture::new();
    fixture.call(&["set", "k", &"x".repeat(1 << 20)]);
    fixture.run("append k !");
    fill(&mut fixture, "pfadd hll", 5_000, |at| at.to_string());
    fill(&mut fixture, "pfadd hll", 100, |at| format!("more{at}"));

    for (line, expected) in [
        ("append k ?", ":1048578"),
        ("setrange k 500500 abc", ":1048578"),
        ("getrange k 500499 500503", "$5 xabcx"),
        ("setbit k 4000000 1", ":0"),
        ("bitfield k incrby u8 #7000 1", "*1 :121"),
        ("setbit k 4294967295 1", ":0"),
        ("getbit k 4294967295", ":1"),
        ("strlen k", ":536870912"),
        ("bitpos k 1 2000000", ":4294967295"),
        ("bitcount k 2000000 -1", ":1"),
        ("pfadd hll new", ":1"),
    ] {
        let (reply, visited, written) = cost(&mut fixture, line);
        assert_eq!(reply, expected, "{line}");
        assert!(visited <= 5 && written < 1_200, "{line}: {visited} rows, {written} bytes");
    }

    check(
        &mut fixture,
        &[
            ("setbit k 4294967296 1", "-ERR bit offset is not an integer or out of range"),
            ("append k !", "-ERR string exceeds maximum allowed size (proto-max-bulk-len)"),
            ("setbit far 4294967295 1", ":0"),
            ("bitop and both far k", ":536870912"),
            ("bitcount both", ":1"),
            ("del k hll far both", ":4"),
        ],
    );
    reclaim_all(&mut fixture);
    assert_eq!(fixture.rows(ELEMENTS), 0);
}
