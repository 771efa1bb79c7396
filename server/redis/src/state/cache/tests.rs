//! Tests of which values the cache may and may not hold.

use std::collections::BTreeMap;

use super::*;
use crate::encoding::head::encode_string;
use crate::encoding::key::data_key;
use crate::tests::runner::{self, Subject};

/// A cache with the reads and writes that are in progress.
struct Clients {
    cache: Cache,
    /// The tickets of misses, by the name of their reader.
    tickets: BTreeMap<String, Ticket>,
    writes: VecDeque<Write>,
}

impl Default for Clients {
    fn default() -> Self {
        let cache = Cache::default();
        cache.set_len_max(1 << 20);
        Self { cache, tickets: BTreeMap::new(), writes: VecDeque::new() }
    }
}

impl Subject for Clients {
    fn answer(&mut self, request: &str) -> String {
        let mut words = request.split(' ');
        let [name, key, value, reader] = std::array::from_fn(|_| words.next().unwrap_or_default());
        // The key `a+b` is not `a`, but has the same hash.
        let (hashed, suffix) = key.split_once('+').unwrap_or((key, ""));
        let key = [&data_key(0, 0, hashed.as_bytes()), suffix.as_bytes()].concat();
        let encoded = (value != "absent").then(|| encode_string(value.as_bytes(), None));
        let head = encoded.clone().map(|bytes| Head::decode(bytes.into()).unwrap());

        match name {
            // `find key [reader]`. A reader keeps the ticket of a miss.
            "find" => match self.cache.find(&key) {
                Found::Hit(Some(head)) => return head.payload().escape_ascii().to_string(),
                Found::Hit(None) => return "absent".into(),
                Found::Miss(ticket) => {
                    self.tickets.insert(value.into(), ticket);
                    return "miss".into();
                }
            },
            "fill" => self.cache.fill(&key, self.tickets[reader], head.as_ref()),
            // A whole read that finds this value in the store, unless it hits.
            "read" => {
                if let Found::Miss(ticket) = self.cache.find(&key) {
                    self.cache.fill(&key, ticket, head.as_ref());
                }
            }
            "begin" => self.writes.push_back(self.cache.begin_write(&key, encoded.as_deref())),
            "finish" => self.cache.finish_write(self.writes.pop_front().unwrap()),
            "clear" => self.cache.clear(),
            _ => panic!("unknown request: {request}"),
        }
        String::new()
    }
}

#[test]
fn only_current_values_are_cached() {
    runner::run::<Clients>(include_str!("tests.txt"));
}

#[test]
fn memory_is_bounded_and_used_entries_stay() {
    let mut clients = Clients::default();
    clients.answer("read favourite v");
    for number in 0..100_000 {
        clients.answer(&format!("read {number} v"));
        assert_eq!(clients.answer("find favourite"), "v");
    }
    let kept: usize = clients.cache.shards.iter().map(|shard| lock(shard).slots.len()).sum();
    assert!(kept * ENTRY_OVERHEAD <= 1 << 20, "{kept} entries are kept");
    assert!(kept > 1000);
}

#[test]
fn a_bulk_load_evicts_nothing() {
    let mut clients = Clients::default();
    clients.answer("read earlier v");
    for number in 0..100_000 {
        clients.answer(&format!("begin {number} v"));
        clients.answer("finish");
    }

    assert_eq!(clients.answer("find earlier"), "v");
    assert_eq!(clients.answer("find 0"), "v");
    assert_eq!(clients.answer("find 99999"), "miss");
    assert!(clients.cache.shards.iter().map(|shard| lock(shard).len).sum::<usize>() <= 1 << 20);
}

#[test]
fn a_write_does_not_change_a_head_that_a_reader_holds() {
    let mut clients = Clients::default();
    clients.answer("read a old");
    let Found::Hit(Some(held)) = clients.cache.find(&data_key(0, 0, b"a")) else { panic!() };

    for value in ["one", "two"] {
        clients.answer(&format!("begin a {value}"));
        clients.answer("finish");
        assert_eq!(clients.answer("find a"), value);
        assert_eq!(held.payload(), b"old");
    }
}
