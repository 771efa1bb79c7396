//! Measures the memory of requests in the executor against `maxmemory`.

use std::sync::Arc;

use strandline_replication::group::Executor;

use super::fixture::{Fixture, flatten, request};
use super::hostile::peak_of;
use super::runner::expand;
use crate::executor::Host;
use crate::memory::{Conditions, RequestMemory};

/// A host whose requests share this memory.
struct Limited(Arc<RequestMemory>);

impl Host for Limited {
    fn memory(&self) -> Option<&Arc<RequestMemory>> {
        Some(&self.0)
    }
}

/// Returns groups of one node with this `maxmemory`, each with a copy of the data.
fn groups_of<const COUNT: usize>(data: &Fixture, len_max: usize) -> [Fixture; COUNT] {
    let memory = Arc::new(RequestMemory::new(Conditions::default));
    memory.set_limit(len_max);
    std::array::from_fn(|_| {
        let fixture = data.duplicate();
        fixture.shared.host.get_or_init(|| Box::new(Limited(memory.clone())));
        fixture
    })
}

/// Runs a request on a copy of the data, and returns its reply and its peak of memory.
fn run_limited(data: &Fixture, len_max: usize, line: &str) -> (String, usize) {
    let [mut fixture] = groups_of(data, len_max);
    let requests = [request(&expand(line))];

    let mut replies = Vec::new();
    let peak = peak_of(|| (replies, _) = fixture.round(&requests));
    (flatten(&replies), peak)
}

#[test]
fn a_write_holds_no_more_than_maxmemory_however_much_it_reads() {
    const LEN_MAX: usize = 256 << 10;

    // Each collection has eight times that size.
    let mut data = Fixture::default();
    let long = "x".repeat(4 << 10);
    for number in 0..512 {
        for start in ["rpush list", "sadd set", "zadd zset 1", "geoadd places 1 1"] {
            data.run(&format!("{start} {number}{long}"));
        }
        data.run(&format!("xadd stream 1-{number} field {long}"));
    }
    for line in [
        "xgroup create stream new 0",
        "xgroup create stream old 0",
        "xreadgroup group old reader streams stream >",
        "setrange chunked 2000000 x",
        "set string <30000*x>",
    ] {
        assert!(!data.run(line).starts_with('-'), "{line}");
    }

    let mut failures = Vec::new();
    for (line, expected) in [
        ("copy list new", "-OOM"),
        ("copy zset new", "-OOM"),
        ("sort list alpha store new", "-OOM"),
        ("sort list by nosort store new", "-OOM"),
        ("sort list by nosort limit 0 1 <for i in 0..100: get #> store new", "-OOM"),
        ("sunionstore new set set", "-OOM"),
        ("sinterstore new set set", "-OOM"),
        ("zunionstore new 2 zset set", "-OOM"),
        ("zinterstore new 2 zset set", "-OOM"),
        ("zrangestore new zset 0 -1", "-OOM"),
        ("geosearchstore new places fromlonlat 1 1 byradius 1 km", "-OOM"),
        ("zpopmin zset 512", "-OOM"),
        ("xreadgroup group new reader streams stream >", "-OOM"),
        ("xreadgroup group old reader streams stream 0", "-OOM"),
        ("xautoclaim stream old other 0 0 count 512", "-OOM"),
        ("bitop or new <for i in 0..100: string>", "-OOM"),
        // Scripts run their reads in the same way as transactions.
        ("multi 0 set a b, sunion set", "-OOM"),
        ("multi 0 set a b, xrange stream - +", "-OOM"),
        // These read as much, but keep little of it.
        ("sort list alpha desc limit 2 3 store new", ":3"),
        ("sort set by missing* limit 0 3 store new", ":3"),
        ("sdiffstore new set set", ":0"),
        ("zdiffstore new 2 zset set", ":0"),
        ("geosearchstore new places fromlonlat 1 1.001 byradius 100 m", ":0"),
        ("multi 0 sintercard 2 set set, zintercard 2 zset set", "*2 :512 :512"),
        ("multi 0 bitcount chunked, lrem list 0 absent", "*2 :4 :0"),
    ] {
        let (reply, peak) = run_limited(&data, LEN_MAX, line);
        if !reply.starts_with(expected) || peak >= 2 * LEN_MAX {
            failures.push(format!("{line}: {reply:.100} with {peak} bytes"));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));

    // The commands of a request each have the whole limit for what they collect.
    let line = format!("multi 0 {}", ["sort_ro list alpha limit 10 0"; 8].join(", "));
    assert!(run_limited(&data, LEN_MAX, &line).0.starts_with("*8 *0"));
}

#[test]
fn short_rows_count_with_their_overhead() {
    let line = "sadd set <for i in 0..40000: ${i}>";
    for (len_max, expected) in [(4 << 20, "-OOM"), (8 << 20, ":40000")] {
        assert!(run_limited(&Fixture::default(), len_max, line).0.starts_with(expected));
    }
}

#[test]
fn a_large_request_has_no_effect_until_another_group_has_freed_its_memory() {
    let mut data = Fixture::default();
    let long = "x".repeat(8 << 10);
    for number in 0..512 {
        data.run(&format!("rpush list {number}{long}"));
        data.run(&format!("sadd set {number}{long}"));
    }
    data.call(&["set", "string", &"x".repeat(4 << 20)]);
    data.run("setrange sparse 4000000 x");
    let session = data.run("strandline session open");
    let numbered = format!("strandline session do {} 1 copy list new", session[1..].trim_end());
    let run = |group: &mut Fixture, line: &str| flatten(&group.submit(&[request(line)]));

    for (line, expected) in [
        ("copy list new", ":1"),
        ("copy string new", ":1"),
        ("sort list alpha store new", ":512"),
        ("sunionstore new set", ":512"),
        ("setrange string 7 y", ":4194304"),
        ("bitop not new sparse", ":4000001"),
        ("lpop list 512", "*512"),
        ("getdel string", "$4194304"),
        ("multi 1 incr count, get sparse", "*2 :1 $4000001"),
        (&numbered, ":1"),
    ] {
        let [mut first, mut second] = groups_of(&data, 16 << 20);
        assert_eq!(run(&mut second, "watch 1 count"), "+OK");
        assert_eq!(run(&mut first, "copy list new"), ":1");
        for _ in 0..2 {
            let peak = peak_of(|| assert!(run(&mut second, line) == "M", "{line}"));
            assert!(peak < 4 << 20, "{line}: {peak} bytes");
        }
        assert_eq!(second.last_index, data.last_index, "{line}");
        assert_eq!(second.run("incr small"), ":1\r\n");

        // The memory is free when the round is installed, or when its leader has been deposed.
        if line.starts_with("copy") {
            first.executor.free_memory(None);
        } else {
            first.run("incr small");
        }
        assert!(run(&mut second, line).starts_with(expected), "{line}");
    }
}
