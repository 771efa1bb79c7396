//! Parses `/proc/self/mountinfo`, and tells from a mount's type and options what it does with a
//! sync. The parent module reads the file, and warns about mounts that drop syncs.
//!
//! ```text
//! 36 35 98:0 /sub /mnt/my\040disk rw,noatime shared:1 - ext4 /dev/sda1 rw,nobarrier
//! id    device    mount point                ...        type source    options
//! ```
//!
//! The options at the end belong to the file system, so all of its mounts show the same ones. A
//! separator inside a field or an option is written as a backslash and three octal digits.

use std::ffi::{OsStr, OsString};
use std::fmt;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

/// The types of file systems that exist only in memory.
const IN_MEMORY: [&str; 5] = ["tmpfs", "ramfs", "rootfs", "devtmpfs", "hugetlbfs"];

/// The options that make a sync useless on any disk, each with its type of file system.
const IGNORING_SYNCS: [(&str, &str); 6] = [
    ("overlay", "volatile"),
    ("overlay", "fsync=volatile"),
    ("f2fs", "checkpoint=disable"),
    ("bcachefs", "journal_flush_disabled"),
    ("cifs", "nostrictsync"),
    ("smb3", "nostrictsync"),
];

/// The options with which a file system writes to its disk, but does not flush the disk's cache.
const WITHOUT_BARRIERS: [&str; 4] =
    ["nobarrier", "barrier=0", "barrier=none", "fsync_mode=nobarrier"];

/// One line of the mount table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) id: u64,
    /// The major and minor number. Without exactly one block device, the major number is 0.
    pub(super) device: (u32, u32),
    /// The mount point, or an empty path if it is unknown.
    pub(super) point: PathBuf,
    /// The type of the file system.
    pub(super) kind: String,
    pub(super) source: PathBuf,
    pub(super) options: Vec<OsString>,
}

/// The effect that a sync has on a file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Syncs {
    /// It makes the layer below it sync.
    PassedOn,
    /// There is no layer below it.
    InMemory,
    /// It reports success without writing.
    Ignored { option: &'static str },
    /// It writes, which is enough only for a disk without a volatile cache.
    NotFlushed { option: &'static str },
}

impl Entry {
    /// Describes a file system that is not in the mount table.
    pub(super) fn unlisted(kind: &str, device: (u32, u32)) -> Entry {
        Entry { kind: kind.to_owned(), device, ..Entry::default() }
    }

    pub(super) fn syncs(&self) -> Syncs {
        if IN_MEMORY.contains(&self.kind.as_str()) {
            return Syncs::InMemory;
        }

        let mut ignoring = IGNORING_SYNCS.into_iter().filter(|(kind, _)| *kind == self.kind);
        if let Some((_, option)) = ignoring.find(|(_, option)| self.has(option)) {
            return Syncs::Ignored { option };
        }

        let option = WITHOUT_BARRIERS.into_iter().find(|option| self.has(option));
        option.map_or(Syncs::PassedOn, |option| Syncs::NotFlushed { option })
    }

    /// Whether ext4 refuses writes after an error. Current kernels do not set `ro` then.
    pub(super) fn is_read_only_after_error(&self) -> bool {
        self.has("emergency_ro")
    }

    /// Returns the directory that receives the writes to an overlay, as the process that mounted it
    /// has named it. It can be relative, or belong to another mount namespace.
    pub(super) fn upper_dir(&self) -> Option<&Path> {
        let mut options = self.options.iter();
        let path = options.find_map(|option| option.as_bytes().strip_prefix(b"upperdir="))?;
        Some(Path::new(OsStr::from_bytes(path)))
    }

    fn has(&self, wanted: &str) -> bool {
        // An option can have an argument after a colon, as in `checkpoint=disable:0`.
        let rest = |option: &OsString| {
            let rest = option.as_bytes().strip_prefix(wanted.as_bytes());
            matches!(rest, Some([] | [b':', ..]))
        };
        self.options.iter().any(rest)
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "the {} file system", self.kind)?;
        if self.point.as_os_str().is_empty() {
            return Ok(());
        }
        // The warning must stay on one line.
        write!(out, " at {}", self.point.to_string_lossy().replace(char::is_control, "?"))
    }
}

/// Parses a mount table, and skips the lines that it does not understand.
pub(super) fn parse(table: &[u8]) -> Vec<Entry> {
    table.split(|byte| *byte == b'\n').filter_map(parse_line).collect()
}

fn parse_line(line: &[u8]) -> Option<Entry> {
    let fields: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
    let [id, _parent, device, _root, point, _flags, rest @ ..] = &fields[..] else { return None };
    let separator = rest.iter().position(|field| *field == b"-")?;
    let [kind, source, options, ..] = &rest[separator + 1..] else { return None };

    Some(Entry {
        id: str::from_utf8(id).ok()?.parse().ok()?,
        device: parse_device(str::from_utf8(device).ok()?)?,
        point: unescape(point).into(),
        kind: unescape(kind).to_string_lossy().into_owned(),
        source: unescape(source).into(),
        options: options.split(|byte| *byte == b',').map(unescape).collect(),
    })
}

/// Parses a device number such as `8:1`.
pub(super) fn parse_device(text: &str) -> Option<(u32, u32)> {
    let (major, minor) = text.trim().split_once(':')?;
    Some((major.parse().ok()?, minor.parse().ok()?))
}

fn unescape(mut field: &[u8]) -> OsString {
    let mut bytes = Vec::with_capacity(field.len());
    loop {
        let (byte, rest) = match field {
            [b'\\', high @ b'0'..=b'3', middle @ b'0'..=b'7', low @ b'0'..=b'7', rest @ ..] => {
                ((high - b'0') * 64 + (middle - b'0') * 8 + (low - b'0'), rest)
            }
            [byte, rest @ ..] => (*byte, rest),
            [] => return OsString::from_vec(bytes),
        };
        bytes.push(byte);
        field = rest;
    }
}
