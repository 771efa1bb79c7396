//! Measures the memory of requests in the executor against `maxmemory`.

use super::fixture::{Fixture, flatten, request};
use super::hostile::peak_of;
use super::runner::expand;
use crate::executor::Host;

/// A host whose requests may hold this many bytes.
struct Limited(usize);

impl Host for Limited {
    fn memory_max(&self) -> usize {
        self.0
    }
}

/// Runs a request on a copy of the data, and returns its reply and its peak of memory.
fn run_limited(data: &Fixture, len_max: usize, line: &str) -> (String, usize) {
    let mut fixture = data.duplicate();
    fixture.shared.host.get_or_init(|| Box::new(Limited(len_max)));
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
