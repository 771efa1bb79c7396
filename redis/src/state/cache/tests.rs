//! Tests of the cache: what is put in, and what must not be.

use super::*;
use crate::encoding::head::encode_string;
use crate::encoding::key::data_key;

fn stored(text: &str) -> Head {
    Head::decode(encode_string(text.as_bytes(), None).into()).unwrap()
}

/// Begins to give another value to a key that has one.
fn replace(cache: &Cache, key: &[u8], text: &str) -> Write {
    cache.begin_write(key, Some([&encode_string(text.as_bytes(), None), &[]]), false)
}

/// Gives a key its first value.
fn create(cache: &Cache, key: &[u8], text: &str) {
    let value = encode_string(text.as_bytes(), None);
    cache.finish_write(cache.begin_write(key, Some([&value, &[]]), true));
}

fn cache() -> Cache {
    let cache = Cache::new();
    cache.set_len_max(1 << 20);
    cache
}

fn hit(cache: &Cache, key: &[u8]) -> Option<String> {
    match cache.find(key) {
        Found::Hit(found) => {
            let text = found.map(|stored| String::from_utf8(stored.payload().to_vec()).unwrap());
            Some(text.unwrap_or("none".into()))
        }
        Found::Miss(_) => None,
    }
}

fn ticket(cache: &Cache, key: &[u8]) -> Ticket {
    match cache.find(key) {
        Found::Miss(ticket) => ticket,
        Found::Hit(_) => panic!("nothing was put in"),
    }
}

#[test]
fn what_was_read_before_a_write_is_not_put_in_after_it() {
    let cache = cache();
    let key = data_key(0, b"a");
    let early = ticket(&cache, &key);
    let write = replace(&cache, &key, "new");
    let during = ticket(&cache, &key);
    cache.fill(&key, early, Some(&stored("old")));
    cache.fill(&key, during, Some(&stored("old")));
    assert_eq!(hit(&cache, &key), None);
    cache.finish_write(write);
    cache.fill(&key, early, Some(&stored("old")));
    cache.fill(&key, during, Some(&stored("old")));
    assert_eq!(hit(&cache, &key).as_deref(), Some("new"));
}

/// A node that took over another state went on to serve values of the one before.
#[test]
fn nothing_survives_a_change_of_the_whole_state() {
    let (cache, key) = (cache(), data_key(0, b"key"));
    cache.finish_write(replace(&cache, &key, "old"));
    assert_eq!(hit(&cache, &key), Some("old".into()));
    let other = data_key(0, b"other");
    let begun = ticket(&cache, &other);
    cache.clear();
    assert_eq!(hit(&cache, &key), None);
    cache.fill(&other, begun, Some(&stored("old")));
    assert_eq!(hit(&cache, &other), None, "it was read before");
}

#[test]
fn a_read_without_a_write_is_put_in_and_so_is_absence() {
    let cache = cache();
    let key = data_key(0, b"a");
    let first = ticket(&cache, &key);
    cache.fill(&key, first, None);
    assert_eq!(hit(&cache, &key).as_deref(), Some("none"));
    let _begun = replace(&cache, &key, "new");
    assert_eq!(hit(&cache, &key), None);
}

#[test]
fn a_new_key_is_put_in_only_if_it_was_asked_for() {
    let cache = cache();
    let (asked, unasked) = (data_key(0, b"asked"), data_key(0, b"unasked"));
    cache.fill(&asked, ticket(&cache, &asked), None);
    create(&cache, &asked, "1");
    assert_eq!(hit(&cache, &asked).as_deref(), Some("1"));
    let early = ticket(&cache, &unasked);
    create(&cache, &unasked, "2");
    cache.fill(&unasked, early, None);
    assert_eq!(hit(&cache, &unasked), None, "nor is it taken for absent");
    cache.fill(&unasked, ticket(&cache, &unasked), Some(&stored("2")));
    assert_eq!(hit(&cache, &unasked).as_deref(), Some("2"));
}

#[test]
fn a_key_that_is_deleted_and_made_anew_at_once_is_not_taken_for_absent() {
    let (cache, key) = (cache(), data_key(0, b"a"));
    let deleted = cache.begin_write(&key, None, false);
    let made = cache.begin_write(&key, Some([&encode_string(b"new", None), &[]]), true);
    cache.finish_write(deleted);
    cache.finish_write(made);
    assert_eq!(hit(&cache, &key), None);
}

/// A client read the later value from the store, and then the earlier one here.
#[test]
fn what_is_being_written_again_is_not_put_in() {
    let cache = cache();
    let key = data_key(0, b"a");
    let [first, second] = ["1", "2"].map(|text| replace(&cache, &key, text));
    cache.finish_write(first);
    assert_eq!(hit(&cache, &key), None);
    cache.finish_write(second);
    assert_eq!(hit(&cache, &key).as_deref(), Some("2"));
    // More at once than are compared: the last ones are put in.
    let earlier: Vec<_> = (1..2 * COMPARED_MAX).map(|_| replace(&cache, &key, "3")).collect();
    let last = replace(&cache, &key, "last");
    for write in earlier {
        cache.finish_write(write);
        assert_eq!(hit(&cache, &key), None);
    }
    cache.finish_write(last);
    assert_eq!(hit(&cache, &key).as_deref(), Some("last"));
}

#[test]
fn large_values_replace_nothing_and_leave_nothing_stale() {
    let cache = cache();
    let key = data_key(0, b"a");
    let small = replace(&cache, &key, "small");
    let large = replace(&cache, &key, &"x".repeat(ENTRY_LEN_MAX + 1));
    cache.finish_write(small);
    cache.finish_write(large);
    assert_eq!(hit(&cache, &key), None);
}

#[test]
fn memory_is_bounded_and_used_entries_stay() {
    let cache = cache();
    let favourite = data_key(0, b"favourite");
    let first = ticket(&cache, &favourite);
    cache.fill(&favourite, first, Some(&stored("v")));
    for number in 0..100_000u32 {
        let key = data_key(0, &number.to_le_bytes());
        let ticket = ticket(&cache, &key);
        cache.fill(&key, ticket, Some(&stored("v")));
        assert!(hit(&cache, &favourite).is_some());
    }
    let kept: usize = cache
        .shards
        .iter()
        .map(|shard| lock(shard))
        .map(|shard| shard.young.len() + shard.old.len())
        .sum();
    assert!(kept * ENTRY_OVERHEAD <= 1 << 20, "{kept} entries are kept");
    assert!(kept > 1000);
}
