//! Tests of where zstd is used, and of how a build without it refuses such tables.
//!
//! A table has format version 2 here if it may hold zstd blocks, and otherwise version 1.

use super::*;

/// The offsets of the format version and of the checksum in the header of a table.
const VERSION_AT: usize = 8;
#[cfg(not(feature = "zstd"))]
const CHECKSUM_AT: usize = 28;

/// Returns the format versions of the tables at two moments: after one flush, and after a second
/// flush has triggered a merge into the last level.
fn versions(allows_zstd: bool) -> [Vec<u8>; 2] {
    let mut store = Store::with(Options { allows_zstd, level_0_trigger: 2, ..Options::default() });
    [(); 2].map(|()| {
        for number in 0..50 {
            store.put(0, number, 100);
        }
        store.settle();
        store.check();

        let version = |path: &PathBuf| store.disk.visible_content(path).unwrap()[VERSION_AT];
        tables(&store.disk).iter().map(version).collect()
    })
}

#[test]
fn only_the_last_level_uses_zstd_and_only_if_that_is_allowed() {
    let last = if cfg!(feature = "zstd") { 2 } else { 1 };
    assert_eq!(versions(true), [[1], [last]]);
    assert_eq!(versions(false), [[1], [1]]);
}

#[test]
#[cfg(not(feature = "zstd"))]
fn a_build_without_zstd_refuses_such_a_table_and_does_not_call_it_corrupt() {
    use crate::testing::{STAGING, stage};

    let mut store = Store::with(Options::default());
    store.put(0, 1, 100);
    store.settle();
    let disk = Arc::clone(&store.disk);
    stage(&*disk, &store.tree.checkpoint()).unwrap();

    // Give the table and its staged copy the header that a build with zstd writes.
    let is_table = |path: &PathBuf| path.extension() == Some("table".as_ref());
    for path in disk.files().into_iter().map(|file| file.path).filter(is_table) {
        let mut header = disk.visible_content(&path).unwrap()[..CHECKSUM_AT].to_vec();
        header[VERSION_AT] = 2;
        header.extend(crc32fast::hash(&header).to_le_bytes());
        disk.corrupt(&path, 0, &header);
    }
    let is_refused = |error: Error| {
        // The table has no zstd block, so the message must not say that it has.
        matches!(error, Error::NeedsZstd { .. })
            && error.to_string().contains("even if it has none")
    };

    let mut install = store.tree.begin_install(Path::new(STAGING)).unwrap();
    let installed = store.tree.continue_install(&mut install, &mut Default::default());
    assert!(installed.is_err_and(is_refused));
    drop(store);

    let dir = Path::new(DIR);
    assert!(crate::verify_state(&(disk.mount() as _), dir).is_err_and(is_refused));
    let log_first = strandline_wal::Lsn(1);
    let opened = Tree::open_allowing_corruption(disk.mount(), dir, Options::default(), log_first);
    assert!(opened.is_err_and(is_refused));
}
