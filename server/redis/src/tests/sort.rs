//! The memory that `SORT` may use.

use super::fixture::{Fixture, check};

#[test]
fn sort_fails_when_its_patterns_collect_too_much() {
    let mut fixture = Fixture::new();
    fixture.call(&["set", "large", &"x".repeat(30 << 20)]);
    fixture.run(&format!("rpush list{}", " large".repeat(100)));
    assert!(fixture.run("sort list by nosort get * store out").contains("over the limit"));
    check(&mut fixture, &[("exists out", ":0")]);
}
