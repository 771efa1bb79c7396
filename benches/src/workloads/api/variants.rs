//! The rows of `compare api`. `benches/README.md` explains their names.

use super::calls::{Chore, Order, Setup};
use super::reads::{self, get_many};
use super::writes::{self, COUNTERS};
use super::{Row, Variant, upkeep};

const PUT: Row = ("put", writes::put);
const BATCH: Row = ("batch-of-100", writes::batch::<100>);
const TRANSACTION: Row = ("transaction", writes::transaction::<COUNTERS, 0>);
const HOT_KEY: Row = ("transaction-on-a-hot-key", writes::transaction::<1, 0>);
const COMMAND: Row = ("command", writes::command);
const SWAP: Row = ("compare-and-swap", writes::compare_and_swap);
const FEED: Row = ("change-feed", reads::feed);
const TYPED_FEED: Row = ("change-feed", reads::feed_of_accounts);
const GET: Row = ("get", reads::get);
const MULTI_GET: Row =
    ("multi-get-of-10", |bench| get_many(bench, 10, |store, keys, to| store.multi_get(keys, to)));
const SNAPSHOT: Row = ("snapshot-and-get", |bench| {
    get_many(bench, 1, |store, keys, to| store.get_in_snapshot(keys, to))
});
const SCAN: Row = ("scan", |bench| reads::scan(bench, Order::Forward));
const RANGE: Row = ("range-of-10", |bench| reads::range_of_ten(bench, Order::Forward));
const HEALTH: Row = ("health", |bench| upkeep::short_chore(bench, Chore::Health));

const WRITES: [Row; 8] = [
    PUT,
    ("batch-of-10", writes::batch::<10>),
    ("batch-of-1000", writes::batch::<1000>),
    ("delete", writes::delete::<1>),
    ("delete-range-of-10", writes::delete::<10>),
    ("delete-range-of-1000", writes::delete::<1000>),
    ("sync-after-10-puts", writes::sync_after_ten_puts),
    COMMAND,
];

const TRANSACTIONS: [Row; 4] = [
    TRANSACTION,
    ("transaction-with-a-scan", writes::transaction::<COUNTERS, 10>),
    ("transaction-with-a-savepoint", writes::savepoint),
    SWAP,
];

const READS: [Row; 20] = [
    GET,
    ("get-of-a-missing-key", reads::get_missing),
    ("contains", reads::contains),
    MULTI_GET,
    ("multi-get-of-1000", |bench| {
        get_many(bench, 1000, |store, keys, to| store.multi_get(keys, to))
    }),
    SNAPSHOT,
    ("get-in-a-snapshot", |bench| {
        get_many(bench, 1000, |store, keys, to| store.get_in_snapshot(keys, to))
    }),
    ("seek", |bench| get_many(bench, 1000, |store, keys, to| store.seek(keys, to))),
    SCAN,
    ("scan-borrowed", |bench| reads::scan(bench, Order::Borrowed)),
    ("scan-backward", |bench| reads::scan(bench, Order::Backward)),
    ("scan-of-keys", |bench| reads::scan(bench, Order::KeysOnly)),
    ("count", reads::count),
    ("prefix-of-128", reads::prefix),
    RANGE,
    ("range-of-10-backward", |bench| reads::range_of_ten(bench, Order::Backward)),
    ("first", |bench| reads::end(bench, Order::Forward)),
    ("last", |bench| reads::end(bench, Order::Backward)),
    ("estimate-count", reads::estimate_count),
    ("estimate-size", reads::estimate_size),
];

const AFTER_CHANGES: [Row; 6] = [
    ("scan-after-overwrites", reads::scan_after_overwrites),
    ("scan-after-deletions", reads::scan_after_deletions),
    ("first-after-deletions", reads::first_after_deletions),
    ("compact", |bench| upkeep::rewrite(bench, Chore::Compact)),
    ("erase-deleted", |bench| upkeep::rewrite(bench, Chore::Erase)),
    ("copy-keyspace", |bench| upkeep::rewrite(bench, Chore::CopyKeyspace)),
];

const TYPED: [Row; 3] =
    [("put", writes::put_account), ("get", reads::get_account), ("scan", reads::scan_accounts)];

const IN_MEMTABLE: [Row; 5] = [
    GET,
    SCAN,
    RANGE,
    ("compact", |bench| upkeep::rewrite(bench, Chore::Compact)),
    ("close-and-reopen", upkeep::close_and_reopen),
];

