//! A log can be opened on a full disk, where no sync method can be probed.
//!
//! The test runs in its own mount namespace with a 1 MiB tmpfs, and is skipped if the system does
//! not allow that.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::sync::Arc;

use strandline_disk::RealDisk;
use strandline_wal::{Lsn, Options, Wal};

use super::{CHILD_DIRECTORY, assert_passed, child_directory, rerun_in_child};

use crate::common::write;

#[test]
fn a_log_opens_on_a_full_disk() {
    if let Some(dir) = child_directory() {
        return fill_and_open(&dir);
    }
    let mount = format!("mount -t tmpfs -o size=1m tmpfs \"${CHILD_DIRECTORY}\" && exec \"$@\"");
    match rerun_in_child(&[
        "unshare",
        "--user",
        "--map-root-user",
        "--mount",
        "sh",
        "-c",
        &mount,
        "sh",
    ]) {
        // The test harness prints a header, so empty output means that it never started.
        Ok(child) if !child.stdout.is_empty() => assert_passed(&child),
        other => eprintln!("skipped: cannot mount a tmpfs in a new namespace: {other:?}"),
    }
}

fn open(dir: &Path) -> strandline_wal::Result<Wal> {
    let disk = RealDisk::open(dir, None)?;
    let options =
        Options { segment_size: 64 << 10, preallocated_segments: 1, ..Options::default() };
    Ok(Wal::open(Arc::new(disk), dir, Options { background: false, ..options })?.0)
}

fn fill_and_open(root: &Path) {
    let [first, second] = ["first", "second"].map(|name| root.join(name));
    for dir in [&first, &second] {
        let wal = open(dir).unwrap();
        write(&wal, b"kept");
        wal.close().unwrap();
    }
    let mut filler = fs::File::create(root.join("filler")).unwrap();
    for dir in [&first, &second, &second] {
        // Fill the disk again, because closing a log may have freed some space.
        while filler.write_all(&[1; 4096]).is_ok() {}
        let wal = open(dir).unwrap();
        assert_eq!(wal.last(), Lsn(1));
        let records = wal.reader(Lsn(1)).next_records().unwrap().unwrap();
        assert_eq!(records.iter().next().unwrap().unwrap().1.payload, b"kept");
        wal.close().unwrap();
    }
}
