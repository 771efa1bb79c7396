//! Long lists: the cost of changing them, and the deletion of their rows in the background.

use std::collections::VecDeque;

use strandline_disk::random::Random;

use super::fixture::Fixture;
use crate::encoding::ELEMENTS;

#[test]
fn edits_in_the_middle_of_a_long_list_write_little_and_keep_its_ends_cheap() {
    let mut fixture = Fixture::default();
    fixture.run("rpush k <for i in 0..10000: e${i}>");
    let queue_cost = |fixture: &mut Fixture| -> usize {
        let lines = ["lpush k x", "rpop k", "rpush k x", "lpop k", "lpop k"];
        (0..40).flat_map(|_| lines).map(|line| fixture.cost(line).2).sum()
    };
    let before = queue_cost(&mut fixture);

    for line in ["lrem k 1 e5000", "linsert k before e3000 x", "lrem k -1 e5003", "lset k 4961 y"] {
        let (reply, _, written) = fixture.cost(line);
        assert!(!reply.starts_with(['-']) && reply != ":0" && written < 500, "{line}: {written}");
    }
    assert!(queue_cost(&mut fixture) < before + before / 10);
}

#[test]
fn a_list_with_constant_removals_is_read_with_few_lookups() {
    let mut fixture = Fixture::default();
    let mut random = Random::new(1);
    let mut running: Vec<_> = (0..500).collect();
    for number in 0..500 {
        fixture.run(&format!("lpush k {number:036}"));
    }

    let mut visited = 0;
    for next in 500..1_100 {
        let ended = running.swap_remove(random.below(500) as usize);
        let (reply, rows, written) = fixture.cost(&format!("lrem k 0 {ended:036}"));
        assert!(reply == ":1" && written < 8_000, "{reply} after writing {written} bytes");
        fixture.run(&format!("lpush k {next:036}"));
        running.push(next);
        visited = rows;
    }
    assert!(visited < 150, "visited {visited} rows");
}

#[test]
#[ignore = "slow"]
fn a_list_matches_a_model_while_removed_rows_are_reclaimed() {
    let mut random = super::seeded_random();
    let mut fixture = Fixture::default();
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
                let values = (0..count).map(|number| (number / divisor % modulus).to_string());
                let values: Vec<_> = values.collect();
                let name = if is_left { "lpush" } else { "rpush" };
                assert!(fixture.run(&format!("{name} k {}", values.join(" "))).starts_with(':'));
                for value in values {
                    if is_left { model.push_front(value) } else { model.push_back(value) }
                }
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
                fixture.run(&format!("lrem k {}{count} {wanted}", if is_left { "" } else { "-" }));
                let matches = model.iter().filter(|one| **one == wanted).count();
                let removed =
                    if is_left { 0..count } else { matches.saturating_sub(count)..matches };
                let mut ranks = 0..;
                model.retain(|one| *one != wanted || !removed.contains(&ranks.next().unwrap()));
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
    fixture.reclaim_all();
    assert_eq!(fixture.rows(ELEMENTS), 0);
}
