//! A log can be opened on a full disk, where no sync method can be probed.
//!
//! The test runs in its own mount namespace with a 1 MiB tmpfs, and is skipped if the system does
//! not allow that.

use std::fs;
use std::io::Write;

use super::*;

#[test]
fn a_log_opens_on_a_full_disk() {
    if let Some(dir) = child_directory() {
        return fill_and_open(&dir);
    }
    let mount = format!("mount -t tmpfs -o size=1m tmpfs \"${CHILD_DIRECTORY}\" && exec \"$@\"");
    let wrapper = ["unshare", "--user", "--map-root-user", "--mount", "sh", "-c", &mount, "sh"];
    match rerun_in_child(&wrapper) {
        // The test harness prints a header, so empty output means that it never started.
        Ok(child) if !child.stdout.is_empty() => assert_passed(&child),
        other => eprintln!("skipped: cannot mount a tmpfs in a new namespace: {other:?}"),
    }
}

fn fill_and_open(root: &Path) {
    let open = |dir: &Path| Wal::open_dir(dir, fixed_size(64 << 10)).unwrap().0;
    let [first, second] = ["first", "second"].map(|name| root.join(name));
    for dir in [&first, &second] {
        let wal = open(dir);
        write(&wal, b"kept");
        wal.close().unwrap();
    }
    let mut filler = fs::File::create(root.join("filler")).unwrap();
    for dir in [&first, &second, &second] {
        // Fill the disk again, because closing a log may have freed some space.
        while filler.write_all(&[1; 4096]).is_ok() {}
        let wal = open(dir);
        assert_eq!((wal.last(), read_one(&wal, 1).unwrap()), (Lsn(1), b"kept".to_vec()));
        wal.close().unwrap();
    }
}
