//! Tests of the simulated disk's model, and their helpers.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use super::{Fault, SimulatedDisk, Survival};
use crate::{
    Buffer, Disk, DurableWrite, Error, File, OpenMode, Result, Submitted, WriteQueue, write_now,
};

mod every_operation;
mod model;
mod script;

/// The durable directory that every test starts with.
const DIR: &str = "/db";

/// Creates a disk that contains [`DIR`] and has the given survival probabilities.
fn disk(seed: u64, survival: Survival) -> Arc<SimulatedDisk> {
    let disk = SimulatedDisk::new(seed);
    disk.set_survival(survival);
    disk.create_dir_all(Path::new(DIR)).unwrap();
    disk
}

fn path(name: &str) -> std::path::PathBuf {
    Path::new(DIR).join(name)
}

/// Creates a file whose name and contents are durable.
fn durable_file(disk: &SimulatedDisk, name: &str, bytes: &[u8]) -> Arc<dyn File> {
    let file = disk.open(&path(name), OpenMode::Create).unwrap();
    file.write_at(bytes, 0).unwrap();
    file.sync().unwrap();
    disk.sync_dir(Path::new(DIR)).unwrap();
    file
}

/// Creates a durable log file of `len` zero bytes.
fn durable_log(disk: &SimulatedDisk, name: &str, len: u64) -> Arc<dyn File> {
    let file = disk.open(&path(name), OpenMode::CreateLog).unwrap();
    file.allocate(len).unwrap();
    file.sync().unwrap();
    disk.sync_dir(Path::new(DIR)).unwrap();
    file
}

fn write_of(id: u64, file: &Arc<dyn File>, offset: u64, bytes: &[u8]) -> DurableWrite {
    DurableWrite { id, file: Arc::clone(file), offset, bytes: Arc::new(Buffer::from(bytes)) }
}

/// Opens a file and reads all of it.
fn read(disk: &SimulatedDisk, name: &str) -> Result<Vec<u8>> {
    let file = disk.open(&path(name), OpenMode::Read)?;
    let mut bytes = vec![0; usize::try_from(file.len()?).unwrap()];
    let count = file.read_at(&mut bytes, 0)?;
    assert_eq!(count, bytes.len(), "a read stops at the end of the file only");
    Ok(bytes)
}

fn exists(disk: &SimulatedDisk, name: &str) -> bool {
    disk.exists(&path(name)).unwrap()
}

/// Plans a fault for the next operation.
fn fail_next(disk: &SimulatedDisk, fault: Fault) {
    disk.fail_at(disk.operations() + 1, fault);
}
