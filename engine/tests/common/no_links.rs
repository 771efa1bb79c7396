//! Installs a checkpoint on a file system without hard links, and then cuts the power.

use std::collections::BTreeSet;
use std::path::Path;

use strandline_disk::simulated::Survival;
use strandline_disk::{Disk, OpenMode, SimulatedDisk};
use strandline_engine::{Batch, Durability, Engine, InstallProgress, Result};

use super::{KEYSPACE, Pairs, contents, open, options};

/// Returns the contents of a store that has installed a checkpoint of `source`, after a power cut.
fn install_and_cut_power(source: &Engine, seed: u64) -> Result<Pairs> {
    let disk = SimulatedDisk::new(seed);
    disk.set_hard_links(false);
    disk.set_survival(Survival::NOTHING);
    let engine = open(&disk, &options())?;

    let staging = Path::new("/staging");
    disk.create_dir_all(staging)?;
    let checkpoint = source.checkpoint();
    for (place, offered) in checkpoint.files().into_iter().enumerate() {
        let bytes = checkpoint.read(place, 0, offered.len as usize)?.unwrap();
        let file = disk.open(&staging.join(offered.name), OpenMode::Create)?;
        file.write_at(&bytes, 0)?;
        file.sync()?;
    }

    let mut install = engine.begin_install(staging)?;
    let mut checked = BTreeSet::new();
    while matches!(engine.continue_install(&mut install, &mut checked)?, InstallProgress::Part) {}
    engine.install(&install)?;

    disk.power_cut();
    contents(&open(&disk, &options())?.view())
}

pub(crate) fn run(seed: u64) -> std::result::Result<u64, String> {
    let source = open(&SimulatedDisk::new(seed), &options()).unwrap();
    let mut batch = Batch::new();
    batch.put(KEYSPACE, b"large", &[7; 2000]).unwrap();
    batch.put(KEYSPACE, b"small", b"value").unwrap();
    source.write(&batch, Durability::Disk).and_then(|_| source.flush()).unwrap();

    let found = install_and_cut_power(&source, seed).map_err(|error| error.to_string())?;
    if found == contents(&source.view()).unwrap() { Ok(0) } else { Err("data is lost".into()) }
}
