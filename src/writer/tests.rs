//! Tests the validation of transactions against pending and forgotten writes.

use strandline_disk::SimulatedDisk;

use super::*;
use crate::keys::range::Bounds;
use crate::roles::local::Local;
use crate::roles::local::journal::{Journal, PageCache};

fn open() -> Writer {
    let disk = SimulatedDisk::new(1);
    let options = crate::fixture::stepped(&disk);
    let dir = "/db".as_ref();
    let engine = engine::Engine::open_on_disk(disk.clone(), dir, options.engine.clone()).unwrap();
    let journal =
        Journal::recover(disk.clone(), dir, &engine, PageCache::UNKNOWN, &options.runtime).unwrap();
    Writer::new(engine, Local::new(journal), &options)
}

fn reads(set: ReadSet, (snapshot, sequence): (Layered, u64)) -> Reads {
    Reads {
        set,
        snapshot,
        sequence,
        is_speculative: false,
        on_conflict: OnConflict::Wait,
        deadline: Deadline::NEVER,
        forbids_puts: false,
        watch: std::sync::OnceLock::new(),
        proof: Vec::new(),
    }
}

/// Appends a transaction that has read `key` in `snapshot`, and makes its value longer.
fn extend(writer: &Writer, (snapshot, sequence): (Layered, u64), key: &[u8]) -> Appended {
    let len = snapshot.get(KeyspaceId::DEFAULT, key).unwrap().map_or(0, |value| value.len());
    let mut batch = engine::Batch::new();
    batch.put(KeyspaceId::DEFAULT, key, &vec![0; len + 1]).unwrap();
    let set = ReadSet::new([(KeyspaceId::DEFAULT, Bounds::of_key(key))].into_iter());
    let write = Write {
        reads: Some(reads(set, (snapshot, sequence)).into()),
        ..Write::durable(Action::Batch(batch))
    };
    writer.append(Arc::new(write)).unwrap()
}

#[test]
fn pending_transactions_are_validated_against_each_other_and_share_one_fsync() {
    let writer = open();
    let [first, _, _, last] =
        [b"a", b"b", b"c", b"a"].map(|key| extend(&writer, writer.begin().unwrap(), key));
    assert_eq!(writer.engine.durable(), Index(0));
    writer.finish(first).unwrap();
    assert_eq!(writer.engine.durable(), Index(3));
    assert!(matches!(writer.finish(last), Err(Error::Conflict)));
}

#[test]
fn speculative_transactions_on_one_key_share_one_fsync() {
    let writer = open();
    let [first, ..] =
        [(); 10].map(|()| extend(&writer, writer.begin_speculative().unwrap(), b"key"));
    assert_eq!(writer.engine.durable(), Index(0));
    writer.finish(first).unwrap();
    assert_eq!(writer.engine.get(KeyspaceId::DEFAULT, b"key").unwrap().unwrap().len(), 10);
}

#[test]
fn a_result_that_depends_on_a_pending_write_waits_for_its_fsync() {
    let writer = open();
    let _pending = extend(&writer, writer.begin().unwrap(), b"key");
    let reads = reads(ReadSet::default(), writer.begin_speculative().unwrap());
    let reads = Reads { is_speculative: true, on_conflict: OnConflict::FailAtOnce, ..reads };
    let empty = Write::durable(Action::Batch(engine::Batch::new()));
    let appended = writer.append(Arc::new(Write { reads: Some(reads.into()), ..empty })).unwrap();
    writer.finish(appended).unwrap();
    assert_eq!(writer.engine.durable(), Index(1));
}

#[test]
fn an_old_transaction_is_validated_before_it_is_appended() {
    let writer = open();
    let [kept, changed] = [b"a", b"b"].map(|key| {
        let mut batch = engine::Batch::new();
        batch.delete(KeyspaceId::DEFAULT, b"result").unwrap();
        let set = ReadSet::new([(KeyspaceId::DEFAULT, Bounds::of_key(key))].into_iter());
        let reads = Some(reads(set, writer.begin().unwrap()));
        Arc::new(Write { reads: reads.map(Box::new), ..Write::durable(Action::Batch(batch)) })
    });

    // These keys exceed the 8 MiB of the history, so it forgets the write to `b`.
    let mut batch = engine::Batch::new();
    batch.put(KeyspaceId::DEFAULT, b"b", b"").unwrap();
    while batch.encoded().len() <= 8 << 20 {
        batch.delete(KeyspaceId::DEFAULT, &vec![0; engine::KEY_LEN_MAX]).unwrap();
    }
    let appended = writer.append(Arc::new(Write::durable(Action::Batch(batch))));
    writer.finish(appended.unwrap()).unwrap();

    assert!(!writer.role.validate_if_old(&writer, &changed).unwrap());
    assert!(writer.role.validate_if_old(&writer, &kept).unwrap());
    assert!(writer.role.check_reads(&writer, kept.reads.as_ref().unwrap()).is_ok());
    writer.finish(writer.append(kept).unwrap()).unwrap();
}
