//! Tests of the stream behaviour that the comparison with Redis cannot cover: cost.

use super::fixture::{Fixture, check};
use crate::encoding::ELEMENTS;

#[test]
fn a_queue_visits_no_more_rows_after_many_rounds() {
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

#[test]
fn destroying_a_group_and_trimming_leave_no_rows() {
    let mut fixture = Fixture::default();
    fixture.run("xgroup create s g 0 mkstream");
    for number in 0..600 {
        fixture.run("xadd s * a 1");
        fixture.run(&format!("xreadgroup group g c{} streams s >", number % 7));
    }
    check(&mut fixture, &[("xgroup destroy s g", ":1"), ("xtrim s maxlen 0", ":600")]);
    assert_eq!(fixture.rows(ELEMENTS), 0);
    check(&mut fixture, &[("type s", "+stream")]);
}
