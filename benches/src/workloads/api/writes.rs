//! The rows that write. Each has a store of its own, and checks afterwards what that holds.

use anyhow::Result;

use super::bench::{Bench, write_batch};
use super::calls::{Account, Calls, Chore};
use super::data::{self, scattered};
use crate::measure::tally::f64_of;
use crate::workloads::check;

/// The counters among which the transactions without a hot key are spread.
pub(super) const COUNTERS: u64 = 4096;

pub(super) fn put(bench: &Bench<'_>) -> Result<f64> {
    let store = bench.empty()?;
    let data = &bench.data;
    let number = |turn| scattered(turn, data.pairs);
    let put = |turn| store.put(&data.key(number(turn)), data.value(number(turn)));

    let (rate, turns) = bench.repeat_up_to(data.pairs, put)?;
    bench.verify(&*store, turns.map(number))?;
    Ok(rate)
}

/// Returns pairs per second.
pub(super) fn batch<const LEN: u64>(bench: &Bench<'_>) -> Result<f64> {
    let store = bench.empty()?;
    let data = &bench.data;
    let pairs = data.pairs.max(LEN);
    let numbers = |turn| (turn * LEN..(turn + 1) * LEN).map(move |at| scattered(at, pairs));

    let write = |turn| write_batch(data, &*store, numbers(turn));
    let (rate, turns) = bench.repeat_up_to(pairs / LEN, write)?;
    bench.verify(&*store, turns.flat_map(numbers))?;
    Ok(rate * f64_of(LEN))
}

/// Deletes `LEN` adjacent keys with each call, up to half of all keys.
pub(super) fn delete<const LEN: u64>(bench: &Bench<'_>) -> Result<f64> {
    let store = bench.filled()?;
    let data = &bench.data;
    let len = LEN.min(data.pairs / 2);
    let ranges = data.pairs / len;

    let (rate, turns) = bench.repeat_up_to(ranges / 2, |turn| {
        let first = len * scattered(turn, ranges);
        if len == 1 {
            store.delete(&data.key(first))
        } else {
            store.delete_range(&data.key(first), &data.key(first + len))
        }
    })?;
    let left = data.pairs - len * turns.count() as u64;
    check(store.count()? == left, "the deletions have left the wrong number of keys")?;
    Ok(rate)
}

pub(super) fn sync_after_ten_puts(bench: &Bench<'_>) -> Result<f64> {
    let store = bench.empty()?;
    let data = &bench.data;
    let numbers = |turn| 10 * turn..10 * (turn + 1);

    let (rate, turns) = bench.repeat_up_to(data.pairs / 10, |turn| {
        for number in numbers(turn) {
            store.put(&data.key(number), data.value(number))?;
        }
        store.run(Chore::Sync)
    })?;
    bench.verify(&*store, turns.flat_map(numbers))?;
    Ok(rate)
}

/// Increments one of `KEYS` counters in each transaction, after a scan of `SCANNED` other pairs.
pub(super) fn transaction<const KEYS: u64, const SCANNED: u64>(bench: &Bench<'_>) -> Result<f64> {
    let store = bench.empty()?;
    let data = &bench.data;
    bench.write(&*store, KEYS..2 * KEYS + SCANNED)?;

    let (rate, turns) = bench.repeat_up_to(data.pairs, |turn| {
        let first = KEYS + turn % KEYS;
        let ends = (SCANNED > 0).then(|| [data.key(first), data.key(first + SCANNED)]);
        let range = ends.as_ref().map(|[start, end]| (&start[..], &end[..]));
        let found = store.increment(&data.key(turn % KEYS), range)?;
        check(found as u64 == SCANNED, "a transaction's scan has missed keys")
    })?;
    check_counters(bench, &*store, KEYS, turns.count())?;
    Ok(rate)
}

pub(super) fn command(bench: &Bench<'_>) -> Result<f64> {
    let store = bench.empty()?;
    let data = &bench.data;
    let execute = |turn| store.execute(&data.key(turn % COUNTERS));

    let (rate, turns) = bench.repeat_up_to(data.pairs, execute)?;
    check_counters(bench, &*store, COUNTERS, turns.count())?;
    Ok(rate)
}

pub(super) fn compare_and_swap(bench: &Bench<'_>) -> Result<f64> {
    let store = bench.empty()?;
    let data = &bench.data;

    let (rate, turns) = bench.repeat_up_to(data.pairs, |turn| {
        let old = turn / COUNTERS;
        let stored = data::encode(old);
        let expected = (old > 0).then_some(&stored[..]);
        let key = data.key(turn % COUNTERS);
        check(store.compare_and_swap(&key, expected, &data::encode(old + 1))?, "a swap has failed")
    })?;
    check_counters(bench, &*store, COUNTERS, turns.count())?;
    Ok(rate)
}

fn check_counters(bench: &Bench<'_>, store: &dyn Calls, keys: u64, expected: usize) -> Result<()> {
    let mut sum = 0;
    for number in 0..keys {
        store.get(&bench.data.key(number), &mut |_, value| sum += data::counter(Some(value)))?;
    }
    check(sum == expected as u64, "an increment was lost or repeated")
}

pub(super) fn savepoint(bench: &Bench<'_>) -> Result<f64> {
    let store = bench.empty()?;
    let data = &bench.data;
    let put = |turn| store.put_and_undo(&data.key(turn), &data.missing_key(turn), data.value(turn));

    let (rate, turns) = bench.repeat_up_to(data.pairs, put)?;
    check(!store.contains(&data.missing_key(0))?, "a put was not rolled back")?;
    bench.verify(&*store, turns)?;
    Ok(rate)
}

/// Ingests up to `LEN` pairs into an empty store. Returns pairs per second.
pub(super) fn ingest<const LEN: u64>(bench: &Bench<'_>) -> Result<f64> {
    let data = &bench.data;
    let len = LEN.min(data.pairs);
    let rate = bench.trials(|_| {
        let store = bench.empty()?;
        let mut pairs = (0..len).map(|number| (data.key(number), data.value(number)));
        let (seconds, ()) = bench.time(|| store.ingest(&mut pairs))?;
        check(store.count()? == len, "an ingestion has lost keys")?;
        Ok(seconds)
    })?;
    Ok(rate * f64_of(len))
}

pub(super) fn create_and_drop(bench: &Bench<'_>) -> Result<f64> {
    let store = bench.empty()?;
    Ok(bench.repeat_up_to(100, |turn| store.create_and_drop(&format!("keyspace-{turn}")))?.0)
}

pub(super) fn account(number: u64) -> Account {
    let payments = (1..=8).map(|factor| factor * (number % 1000) as i32).collect();
    Account { number, owner: "The owner of this account".into(), payments }
}

pub(super) fn put_account(bench: &Bench<'_>) -> Result<f64> {
    let store = bench.empty()?;
    let pairs = bench.data.pairs;
    let put = |turn| store.put_account(&account(scattered(turn, pairs)));

    let (rate, turns) = bench.repeat_up_to(pairs, put)?;
    for number in turns.map(|turn| scattered(turn, pairs)) {
        check(store.get_account(number)? == Some(account(number)), "an account is wrong")?;
    }
    Ok(rate)
}
