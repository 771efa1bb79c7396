//! Checks that a finished table survives a power cut, that a failed one leaves no file, and that
//! little data waits to be written at any time.
//!
//! Each disk operation fails in turn with each kind of fault. The power is then cut, and all
//! unsynced data is lost.

use strandline_disk::simulated::{Fault, Survival};

use super::*;

fn write_durably(disk: &SimulatedDisk, model: &Model) -> Result<TableMeta> {
    let meta = write(create(disk, ID, &TableOptions::default())?, model)?;
    disk.sync_dir(Path::new(DIR))?;
    Ok(meta)
}

#[test]
fn finished_tables_survive_and_failed_ones_are_removed() {
    let model = random_model(&mut Random::new(4), 2_500);
    let undisturbed = empty_disk();
    let before = undisturbed.operations();
    write_durably(&undisturbed, &model).unwrap();
    let last = undisturbed.operations();
    assert!(last - before >= 5, "expected a create, two writes, a sync and a directory sync");

    for fault in Fault::ALL {
        for operation in before + 1..=last {
            println!("{fault:?} at {operation}");
            let disk = empty_disk();
            disk.set_survival(Survival::NOTHING);
            disk.fail_at(operation, fault);
            let written = write_durably(&disk, &model);
            assert_eq!(written.is_err(), disk.counters().faults > 0, "every fault is reported");

            // The last operation is the caller's directory sync, when the table is complete.
            if written.is_err() && !disk.is_down() && operation < last {
                assert!(!disk.exists(&path(ID)).unwrap(), "an unfinished file was left");
            }
            restart(&disk);
            if let Ok(meta) = written {
                // 0 is the size of the block cache.
                open(&(disk as _), &meta, 0).unwrap().verify().unwrap();
            }
        }
    }
}

#[test]
fn an_unfinished_table_is_removed_and_an_existing_file_is_kept() {
    let disk = empty_disk();
    let create = || create(&disk, ID, &TableOptions::default());
    drop(create().unwrap());
    assert!(disk.list(Path::new(DIR)).unwrap().is_empty());

    write(create().unwrap(), &random_model(&mut Random::new(1), 3)).unwrap();
    assert!(create().is_err());
    assert_eq!(disk.list(Path::new(DIR)).unwrap(), ["0000000000000005.table"]);
}

#[test]
fn a_table_is_written_back_while_it_grows_and_synced_at_the_end() {
    let disk = empty_disk();
    let options = TableOptions { compression: Compression::None, ..TableOptions::default() };
    let mut writer = create(&disk, ID, &options).unwrap();
    disk.sync_dir(Path::new(DIR)).unwrap();

    let value = &[7; 50_000];
    for key in 0..100 {
        writer.add(Cell { key: &[key], index: Index(1), kind: CellKind::Put, value }).unwrap();
        let [file] = &disk.files()[..] else { panic!("one file") };
        // `syncs` also counts write-backs.
        assert_eq!(disk.counters().syncs, file.len >> 20, "one write-back for each MiB");
        assert_eq!(file.durable_len, Some(0), "a write-back makes nothing durable");
    }

    let size = writer.finish().unwrap().size;
    assert!(size > 4 << 20);
    assert_eq!(disk.files()[0].durable_len, Some(size));
}
