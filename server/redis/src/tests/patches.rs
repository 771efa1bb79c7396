//! Patches of large values, applied to a copy under random changes.

use strandline_disk::random::Random;
use strandline_engine::{Index, Read};

use super::fixture::{Fixture, Map};
use crate::commands::dump::{self, Standalone};
use crate::encoding::head::Head;
use crate::encoding::{DATA, key};
use crate::error::Failure;
use crate::feed::patch::Patch;
use crate::types::Unmetered;

const ROUNDS: usize = 60;

fn head(fixture: &Fixture, map: &Map) -> Head {
    let data_key = key::data_key(fixture.shared.directory.get(0).epoch, 0, b"k");
    Head::decode(map.get(DATA, &data_key).unwrap().unwrap()).unwrap()
}

/// Replaces each `#` by a random number below 3000, and each `%` by one below 3.
fn fill(template: &str, random: &mut Random) -> String {
    let symbol = |symbol| match symbol {
        '#' => random.below(3000).to_string(),
        '%' => random.below(3).to_string(),
        other => other.to_string(),
    };
    template.chars().map(symbol).collect()
}

/// Returns the replies to `reads`, without regard to their order if the type has none.
fn contents(fixture: &mut Fixture, reads: &[&str]) -> Vec<String> {
    let mut contents = vec![fixture.run("pexpiretime k")];
    for read in reads {
        let reply = fixture.run(read);
        let mut lines: Vec<&str> = reply.lines().collect();
        match *read {
            "smembers k" => lines.sort_unstable(),
            "hgetall k" => lines[1..].as_chunks_mut::<4>().0.sort_unstable(),
            _ => {}
        }
        contents.push(lines.join(" "));
    }
    contents
}

/// Builds a value with `build` for each number, and then patches a copy after random `changes`.
/// Most patches must succeed, and be much smaller than the value.
fn check(build: &str, changes: &[&str], reads: &[&str]) {
    let mut source = Fixture::default();
    let mut random = super::seeded_random();
    for number in 1..=4000 {
        source.run(&build.replace('#', &number.to_string()));
    }
    let mut copy = source.duplicate();
    let (noted, _) = source.shared.listeners.add();

    let mut small = 0;
    for round in 0..ROUNDS {
        let before = source.map.clone();
        let mut lines = Vec::new();
        for _ in 0..=random.below(6) {
            let template = match random.below(20) {
                0 => "pexpire k 100#",
                1 => "persist k",
                _ => changes[random.below(changes.len() as u64) as usize],
            };
            lines.push(fill(template, &mut random));
        }
        for line in &lines {
            source.run(line);
        }
        if round % 8 == 0 {
            source.reclaim();
        }

        let old = head(&source, &before);
        let new = head(&source, &source.map);
        let changed = noted.take(Index(source.last_index)).unwrap();
        let mut commands: Vec<Vec<Vec<u8>>> = Vec::new();
        let is_patched = Patch {
            key: b"k",
            old: &Unmetered(&Standalone::new(&before)),
            new: &Unmetered(&Standalone::new(&source.map)),
            rows: &changed.rows_of(new.elements_id().unwrap()).unwrap(),
            marker: b"marker",
            send: &mut |words| {
                commands.push(words.iter().map(|word| word.to_vec()).collect());
                Ok(())
            },
        }
        .write(&old, &new)
        .unwrap();
        if !is_patched {
            copy = source.duplicate();
            continue;
        }

        small += usize::from(commands.len() < 100);
        for command in &commands {
            let reply = copy.call(command);
            assert!(!reply.starts_with(b"-"), "{lines:?}: {}", reply.escape_ascii());
        }

        // Reading everything takes most of the time, and a difference rarely heals.
        if round % 6 == 5 {
            assert!(contents(&mut copy, reads) == contents(&mut source, reads), "round {round}");
        }
    }
    assert!(small > ROUNDS * 2 / 3, "only {small} patches were small");
}

#[test]
fn a_set_is_patched() {
    check("sadd k #", &["sadd k # x#", "srem k # #", "spop k 2"], &["smembers k"]);
}

#[test]
fn a_hash_is_patched() {
    let changes = [
        "hset k # # % #",
        "hdel k # %",
        "hpexpire k 9# fields 1 %",
        "hpersist k fields 1 %",
        "hset k <300*n>% #",
        "hpexpire k 9# fields 1 <300*n>%",
    ];
    let times = "hpexpiretime k fields 6 1 2 0 <300*n>0 <300*n>1 <300*n>2";
    check("hset k # v", &changes, &["hgetall k", times]);
}

#[test]
fn a_sorted_set_is_patched() {
    let short = ["zincrby k 0.1 #", "zadd k # x#", "zrem k #", "zpopmin k"];
    let mut changes = [&short[..], &["zadd k # <300*n>%", "zrem k <300*n>%"]].concat().repeat(8);
    changes.push("zremrangebyrank k 1500 2700");
    check("zadd k # #", &changes, &["zrange k 0 -1 withscores"]);
}

#[test]
#[ignore = "slow"]
fn a_list_is_patched() {
    let changes = [
        "lpush k # #",
        "rpush k # %",
        "lpop k 3",
        "rpop k 2",
        "lmove k k left right",
        "lset k # %",
        "lrem k 1 #",
        "linsert k before # %",
        "ltrim k % -2",
    ];
    check("rpush k #", &changes[..5], &["lrange k 0 -1"]);
    check("lpush k #", &changes, &["lrange k 0 -1"]);
}

#[test]
fn a_string_is_patched() {
    let changes = ["setrange k #0 abc", "setbit k #000 %", "append k #", "setrange k 9#0 x"];
    check("setrange k #00 x", &changes, &["getrange k 0 -1"]);
}

#[test]
fn a_stream_is_patched() {
    let changes = [
        "xadd k * f #",
        "xdel k #",
        "xdel k 1%",
        "xtrim k minid %%",
        "xgroup create k g% 0",
        "xgroup create k g% 0",
        "xreadgroup group g% c% count 5 streams k >",
        "xreadgroup group g% c% count 2 streams k >",
        "xack k g% 1% 2%",
        "xautoclaim k g% c% 0 0 count 2",
        "xgroup delconsumer k g% c%",
        "xgroup destroy k g0",
    ];
    let whole = ["xrange k - +", "xinfo stream k", "xinfo groups k"];
    let pending = ["xpending k g0 - + 1000", "xpending k g1 - + 1000", "xpending k g2 - + 1000"];
    check("xadd k # f v", &changes, &[whole, pending].concat());
}

#[test]
fn a_large_value_is_encoded_in_pieces() {
    let mut fixture = Fixture::default();
    fixture.run("setrange k 5000000 x");

    let mut lens = Vec::new();
    let mut spill = |piece: &mut Vec<u8>| -> Result<(), Failure> {
        lens.push(std::mem::take(piece).len());
        Ok(())
    };
    let (last, _) =
        dump::export(&fixture.map, &head(&fixture, &fixture.map), 0, &mut spill).unwrap();
    assert!(lens.len() == 4 && last.ends_with(b"x"), "{lens:?}");
}
