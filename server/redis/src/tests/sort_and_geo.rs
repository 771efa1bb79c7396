//! Tests of the options of `SORT` and of geospatial searches whose results Redis leaves open.

use super::fixture::{Fixture, check};

#[test]
fn sort_orders_missing_and_equal_weights() {
    check(
        &mut Fixture::new(),
        &[
            ("sadd set d c b a", ":4"),
            ("mset w:a z w:b y w:c y", "+OK"),
            ("sort_ro set by w:* alpha", "*4 $1 d $1 b $1 c $1 a"),
            ("sort set by nosort limit 0 2 get w:* get absent", "*4 $1 z $-1 $1 y $-1"),
            ("sort set by w:*", "-ERR One or more scores can't be converted into double"),
        ],
    );
}

#[test]
fn sort_fails_when_its_patterns_collect_too_much() {
    let mut fixture = Fixture::new();
    fixture.call(&["set", "large", &"x".repeat(30 << 20)]);
    fixture.run(&format!("rpush list{}", " large".repeat(100)));
    assert!(fixture.run("sort list by nosort get * store out").contains("over the limit"));
    check(&mut fixture, &[("exists out", ":0")]);
}

#[test]
fn searches_cross_the_antimeridian_and_can_store_distances() {
    check(
        &mut Fixture::new(),
        &[
            ("geoadd geo 179.9 0 west -179.8 0 east 180 0 edge 0 0 far", ":4"),
            ("georadius geo 179.99 0 50 km asc", "*3 $4 edge $4 west $4 east"),
            ("geosearchstore out geo frommember west byradius 50 km storedist", ":3"),
            ("zrangebyscore out 33.3 33.4", "*1 $4 east"),
            ("georadius geo 0 0 inf km count 2 any store out", ":2"),
            ("georadius absent 0 0 1 km store out", ":0"),
            ("exists out", ":0"),
        ],
    );
}
