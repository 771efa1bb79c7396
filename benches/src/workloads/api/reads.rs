//! The rows that read. Each checks what it has read, as far as that is cheap enough to be timed.

use std::ops::Range;

use anyhow::Result;

use super::bench::{Bench, Store};
use super::calls::{Calls, Chore, Keys, Order, Setup};
use super::data::{self, Data, drawn, scattered};
use super::writes::account;
use crate::measure::tally::f64_of;
use crate::workloads::check;
use crate::workloads::embedded::Visitor;

/// The keys that differ only in the last of their first eight bytes.
const PREFIX_PAIRS: u64 = 128;

pub(super) fn get(bench: &Bench<'_>) -> Result<f64> {
    let store = bench.loaded()?;
    let data = &bench.data;
    bench.repeat(|turn| {
        let mut is_right = false;
        let key = data.key(drawn(turn, data.pairs));
        store.get(&key, &mut |key, value| is_right = data.is_right(key, value))?;
        check(is_right, "a key is missing, or has a wrong value")
    })
}

pub(super) fn get_missing(bench: &Bench<'_>) -> Result<f64> {
    let store = bench.loaded()?;
    let data = &bench.data;
    bench.repeat(|turn| {
        let mut exists = false;
        store.get(&data.missing_key(drawn(turn, data.pairs)), &mut |_, _| exists = true)?;
        check(!exists, "a key that was never put exists")
    })
}

pub(super) fn contains(bench: &Bench<'_>) -> Result<f64> {
    let store = bench.loaded()?;
    let data = &bench.data;
    let contains = |turn| store.contains(&data.key(drawn(turn, data.pairs)));
    bench.repeat(|turn| check(contains(turn)?, "a key is missing"))
}

