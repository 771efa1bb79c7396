//! Tests the detection of mounts that drop syncs, on a made-up `/proc` and `/sys` and on real
//! mounts.

use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::symlink;
use std::process::Command;

use super::*;

/// Builds a mount at `/data`. `device` is its `major:minor` number, and `description` has its type,
/// source and options.
fn entry(device: &str, description: &str) -> Entry {
    let line = format!("7 1 {device} / /data rw,relatime shared:1 - {description}");
    mountinfo::parse(line.as_bytes()).pop().unwrap()
}

/// Asserts that the warning contains `expected`. An empty `expected` means that there must be no
/// warning.
#[track_caller]
fn assert_cause(found: Option<String>, expected: &str, case: &str) {
    let found = found.unwrap_or_default();
    assert!(found.contains(expected) && found.is_empty() == expected.is_empty(), "{case}: {found}");
}

#[test]
fn the_mount_table_is_parsed() {
    let table = b"21 1 8:1 / / rw - ext4 /dev/sda1 rw\n\
        nonsense\n\
        22 21 0:40 /sub /a\\040b\\012\\134\xff rw shared:1 master:2 - overlay  rw,upperdir=/u\\054v\n\
        23 21 8:2 / /cut rw - ext4\n";

    let [root, overlay] = &mountinfo::parse(table)[..] else { panic!("two lines are valid") };
    assert_eq!((root.id, root.device, root.source.to_str()), (21, (8, 1), Some("/dev/sda1")));
    assert_eq!(root.to_string(), "the ext4 file system at /");
    assert_eq!(overlay.point.as_os_str().as_bytes(), b"/a b\n\\\xff");
    assert_eq!(overlay.upper_dir(), Some(Path::new("/u,v")));
    assert!(!overlay.to_string().contains('\n'));
}

#[test]
fn the_type_and_the_options_say_what_happens_to_a_sync() {
    let ignored = |option| Syncs::Ignored { option };
    let not_flushed = |option| Syncs::NotFlushed { option };

    for (description, expected) in [
        ("ext4 /dev/a rw,data=writeback", Syncs::PassedOn),
        ("ext4 /dev/a rw,barrier=1", Syncs::PassedOn),
        ("ext4 /dev/nobarrier rw,barrier", Syncs::PassedOn),
        ("ext4 /dev/a rw,nobarrier", not_flushed("nobarrier")),
        ("ext3 /dev/a rw,barrier=0,data=ordered", not_flushed("barrier=0")),
        ("xfs /dev/a rw,nobarrier,noquota", not_flushed("nobarrier")),
        ("btrfs /dev/a rw,nobarrier,subvol=/", not_flushed("nobarrier")),
        ("btrfs /dev/a rw,subvol=/a\\054nobarrier", Syncs::PassedOn),
        ("f2fs /dev/a rw,barrier,fsync_mode=posix", Syncs::PassedOn),
        ("f2fs /dev/a rw,fsync_mode=nobarrier", not_flushed("fsync_mode=nobarrier")),
        ("f2fs /dev/a rw,checkpoint=disable:0", ignored("checkpoint=disable")),
        ("cifs //a/b rw,nostrictsync", ignored("nostrictsync")),
        ("overlay volatile rw,upperdir=/volatile", Syncs::PassedOn),
        ("overlay overlay rw,upperdir=/u,volatile", ignored("volatile")),
        ("overlay overlay rw,upperdir=/u,fsync=volatile", ignored("fsync=volatile")),
        ("overlay overlay rw,upperdir=/u,fsync=strict", Syncs::PassedOn),
        ("tmpfs shm rw,size=64k", Syncs::InMemory),
        ("ramfs none rw", Syncs::InMemory),
        ("nfs4 tmpfs rw", Syncs::PassedOn),
    ] {
        assert_eq!(entry("8:1", description).syncs(), expected, "{description}");
    }
}

#[test]
fn ext4_is_read_only_after_an_error_although_it_says_rw() {
    let has_failed = |options| entry("8:1", options).is_read_only_after_error();
    assert!(has_failed("ext4 /dev/a rw,errors=remount-ro,emergency_ro"));
    assert!(!has_failed("ext4 /dev/a rw,errors=remount-ro"));
}

