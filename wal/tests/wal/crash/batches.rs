//! A batch of `append_all` survives a crash completely or not at all.
//!
//! `fail_writes_from(0, n)` fails the next `n` durable writes or syncs.

use crate::common::*;

/// The number of records in each batch. A log of whole batches ends at a multiple of it.
const COUNT: u64 = 10;

/// Batches share a group, nearly fill one, exceed one, and nearly fill a segment.
#[test]
fn no_fault_tears_a_batch() {
    for len in [300, 700, 2000, 5000] {
        at_every_operation(&[Fault::PowerCut, Fault::Kill, Fault::Eio], 1, |injection| {
            let (disk, wal) = create(injection.at, small());
            let mut acknowledged = Lsn(0);
            let _ = injection.run(&disk, || -> Result<()> {
                for batch in 0..6 {
                    let last = wal.append_all(&[&numbered(batch, len)[..]; COUNT as usize])?;
                    if batch % 3 == 2 {
                        wal.wait(last)?;
                        acknowledged = last;
                    }
                }
                Ok(())
            });
            assert_eq!(wal.durable().0 % COUNT, 0, "readers see a part of a batch");

            reboot(&disk);
            let wal = open(&disk, small());
            assert!(wal.last() >= acknowledged);
            assert_eq!(wal.last().0 % COUNT, 0, "a batch of {len} bytes each is torn");
            for (lsn, payload) in contents(&wal) {
                assert!(payload == numbered((lsn - 1) / COUNT, len), "LSN {lsn}");
            }
        });
    }
}

#[test]
fn segments_grow_for_a_batch_and_one_that_cannot_fit_is_refused() {
    let options = model::resizing(small());
    let (disk, wal) = create(1, options.clone());
    let batch = vec![&[7; 1000][..]; 1100];
    assert!(matches!(wal.append_all(&batch), Err(Error::TooLarge { .. })));
    assert!(matches!(wal.try_append_all(&batch), Err(Error::TooLarge { .. })));

    let last = wal.append_all(&batch[..1000]).unwrap();
    disk.fail_writes_from(0, 1);
    wal.wait(last).unwrap();
    disk.power_cut();

    // The batch is still one group after its failed write was repeated in another segment.
    let group = open(&disk, options).reader(Lsn(1)).next_records().unwrap().unwrap();
    assert_eq!(group.end(), Lsn(1001));
}
