//! Checks that a finished table survives a power cut, that a failed one leaves no file, and that
//! little data is unsynced at any time.
//!
//! Each disk operation fails in turn with each kind of fault. The power is then cut, and all
//! unsynced data is lost.

use std::path::Path;
use std::sync::Arc;

use strandline_disk::Disk;
use strandline_disk::simulated::{Fault, Survival};

use super::model::{Model, Random, empty_disk};
use crate::table::{
    BlockCache, Compression, Table, TableId, TableMeta, TableOptions, TableWriter, file_name,
};
use crate::types::key::{Cell, CellKind};
use crate::{Index, Result};

fn write_durably(disk: &Arc<dyn Disk>, model: &Model) -> Result<TableMeta> {
    let dir = Path::new("/t");
    let mut writer = TableWriter::create(disk, dir, TableId(5), &TableOptions::default())?;
    for ((key, std::cmp::Reverse(index)), (kind, value)) in model {
        writer.add(Cell { key, index: *index, kind: *kind, value })?;
    }
    let meta = writer.finish()?;
    disk.sync_dir(dir)?;
    Ok(meta)
}

#[test]
fn finished_tables_survive_and_failed_ones_are_removed() {
    let model = Random::new(4).model(2_500);
    let path = Path::new("/t").join(file_name(TableId(5)));
    let machine = empty_disk();
    let before = machine.operations();
    let process: Arc<dyn Disk> = machine.mount();
    write_durably(&process, &model).unwrap();
    let operations = before + 1..=machine.operations();
    assert!(
        operations.clone().count() >= 5,
        "expected a create, two writes, a sync and a directory sync"
    );
    for (fault, operation) in Fault::ALL
        .iter()
        .flat_map(|&fault| operations.clone().map(move |operation| (fault, operation)))
    {
        let machine = empty_disk();
        machine.set_survival(Survival::NOTHING);
        machine.fail_at(operation, fault);
        let process: Arc<dyn Disk> = machine.mount();
        let written = write_durably(&process, &model);
        println!("{fault:?} at {operation}: {:?}", written.as_ref().map(|meta| meta.size));
        assert_eq!(written.is_err(), machine.counters().faults > 0, "every fault is reported");
        // The last operation is the caller's directory sync, when the table is already complete.
        if written.is_err() && !machine.is_down() && operation < *operations.end() {
            assert!(!machine.exists(&path).unwrap(), "an unfinished file was left");
        }
        if machine.restart().is_none() {
            machine.power_cut();
        }
        let disk: Arc<dyn Disk> = machine;
        if let Ok(meta) = written {
            let table = Table::open(&disk, Path::new("/t"), meta, BlockCache::new(0)).unwrap();
            table.verify().unwrap();
        }
    }
}

#[test]
fn a_table_is_synced_while_it_grows() {
    let machine = empty_disk();
    let disk: Arc<dyn Disk> = machine.mount();
    let dir = Path::new("/t");
    let options = TableOptions { compression: Compression::None, ..TableOptions::default() };
    let mut writer = TableWriter::create(&disk, dir, TableId(5), &options).unwrap();
    disk.sync_dir(dir).unwrap();
    let value = vec![7; 50_000];
    for key in 0..100_u8 {
        let key = &[key];
        writer.add(Cell { key, index: Index(1), kind: CellKind::Put, value: &value }).unwrap();
        let [file] = &machine.files()[..] else { panic!("one file") };
        let unsynced = file.len - file.durable_len.unwrap();
        assert!(unsynced <= 2 << 20, "{unsynced} bytes wait to be synced at once");
    }
    assert!(writer.finish().unwrap().size > 4 << 20);
}