/// Builds a `/proc` and a `/sys` with disks that have a volatile cache (`cached`) or none (`safe`).
fn machine() -> tempfile::TempDir {
    let root = tempfile::tempdir().unwrap();
    let place = |path: &str| {
        let path = root.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        path
    };
    let link = |path: &str, device: &str| {
        symlink(root.path().join("sys/devices").join(device), place(path)).unwrap();
    };

    let back = "queue/write_cache=write back";
    let through = "queue/write_cache=write through";

    // Each device has a number, a directory, files in that directory, and the devices below it.
    for (number, device, attributes, lower) in [
        ("8:0", "cached", &[back][..], &[][..]),
        ("8:1", "cached/cached1", &["partition=1"], &[]),
        ("8:16", "safe", &[through], &[]),
        ("8:17", "safe/safe1", &["partition=1"], &[]),
        ("8:32", "tuned", &[back], &[]),
        ("1:0", "ram0", &[through], &[]),
        ("252:0", "zram0", &[through], &[]),
        ("253:0", "dm-0", &[through, "dm/name=vault"], &["safe/safe1"]),
        ("253:1", "dm-1", &[back], &["safe"]),
        ("253:2", "dm-2", &[back], &["cached", "zram0"]),
        ("9:0", "md0", &[back, "md/level=raid1"], &["safe/safe1", "ram0"]),
        ("9:1", "md1", &[back, "md/level=raid0"], &["safe", "cached/cached1"]),
        ("9:2", "md2", &[back, "md/level=raid1"], &["ram0", "zram0"]),
        ("7:0", "loop0", &[back, "loop/backing_file=/memfd:disk (deleted)"], &[]),
        ("7:1", "loop1", &[back, "loop/backing_file=/in/another/namespace"], &[]),
    ] {
        for (name, value) in attributes.iter().map(|pair| pair.split_once('=').unwrap()) {
            fs::write(place(&format!("sys/devices/{device}/{name}")), format!("{value}\n"))
                .unwrap();
        }
        link(&format!("sys/dev/block/{number}"), device);
        for (position, lower) in lower.iter().enumerate() {
            link(&format!("sys/devices/{device}/slaves/{position}"), lower);
        }
    }

    link("sys/fs/btrfs/one/devices/dm-0", "dm-0");
    link("sys/fs/btrfs/two/devices/safe", "safe");
    link("sys/fs/btrfs/two/devices/cached", "cached");
    fs::write(place("proc/fs/ext4/tuned/options"), "rw\nnobarrier\n").unwrap();
    root
}

#[test]
fn a_mount_is_judged_with_the_devices_below_it() {
    let root = machine();
    let system = System::read(root.path());
    let without_barriers = "ext4 /dev/a rw,nobarrier";

    // The device numbers are those in `machine`. 8:99 is unknown, so it may have a volatile cache.
    for (device, description, expected) in [
        ("8:0", "ext4 /dev/a rw", ""),
        ("8:0", without_barriers, "at /data has the option nobarrier"),
        ("8:1", without_barriers, "nobarrier"),
        ("8:16", without_barriers, ""),
        ("8:17", without_barriers, ""),
        ("8:99", without_barriers, "nobarrier"),
        ("8:32", "ext4 /dev/a rw", "nobarrier"),
        ("8:16", "f2fs /dev/a rw,checkpoint=disable:0", "ignores syncs"),
        ("253:0", without_barriers, ""),
        ("253:1", without_barriers, "nobarrier"),
        ("9:0", without_barriers, ""),
        ("9:1", without_barriers, "nobarrier"),
        ("0:50", "btrfs /dev/mapper/vault rw,nobarrier", ""),
        ("0:50", "btrfs /dev/safe rw,nobarrier", "nobarrier"),
        ("0:50", "btrfs /dev/safe rw", ""),
        ("1:0", without_barriers, "is on ram0, which is a RAM disk"),
        ("252:0", "xfs /dev/a rw", "is on zram0, which is a RAM disk"),
        ("253:2", "xfs /dev/a rw", "is on dm-2, which is on zram0, which is a RAM disk"),
        ("9:2", "xfs /dev/a rw", "is on md2, which is on ram0"),
        ("7:0", "xfs /dev/a rw", "is on loop0, which is a RAM disk"),
        ("7:1", "xfs /dev/a rw", ""),
        ("0:51", "overlay overlay ro,lowerdir=/a:/b", ""),
    ] {
        let found = system.check_mount(&entry(device, description), LAYERS_MAX);
        assert_cause(found, expected, &format!("{device} {description}"));
    }
}

