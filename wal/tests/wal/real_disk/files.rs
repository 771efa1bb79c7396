//! Tests the files, directories and locks of the real disk, with every sync method.

use strandline_disk::replace_file;

use super::*;

#[test]
fn a_file_that_ends_inside_a_block_is_read_to_its_end() {
    on_every_sync_method(|disk, dir| {
        let path = dir.join("odd");
        let bytes = pattern(3, 3 << 20);
        for len in [1, 511, 512, 513, 4095, 5000, (1 << 20) + 1, (2 << 20) - 1] {
            let file = disk.open(&path, OpenMode::Create).unwrap();
            file.write_at(&bytes[..len], 0).unwrap();
            file.sync().unwrap();
            drop(file);
            let file = disk.open(&path, OpenMode::Log).unwrap();
            assert_eq!(read(&*file, 0, 3 << 20), bytes[..len], "{len}");
            assert_eq!(read(&*file, 0, len), bytes[..len], "{len}");
            let offset = u64::try_from(len - 1).unwrap();
            assert_eq!(read(&*file, offset, 5000), bytes[len - 1..len], "{len}");
            disk.remove(&path).unwrap();
        }
    });
}

#[test]
fn allocating_sets_the_length_and_keeps_the_contents() {
    on_every_sync_method(|disk, dir| {
        let file = log_file(disk, dir);
        for len in [1 << 20, 1 << 16, 0, 4096] {
            file.allocate(len).unwrap();
            assert_eq!(file.len().unwrap(), len);
        }
        file.write_at(&[5; 4096], 0).unwrap();
        file.allocate(8192).unwrap();
        assert_eq!(read(&*file, 0, 4096), [5; 4096]);
        // A huge allocation is not tested, because a file system may fill the disk before failing.
    });
}

#[test]
#[cfg(target_os = "linux")]
fn a_full_disk_is_reported() {
    on_every_sync_method(|disk, _| {
        let full = disk.open("/dev/full".as_ref(), OpenMode::Write).unwrap();
        let error = full.write_at(&[1; 4096], 0).unwrap_err();
        assert!(error.is_full(), "{error}");
    });
}

#[test]
fn a_lock_is_exclusive_until_it_is_dropped() {
    on_every_sync_method(|disk, dir| {
        let path = dir.join("LOCK");
        let held = disk.lock(&path).unwrap();
        let refused = disk.lock(&path).unwrap_err();
        assert!(matches!(&refused, Error::Locked { path: of } if *of == path), "{refused}");
        let holder = std::fs::read_to_string(&path).unwrap();
        assert_eq!(holder.trim(), std::process::id().to_string());
        drop(held);
        drop(disk.lock(&path).unwrap());
    });
}

#[test]
fn an_immutable_file_is_read_but_not_written() {
    on_every_sync_method(|disk, dir| {
        let path = dir.join("table");
        let bytes = pattern(9, 10_001);
        disk.open(&path, OpenMode::Create).unwrap().write_at(&bytes, 0).unwrap();

        let file = disk.open(&path, OpenMode::Immutable).unwrap();
        let mut read = vec![0; 20_000];
        assert_eq!(file.read_at(&mut read, 0).unwrap(), bytes.len());
        assert_eq!(read[..bytes.len()], bytes[..]);
        assert!(!file.read_cached(&mut read, 0), "the file is shorter than the buffer");
        assert!(file.write_at(b"x", 0).is_err());
        assert!(disk.open(&dir.join("none"), OpenMode::Immutable).unwrap_err().is_not_found());
    });
}

#[test]
fn files_are_renamed_linked_removed_and_listed() {
    on_every_sync_method(|disk, dir| {
        let deep = dir.join("a/b/c");
        disk.create_dir_all(&deep).unwrap();
        disk.create_dir_all(&deep).unwrap();
        for name in ["two", "one", "three"] {
            disk.open(&deep.join(name), OpenMode::Create).unwrap();
        }
        disk.rename(&deep.join("three"), &deep.join("two")).unwrap();
        disk.link(&deep.join("one"), &deep.join("zero")).unwrap();
        assert!(disk.link(&deep.join("one"), &deep.join("zero")).is_err());
        disk.sync_dir(&deep).unwrap();
        assert_eq!(disk.list(&deep).unwrap(), ["one", "two", "zero"]);
        disk.remove(&deep.join("one")).unwrap();
        assert!(!disk.exists(&deep.join("one")).unwrap());
        assert!(disk.exists(&deep.join("zero")).unwrap());
        assert!(disk.exists(&deep).unwrap());
        assert!(disk.remove(&deep.join("one")).unwrap_err().is_not_found());
        assert!(disk.list(&dir.join("none")).unwrap_err().is_not_found());
        assert!(disk.sync_dir(&dir.join("none")).unwrap_err().is_not_found());
        disk.create_dir_all(&deep.join("zero")).unwrap_err();
        disk.create_dir_all(&deep.join("zero/below")).unwrap_err();
    });
}

#[test]
fn replacing_a_file_removes_a_leftover_temporary_file() {
    on_every_sync_method(|disk, dir| {
        let path = dir.join("manifest");
        for content in [&b"first"[..], b"", b"the third, which is longer"] {
            std::fs::write(dir.join("manifest.tmp"), "left over from a crash, and rather long")
                .unwrap();
            replace_file(disk, &path, content).unwrap();
            assert_eq!(std::fs::read(&path).unwrap(), content);
            assert_eq!(disk.list(dir).unwrap(), ["manifest"]);
        }
    });
}
