//! Tests of which values the cache may and may not hold.

use super::*;
use crate::encoding::head::encode_string;
use crate::encoding::key::data_key;

fn stored(text: &str) -> Head {
    Head::decode(encode_string(text.as_bytes(), None).into()).unwrap()
}

/// Begins a write that replaces the value of a key that has been read.
fn replace(cache: &Cache, key: &[u8], text: &str) -> Write {
    if let Found::Miss(ticket) = cache.find(key) {
        cache.fill(key, ticket, Some(&stored("old")));
    }
    cache.begin_write(key, Some(&encode_string(text.as_bytes(), None)))
}

/// Writes a key that did not exist.
fn create(cache: &Cache, key: &[u8], text: &str) {
    let value = encode_string(text.as_bytes(), None);
    cache.finish_write(cache.begin_write(key, Some(&value)));
}

fn cache() -> Cache {
    let cache = Cache::default();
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
        Found::Hit(_) => panic!("expected a miss"),
    }
}

#[test]
fn a_read_that_overlaps_a_write_is_not_cached() {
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

/// Regression test: a node served cached values of its previous state after installing a snapshot.
#[test]
fn clearing_removes_entries_and_invalidates_tickets() {
    let cache = cache();
    let key = data_key(0, b"key");
    cache.finish_write(replace(&cache, &key, "old"));
    assert_eq!(hit(&cache, &key), Some("old".into()));
    let other = data_key(0, b"other");
    let begun = ticket(&cache, &other);
    cache.clear();
    assert_eq!(hit(&cache, &key), None);
    cache.fill(&other, begun, Some(&stored("old")));
    assert_eq!(hit(&cache, &other), None, "the ticket predates the clear");
}

#[test]
fn the_absence_of_a_key_is_cached_until_it_is_written() {
    let cache = cache();
    let key = data_key(0, b"a");
    let first = ticket(&cache, &key);
    cache.fill(&key, first, None);
    assert_eq!(hit(&cache, &key).as_deref(), Some("none"));
    let _begun = replace(&cache, &key, "new");
    assert_eq!(hit(&cache, &key), None);
}

#[test]
fn a_new_key_is_cached_only_if_it_was_read() {
    let cache = cache();
    let asked = data_key(0, b"asked");
    let unasked = data_key(0, b"unasked");
    cache.fill(&asked, ticket(&cache, &asked), None);
    create(&cache, &asked, "1");
    assert_eq!(hit(&cache, &asked).as_deref(), Some("1"));
    let early = ticket(&cache, &unasked);
    create(&cache, &unasked, "2");
    cache.fill(&unasked, early, None);
    assert_eq!(hit(&cache, &unasked), None, "the key is not cached as absent");
    cache.fill(&unasked, ticket(&cache, &unasked), Some(&stored("2")));
    assert_eq!(hit(&cache, &unasked).as_deref(), Some("2"));
}

#[test]
fn a_deleted_and_recreated_key_is_not_cached_as_absent() {
    let cache = cache();
    let key = data_key(0, b"a");
    let deleted = cache.begin_write(&key, None);
    let made = cache.begin_write(&key, Some(&encode_string(b"new", None)));
    cache.finish_write(deleted);
    cache.finish_write(made);
    assert_eq!(hit(&cache, &key).as_deref(), Some("new"));
}

/// Regression test: a client read the later value from the store and then the earlier one from the
/// cache.
#[test]
fn a_write_is_not_cached_while_a_later_one_is_pending() {
    let cache = cache();
    let key = data_key(0, b"a");
    let [first, second] = ["1", "2"].map(|text| replace(&cache, &key, text));
    cache.finish_write(first);
    assert_eq!(hit(&cache, &key), None);
    cache.finish_write(second);
    assert_eq!(hit(&cache, &key).as_deref(), Some("2"));
    // With more than `COMPARED_MAX` pending writes, only the last one is cached.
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
    let kept: usize =
        cache.shards.iter().map(|shard| lock(shard)).map(|shard| shard.slots.len()).sum();
    assert!(kept * ENTRY_OVERHEAD <= 1 << 20, "{kept} entries are kept");
    assert!(kept > 1000);
}

#[test]
fn a_key_is_not_mistaken_for_another_with_the_same_hash() {
    let cache = cache();
    let key = data_key(0, b"a");
    let twin = [&key[..], b"twin"].concat();
    cache.finish_write(replace(&cache, &key, "1"));
    assert_eq!(hit(&cache, &twin), None);

    cache.finish_write(replace(&cache, &twin, "2"));
    assert_eq!((hit(&cache, &key), hit(&cache, &twin)), (None, Some("2".into())));
}