/// A directory for real mounts, which are removed with it.
struct Playground(tempfile::TempDir);

impl Playground {
    fn run(&self, script: &str) -> bool {
        let output = Command::new("sh").args(["-ec", script]).current_dir(&self.0).output();
        output.is_ok_and(|output| output.status.success())
    }
}

impl Drop for Playground {
    fn drop(&mut self) {
        self.run("for point in * *; do umount -l \"$point\" || true; done");
    }
}

#[test]
fn real_mounts_that_drop_syncs_are_named() {
    let playground = Playground(tempfile::tempdir().unwrap());
    let dir = playground.0.path();
    let prepare = "mkdir disk 'the memory' bound covered overlay looped; truncate -s 173M image
        mkfs.ext4 -q image; mount -o loop image disk; grep -qw overlay /proc/filesystems";
    if platform::is_portable() || durability_warning(dir).is_some() || !playground.run(prepare) {
        return eprintln!("skipped: real mounts, which need root, ext4, overlays and a disk");
    }
    let disk = Mount::of(&dir.join("disk")).unwrap();
    assert_eq!(disk.durability_warning(), None);

    let overlay = |place: &str, options: &str| {
        format!(
            "umount overlay || true; place=\"$PWD/{place}\"; mkdir -p \"$place/u\" \"$place/w\" lower
             mount -t overlay -o \"lowerdir=lower,upperdir=$place/u,workdir=$place/w{options}\" o overlay"
        )
    };
    let image_in_memory = "truncate -s 8M 'the memory/image'; mkfs.ext4 -q 'the memory/image'
        mount -o loop 'the memory/image' looped";

    // Each step builds on those before it.
    for (script, path, expected) in [
        (
            "mount -t tmpfs -o size=31m t 'the memory'",
            "the memory/not/yet",
            "the memory is in memory",
        ),
        ("ln -s ../'the memory' disk/link", "disk/link", "is in memory"),
        ("mount -t ramfs r covered", "covered", "ramfs"),
        ("mkdir disk/part; mount --bind disk/part covered", "covered", ""),
        (image_in_memory, "looped", "is backed by a file, and the tmpfs"),
        ("rm 'the memory/image'", "looped", "is backed by a file, and the tmpfs"),
        (&overlay("the memory", ""), "overlay", "upper directory, and the tmpfs"),
        ("umount -l 'the memory'", "overlay", "that directory is in memory"),
        (&overlay("disk/first", ",volatile"), "overlay", "volatile, so it ignores syncs"),
        (&overlay("disk/second", ""), "overlay", ""),
        ("mount -o remount,barrier=0 disk", "disk", "disk has the option nobarrier"),
        ("", "covered", "covered has the option nobarrier"),
        ("", "overlay", "disk has the option nobarrier"),
        ("mount --bind disk bound; umount -l disk covered", "overlay", "bound has the option"),
        ("umount -l bound", "overlay", "the ext4 file system has the option nobarrier"),
    ] {
        assert!(playground.run(script), "{script}");
        assert_cause(durability_warning(&dir.join(path)), expected, script);
    }

    // A store that was opened before the remount learns of it.
    let deadline = Instant::now() + Duration::from_secs(60);
    while disk.durability_warning().is_none() {
        assert!(Instant::now() < deadline, "the remount was not noticed");
        std::thread::sleep(Duration::from_millis(10));
    }
}