const FILES: [Row; 10] = [
    ("ingest-1000", writes::ingest::<1000>),
    ("ingest-all", writes::ingest::<{ u64::MAX }>),
    ("open-new", upkeep::open_new),
    ("reopen", upkeep::reopen),
    ("close-idle", upkeep::close_idle),
    ("checkpoint", upkeep::checkpoint),
    ("backup-full", upkeep::full_backup),
    ("backup-incremental", upkeep::incremental_backup),
    ("restore", upkeep::restore),
    ("salvage", upkeep::salvage),
];

const OTHERS: [Row; 5] = [
    ("create-and-drop-keyspace", writes::create_and_drop),
    ("swap-keyspaces", |bench| upkeep::short_chore(bench, Chore::SwapKeyspaces)),
    ("statistics", |bench| upkeep::short_chore(bench, Chore::Statistics)),
    HEALTH,
    ("metrics", |bench| upkeep::short_chore(bench, Chore::Metrics)),
];

/// Returns all variants, in the order of the report.
pub fn variants() -> Vec<Variant> {
    let plain = Setup::PLAIN;
    let synced = Setup { is_synced: true, ..plain };
    let transactional = Setup { has_transactions: true, ..plain };
    let durable = Setup { is_synced: true, ..transactional };
    let replicated = Setup { is_replicated: true, has_feed: true, ..durable };
    let in_async = |setup| Setup { is_async: true, ..setup };
    let with_feed = Setup { has_feed: true, ..plain };
    let read_only = Setup { is_read_only: true, ..plain };

    let full = |suffix, setup, rows: &[Row]| Variant {
        suffix,
        rows: rows.to_vec(),
        setup,
        threads: 1,
        value_len: None,
        pairs_divisor: 1,
        is_compacted: true,
        exceeds_cache: false,
    };
    let small =
        |suffix, setup, rows: &[Row]| Variant { pairs_divisor: 5, ..full(suffix, setup, rows) };
    let on = |threads, variant| Variant { threads, ..variant };
    let of = |len, variant| Variant { value_len: Some(len), ..variant };

    vec![
        small("", plain, &WRITES),
        on(2, small("/2-threads", plain, &[PUT])),
        on(8, small("/8-threads", plain, &[PUT])),
        small("/synced", synced, &[PUT, BATCH]),
        on(2, small("/synced/2-threads", synced, &[PUT])),
        on(8, small("/synced/8-threads", synced, &[PUT])),
        small("", transactional, &TRANSACTIONS),
        on(2, small("/2-threads", transactional, &[TRANSACTION, HOT_KEY])),
        on(8, small("/synced/8-threads", durable, &[TRANSACTION, HOT_KEY])),
        full("", plain, &READS),
        on(2, full("/2-threads", plain, &[GET])),
        Variant {
            pairs_divisor: 10,
            is_compacted: false,
            ..full("/memtable", plain, &IN_MEMTABLE)
        },
        Variant { exceeds_cache: true, ..full("/beyond-cache", plain, &[GET, MULTI_GET, SCAN]) },
        small("", plain, &AFTER_CHANGES),
        of(4 << 10, full("/4-KiB", plain, &[PUT, GET, SCAN])),
        of(4 << 10, full("/4-KiB/synced", synced, &[PUT])),
        of(1 << 20, full("/1-MiB", plain, &[PUT, GET, SCAN])),
        of(1 << 20, full("/1-MiB/synced", synced, &[PUT])),
        small("/typed", plain, &TYPED),
        small("/expiring", Setup { is_expiring: true, ..plain }, &[PUT, GET]),
        small("/100-keyspaces", Setup { keyspaces: 100, ..plain }, &[PUT, BATCH, GET]),
        small("/read-only", read_only, &[GET, SCAN, ("put-and-catch-up", reads::catch_up)]),
        Variant { pairs_divisor: 20, ..full("", with_feed, &[FEED]) },
        Variant { pairs_divisor: 20, ..full("/typed", with_feed, &[TYPED_FEED]) },
        full("", plain, &FILES),
        small("", synced, &OTHERS),
        small("/async", in_async(plain), &[PUT, BATCH]),
        small("/async", in_async(transactional), &[TRANSACTION]),
        small("/async/synced", in_async(synced), &[PUT]),
        full("/async", in_async(plain), &[GET, MULTI_GET, SCAN, RANGE]),
        small("/replicated", replicated, &[PUT, BATCH, TRANSACTION, SWAP, COMMAND]),
        on(64, small("/replicated/64-threads", replicated, &[PUT, TRANSACTION, HOT_KEY, COMMAND])),
        small("/replicated", replicated, &[GET, MULTI_GET, SNAPSHOT, SCAN, RANGE, HEALTH]),
        small("/replicated/async", in_async(replicated), &[PUT, GET]),
    ]
}