/// A call that reads several keys.
type GetMany = fn(&dyn Calls, &[&[u8]], Visitor<'_>) -> Result<()>;

/// Returns keys per second.
pub(super) fn get_many(bench: &Bench<'_>, len: u64, call: GetMany) -> Result<f64> {
    let store = bench.loaded()?;
    let data = &bench.data;
    let rate = bench.repeat(|turn| {
        let turns = turn * len..(turn + 1) * len;
        let keys: Vec<_> = turns.map(|turn| data.key(drawn(turn, data.pairs))).collect();
        let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();

        let mut right = 0;
        call(store, &keys, &mut |key, value| right += u64::from(data.is_right(key, value)))?;
        check(right == len, "a key is missing, or has a wrong value")
    })?;
    Ok(rate * f64_of(len))
}

/// Scans, and checks that it finds every `step`th pair of `numbers`, and no other.
fn expect(
    data: &Data,
    store: &dyn Calls,
    (keys, order, limit): (Keys<'_>, Order, usize),
    numbers: Range<u64>,
    step: u64,
) -> Result<()> {
    let value_len = if order == Order::KeysOnly { 0 } else { data.value_len };
    let count = (numbers.end - numbers.start).div_ceil(step);
    let last = numbers.start + (count - 1) * step;

    let mut found = 0;
    let mut is_right = true;
    store.scan(keys, order, limit, &mut |key, value| {
        let passed = found * step;
        let number = if order == Order::Backward {
            last.wrapping_sub(passed)
        } else {
            numbers.start + passed
        };
        is_right &= data::number_of(key) == number && data::touch(value) == value_len;
        found += 1;
    })?;
    check(is_right && found == count, "a scan has returned the wrong pairs")
}

/// Returns the pairs per second of a full scan that finds every `step`th pair.
fn scan_of(bench: &Bench<'_>, store: &dyn Calls, order: Order, step: u64) -> Result<f64> {
    let data = &bench.data;
    let scan = |_| expect(data, store, (Keys::All, order, usize::MAX), 0..data.pairs, step);

    // Some stores cache the blocks of a scan apart from those of gets.
    scan(0)?;
    Ok(bench.in_pairs(bench.repeat(scan)?) / f64_of(step))
}

pub(super) fn scan(bench: &Bench<'_>, order: Order) -> Result<f64> {
    scan_of(bench, bench.loaded()?, order, 1)
}

pub(super) fn count(bench: &Bench<'_>) -> Result<f64> {
    let store = bench.loaded()?;
    let pairs = bench.data.pairs;
    Ok(bench.in_pairs(bench.repeat(|_| check(store.count()? == pairs, "a count is wrong"))?))
}

pub(super) fn range_of_ten(bench: &Bench<'_>, order: Order) -> Result<f64> {
    let store = bench.loaded()?;
    let data = &bench.data;
    bench.repeat(|turn| {
        let first = drawn(turn, data.pairs - 10);
        let keys = Keys::Between(&data.key(first), &data.key(first + 10));
        expect(data, store, (keys, order, usize::MAX), first..first + 10, 1)
    })
}

pub(super) fn prefix(bench: &Bench<'_>) -> Result<f64> {
    let store = bench.loaded()?;
    let data = &bench.data;
    bench.repeat(|turn| {
        let first = PREFIX_PAIRS * drawn(turn, data.pairs / PREFIX_PAIRS);
        let keys = Keys::WithPrefix(&data.key(first)[..7]);
        expect(data, store, (keys, Order::Forward, usize::MAX), first..first + PREFIX_PAIRS, 1)
    })
}

/// Reads the first pair in this order.
pub(super) fn end(bench: &Bench<'_>, order: Order) -> Result<f64> {
    let store = bench.loaded()?;
    let data = &bench.data;
    let number = if order == Order::Backward { data.pairs - 1 } else { 0 };
    bench.repeat(|_| expect(data, store, (Keys::All, order, 1), number..number + 1, 1))
}

pub(super) fn estimate_count(bench: &Bench<'_>) -> Result<f64> {
    let store = bench.loaded()?;
    let plausible = bench.data.pairs / 2..bench.data.pairs * 2;
    bench.repeat(|_| check(plausible.contains(&store.estimate_count()?), "an estimate is far off"))
}

pub(super) fn estimate_size(bench: &Bench<'_>) -> Result<f64> {
    let store = bench.loaded()?;
    let data = &bench.data;
    bench.repeat(|turn| {
        let first = drawn(turn, data.pairs / 2);
        let size = store.estimate_size(&data.key(first), &data.key(first + data.pairs / 2))?;
        check(size > 0, "half of the store is estimated to be empty")
    })
}

pub(super) fn scan_after_overwrites(bench: &Bench<'_>) -> Result<f64> {
    let store = bench.filled()?;
    bench.write(&*store, (0..bench.data.pairs).step_by(10))?;
    scan_of(bench, &*store, Order::Forward, 1)
}

/// Returns a filled store from which these pairs were deleted, without a compaction.
fn without(bench: &Bench<'_>, numbers: impl Iterator<Item = u64>) -> Result<Store> {
    let store = bench.filled()?;
    let keys: Vec<_> = numbers.map(|number| bench.data.key(number)).collect();
    for part in keys.chunks(1000) {
        store.write_batch(&part.iter().map(|key| (&key[..], None)).collect::<Vec<_>>())?;
    }
    Ok(store)
}

pub(super) fn scan_after_deletions(bench: &Bench<'_>) -> Result<f64> {
    let store = without(bench, (0..bench.data.pairs).filter(|number| number % 10 != 0))?;
    scan_of(bench, &*store, Order::Forward, 10)
}

pub(super) fn first_after_deletions(bench: &Bench<'_>) -> Result<f64> {
    let data = &bench.data;
    let first = data.pairs / 10;
    let store = without(bench, 0..first)?;
    bench.repeat(|_| expect(data, &*store, (Keys::All, Order::Forward, 1), first..first + 1, 1))
}

/// Reads commits of one put each. Returns commits per second.
pub(super) fn feed(bench: &Bench<'_>) -> Result<f64> {
    let store = bench.empty()?;
    let data = &bench.data;
    for number in 0..data.pairs {
        store.put(&data.key(number), data.value(number))?;
    }
    store.run(Chore::Sync)?;

    let rate = bench.repeat(|_| {
        let mut right = 0;
        store.read_feed(&mut |key, value| right += u64::from(data.is_right(key, value)))?;
        check(right == data.pairs, "the change feed has missed commits")
    })?;
    Ok(bench.in_pairs(rate))
}

/// Like [`feed`], but decodes each value.
pub(super) fn feed_of_accounts(bench: &Bench<'_>) -> Result<f64> {
    let store = bench.empty()?;
    let pairs = bench.data.pairs;
    for number in 0..pairs {
        store.put_account(&account(number))?;
    }
    store.run(Chore::Sync)?;

    let rate = bench.repeat(|_| {
        let mut next = 0;
        store.read_feed_of_accounts(&mut |account| next += u64::from(account.number == next))?;
        check(next == pairs, "the change feed has missed commits")
    })?;
    Ok(bench.in_pairs(rate))
}

/// Puts one key, brings a read-only store up to date, and finds the key there.
pub(super) fn catch_up(bench: &Bench<'_>) -> Result<f64> {
    let dir = bench.new_dir();
    let writer = bench.filled_in(&dir, Setup { is_read_only: false, ..bench.setup })?;
    let reader = bench.open(&dir)?;
    let data = &bench.data;
    bench.repeat(|turn| {
        let key = data.missing_key(turn);
        writer.put(&key, data.value(turn))?;
        reader.catch_up()?;
        check(reader.contains(&key)?, "a read-only store has not caught up")
    })
}

fn with_accounts(bench: &Bench<'_>) -> Result<Store> {
    let store = bench.empty()?;
    for turn in 0..bench.data.pairs {
        store.put_account(&account(scattered(turn, bench.data.pairs)))?;
    }
    store.run(Chore::Compact)?;
    store.scan_accounts(&mut drop)?;
    Ok(store)
}

pub(super) fn get_account(bench: &Bench<'_>) -> Result<f64> {
    let store = with_accounts(bench)?;
    let pairs = bench.data.pairs;
    bench.repeat(|turn| {
        let number = drawn(turn, pairs);
        let found = store.get_account(number)?;
        check(found.is_some_and(|account| account.number == number), "an account is missing")
    })
}

pub(super) fn scan_accounts(bench: &Bench<'_>) -> Result<f64> {
    let store = with_accounts(bench)?;
    let pairs = bench.data.pairs;
    let rate = bench.repeat(|_| {
        let mut next = 0;
        store.scan_accounts(&mut |account| next += u64::from(account.number == next))?;
        check(next == pairs, "a scan has missed accounts")
    })?;
    Ok(bench.in_pairs(rate))
}
