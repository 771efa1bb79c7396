//! Tests of `RESTORE` with damaged and hostile payloads.

use super::fixture::{Fixture, check};
use crate::encoding::ELEMENTS;

/// Returns the payload of a key without the version and the checksum.
fn dump(fixture: &mut Fixture, key: &str) -> Vec<u8> {
    let reply = fixture.call(&["dump", key]);
    let start = reply.iter().position(|byte| *byte == b'\n').unwrap() + 1;
    reply[start..reply.len() - 12].to_vec()
}

/// Restores `body` under the key `target`, with a valid checksum.
fn restore(fixture: &mut Fixture, ttl: &str, body: &[u8]) -> String {
    let payload = crate::rdb::seal(body.to_vec(), 10);
    let reply = fixture.call(&[b"restore", &b"target"[..], ttl.as_bytes(), &payload, b"replace"]);
    String::from_utf8(reply).unwrap().trim_end().to_owned()
}

#[test]
fn restore_sets_the_expiry_time() {
    let mut fixture = Fixture::default();
    assert_eq!(restore(&mut fixture, "500", b"\x00\x01a"), "+OK");
    check(&mut fixture, &[("pttl target", ":500")]);
}

#[test]
fn hostile_payloads_are_refused() {
    let cases: [(&[u8], &str); 9] = [
        (b"", "Bad data format"),
        (b"\x01\x00", "Bad data format"),
        (b"\x01\x81\xff\xff\xff\xff\xff\xff\xff\xff\x01a", "Bad data format"),
        (b"\x02\x02\x01a\x01a", "Bad data format"),
        (b"\x05\x01\x01a\xff\xff\xff\xff\xff\xff\xff\xff", "Bad data format"),
        (b"\x00\x01ab", "Bad data format"),
        (b"\x00\xc3\x02\x09\x20\x05", "Bad data format"),
        (b"\x00\xc3\x02\x80\xff\xff\xff\xff\x00a", "bytes after decompression"),
        (b"\x0e\x01", "Bad data format"),
    ];
    let mut fixture = Fixture::default();
    for (body, expected) in cases {
        let reply = restore(&mut fixture, "0", body);
        assert!(reply.starts_with("-ERR") && reply.contains(expected), "{body:?}: {reply}");
    }
    assert_eq!(fixture.stored(), (0, 0));
}

#[test]
#[ignore = "slow"]
fn a_mutated_payload_is_restored_whole_or_changes_nothing() {
    let mut fixture = Fixture::default();
    for line in [
        "rpush list <1100*a> b c",
        "hset hash a 1 b 2",
        "hset timed a 1 b 2",
        "hexpire timed 100 fields 1 a",
        "zadd zset 1 a 2 b",
        "xadd stream 1 a 1",
        "xadd stream 2 b 2 c 3",
        "xgroup create stream g 0",
        "xreadgroup group g c streams stream >",
    ] {
        fixture.run(line);
    }
    let mut bodies =
        ["list", "hash", "timed", "zset", "stream"].map(|key| dump(&mut fixture, key)).to_vec();
    // An integer set, a quicklist and a compressed string.
    bodies.push(b"\x0b\x0c\x02\x00\x00\x00\x02\x00\x00\x00\x01\x00\x02\x00".to_vec());
    bodies.push(b"\x12\x01\x02\x0c\x0c\x00\x00\x00\x02\x00\x81a\x02\x0c\x01\xff".to_vec());
    bodies.push(b"\x00\xc3\x05\x1f\x00a\xe0\x15\x00".to_vec());
    // A hash as a ziplist and as a zipmap.
    bodies.push(b"\x0d\x10\x10\0\0\0\x0d\0\0\0\x02\0\0\x01a\x03\xf6\xff".to_vec());
    bodies.push(b"\x09\x09\x01\x01f\x01\x02v??\xff".to_vec());
    let mut random = super::seeded_random();
    for body in bodies {
        assert_eq!(restore(&mut fixture, "0", &body), "+OK", "{body:?}");
        for _ in 0..400 {
            let mut mutated = body.clone();
            let at = random.below(body.len() as u64) as usize;
            match random.below(4) {
                0 => mutated.truncate(at),
                1 => mutated[at] ^= 1 << random.below(8),
                _ => mutated[at] = random.next_u64() as u8,
            }
            let before = (dump(&mut fixture, "target"), fixture.rows(ELEMENTS));
            if restore(&mut fixture, "0", &mutated) == "+OK" {
                let accepted = dump(&mut fixture, "target");
                assert_eq!(restore(&mut fixture, "0", &accepted), "+OK");
                fixture.run("xinfo stream target full");
                while fixture.reclaim() {}
            } else {
                assert_eq!((dump(&mut fixture, "target"), fixture.rows(ELEMENTS)), before);
            }
        }
    }
}

#[test]
fn a_stream_that_would_abort_an_older_server_gets_a_version_that_it_refuses() {
    for (len, version) in [(16_377, 10), (16_378, 14)] {
        let mut fixture = Fixture::default();
        fixture.call(&["xadd", "stream", "1-1", "field", &"a".repeat(len)]);
        let reply = fixture.call(&["dump", "stream"]);
        assert_eq!(reply[reply.len() - 12], version);

        let body = dump(&mut fixture, "stream");
        assert_eq!(restore(&mut fixture, "0", &body), "+OK");
        assert!(dump(&mut fixture, "target") == body);
    }
}
