//! The file that holds a standalone server's timeline history and its primary.
//!
//! The file is replaced atomically, so after a crash it has either the old or the new content.
//!
//! ```text
//! | SLST | version (2) | flags (1) | 0 (1) | crc32 (4) | port (2) | 0 (2) | node (16) |
//! | full sync (8) | host | setting | password | user | revision (8) |
//! | count (4) | id (16), first index (8) ... |
//! ```
//!
//! A text follows its length (4 bytes). The checksum covers the whole file, with its own field set
//! to zero.
//!
//! An older copy of the file would undo a promotion, and would attribute the entries since then to
//! the wrong timeline. The revision therefore counts the changes, and a watermark repeats it.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use strandline_disk::text::quoted;
use strandline_disk::{Disk, OpenMode, replace_file};
use strandline_engine::{Error, Index, group_dir};
use strandline_replication::watermark::Watermark;

use super::timeline::{TIMELINES_MAX, Timeline, TimelineHistory};
use crate::config::Target;

/// The file's name in the group's directory.
pub const STATE_FILE: &str = "replication-state";

const MAGIC: [u8; 4] = *b"SLST";
const VERSION: u16 = 3;
/// The version without the fields `user` and `revision`.
const VERSION_WITHOUT_USER: u16 = 1;
/// The version without the field `revision`.
const VERSION_WITHOUT_REVISION: u16 = 2;
const HEADER_LEN: usize = 32;
/// The longest text field. A host name has at most 253 bytes, but a password can be longer.
const TEXT_LEN_MAX: usize = 4096;
/// The most bytes that are read from the file.
const FILE_LEN_MAX: u64 = 64 << 10;

/// An operator writes this into a lost or corrupt file to start the node as a primary.
const OPERATOR_OVERRIDE: &[u8] = b"primary";

const FOLLOWS: u8 = 1;
/// A flag that is accepted and ignored.
const UNUSED: u8 = 2;
const HAS_FULL_SYNC: u8 = 4;
const HANDS_OVER: u8 = 8;
const HAD_REPLICA: u8 = 16;

/// The content of the file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Content {
    /// The node's random id. It is never 0 in a saved file.
    pub node: u128,
    /// The primary, or `None` if this node is one.
    pub follows: Option<Target>,
    /// Whether `FAILOVER` has chosen that primary, and it has sent no entry since. It may then
    /// still have to be promoted.
    pub hands_over: bool,
    /// Whether a replica has ever followed this node, and so may have succeeded it.
    pub had_replica: bool,
    /// The index of a staged checkpoint that replaces the store at the next start. Index 0 means an
    /// empty store.
    pub copy: Option<Index>,
    /// The `replicaof` setting at the last start. The setting takes effect again only when it
    /// changes.
    pub setting: String,
    /// The password of the primary.
    pub password: String,
    /// The user on the primary, or an empty string for `default`.
    pub user: String,
    /// The timelines of the log, or of the staged checkpoint if there is one.
    pub history: TimelineHistory,
}

/// The state file and its current content.
#[derive(Debug)]
pub struct StateFile {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    content: Content,
    /// The revision of the last save that was attempted.
    revision: u64,
    watermark: Watermark<1>,
    /// Whether the file existed when it was opened.
    is_there: bool,
    /// Whether the last save failed and may nevertheless have reached the disk.
    save_failed: bool,
}

/// Reads the state file at `path`.
///
/// # Errors
///
/// If the file is corrupt, has a newer format, or cannot be read.
pub fn read(disk: &dyn Disk, path: &Path) -> Result<Content, Error> {
    read_with_revision(disk, path).map(|(content, _)| content)
}

/// Also returns the revision, unless an operator has written the file.
fn read_with_revision(disk: &dyn Disk, path: &Path) -> Result<(Content, Option<u64>), Error> {
    let file = disk.open(path, OpenMode::Read)?;
    let len = file.len()?.min(FILE_LEN_MAX);
    let mut bytes = vec![0; usize::try_from(len).unwrap_or(0)];
    let count = file.read_at(&mut bytes, 0)?;
    if bytes[..count].trim_ascii() == OPERATOR_OVERRIDE {
        return Ok((Content::default(), None));
    }

    match decode(&bytes[..count]) {
        Ok((content, revision)) => Ok((content, Some(revision))),
        Err(Undecodable::Corrupt(offset, reason)) => Err(refused(path, offset, &reason)),
        Err(Undecodable::Version(version)) => Err(Error::WrongDirectory {
            reason: format!(
                "{}: format version {version} is not supported; the newest is {VERSION}; use the \
                 program that wrote it",
                path.display()
            ),
        }),
    }
}

/// Explains how to recover from a lost or corrupt state file.
pub fn remedy(path: &Path) -> String {
    format!(
        "restore {}, which names this node's primary; or, to keep the data and start as a primary, run \
         `echo primary > {}`",
        path.display(),
        quoted(path)
    )
}

fn refused(path: &Path, offset: usize, reason: &str) -> Error {
    // A user who inspects some other file must not be advised to overwrite it.
    let advice = if path.ends_with(group_dir(Path::new("")).join(STATE_FILE)) {
        remedy(path)
    } else {
        "this is not a replication state file, or a corrupt copy of DIR/groups/1/replication-state"
            .into()
    };
    let reason = format!("{}: {reason}; {advice}", path.display());
    Error::Malformed { what: "replication state file", offset, reason }
}

/// Describes the state file at `path`, without showing the password.
///
/// # Errors
///
/// As for [`read`].
pub fn inspect(disk: &dyn Disk, path: &Path) -> Result<String, Error> {
    let content = read(disk, path)?;
    let mut text = format!("node         {:032x}\n", content.node);
    let follows = content.follows.map_or("nobody".to_owned(), |target| target.to_string());
    text.push_str(&format!("follows      {follows}\n"));
    text.push_str(&format!("setting      {}\n", content.setting));
    text.push_str(&format!("password     {} bytes\n", content.password.len()));
    if !content.user.is_empty() {
        text.push_str(&format!("user         {}\n", content.user));
    }
    if let Some(index) = content.copy {
        text.push_str(&format!("full sync    at index {index}, replaces the log and state\n"));
    }
    for timeline in content.history.list() {
        text.push_str(&format!("timeline     {:032x} from {}\n", timeline.id, timeline.first));
    }
    Ok(text)
}

impl StateFile {
    /// Reads the state file of the store in `dir`. If there is none, the content starts empty with
    /// the id `node`, and is not saved yet.
    ///
    /// # Errors
    ///
    /// If the file is corrupt or outdated, has a newer format, or cannot be read.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path, node: u128) -> Result<Self, Error> {
        let dir = group_dir(dir);
        disk.create_dir_all(&dir)?;
        let path = dir.join(STATE_FILE);
        // A killed process may have renamed the file without syncing the directory. Sync it before
        // relying on the content.
        disk.sync_dir(&dir)?;
        // The watermark is read first, because another process may still be saving the file.
        let watermark = Watermark::open(&*disk, &path);
        let [saved] = watermark.read().unwrap_or([0]);

        let is_there = disk.exists(&path)?;
        let (mut content, revision) =
            if is_there { read_with_revision(&*disk, &path)? } else { Default::default() };
        let revision = revision.unwrap_or(saved);
        if revision < saved {
            let reason =
                format!("it is an older copy, with revision {revision} instead of {saved}");
            return Err(refused(&path, 0, &reason));
        }

        if content.node == 0 {
            content.node = node;
        }
        Ok(Self { disk, path, content, revision, watermark, is_there, save_failed: false })
    }

    /// Checks that the file existed. It is always saved before the first entry is appended.
    ///
    /// # Errors
    ///
    /// If it is missing, because a replica would otherwise start as a primary.
    pub fn must_exist(&self) -> Result<(), Error> {
        if self.is_there { Ok(()) } else { Err(refused(&self.path, 0, "there is no such file")) }
    }

    /// Whether the file on disk is known to match [`get`](StateFile::get).
    pub fn is_saved(&self) -> bool {
        !self.save_failed
    }

    /// Returns the content.
    pub fn get(&self) -> &Content {
        &self.content
    }

    /// Returns the disk that holds the file.
    pub fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }

    /// Returns the directory that holds the file.
    pub fn dir(&self) -> &Path {
        self.path.parent().expect("it was made by joining a name to a directory")
    }

    /// Returns whether the file is missing, corrupt or outdated, although it was saved.
    pub fn is_damaged(&self) -> bool {
        match read_with_revision(&*self.disk, &self.path) {
            // The next start would refuse an older copy, even one with the same content.
            Ok((found, revision)) => {
                found != self.content || revision.map(|one| [one]) < self.watermark.read()
            }
            // Other errors, such as a lack of descriptors, say nothing about the file.
            Err(Error::Wal(error)) => error.is_not_found() || error.is_unreadable(),
            Err(_) => true,
        }
    }

    /// Durably replaces the content.
    ///
    /// # Errors
    ///
    /// If the disk fails. The content in memory is then unchanged, and the file has either the old
    /// or the new content.
    pub fn save(&mut self, content: Content) -> Result<(), Error> {
        if content.password.len().max(content.user.len()) > TEXT_LEN_MAX {
            // The decoder would reject the file.
            let reason = format!("a password or a user has at most {TEXT_LEN_MAX} bytes");
            return Err(Error::Malformed { what: "password", offset: 0, reason });
        }
        self.save_failed = true;
        self.revision += u64::from(content != self.content);
        if let Err(error) = replace_file(&*self.disk, &self.path, &encode(&content, self.revision))
        {
            // On a full disk the old file has usually survived.
            let is_old = || {
                self.disk.sync_dir(self.dir()).is_ok()
                    && read(&*self.disk, &self.path).is_ok_and(|found| found == self.content)
            };
            self.save_failed = !(error.is_full() && is_old());
            return Err(error.into());
        }
        self.watermark.write([self.revision]);
        self.content = content;
        self.save_failed = false;
        Ok(())
    }
}

fn encode(content: &Content, revision: u64) -> Vec<u8> {
    let mut bytes = vec![0; HEADER_LEN];
    bytes[0..4].copy_from_slice(&MAGIC);
    bytes[4..6].copy_from_slice(&VERSION.to_le_bytes());

    let flag = |is_on: bool, flag: u8| if is_on { flag } else { 0 };
    bytes[6] = flag(content.follows.is_some(), FOLLOWS)
        | flag(content.copy.is_some(), HAS_FULL_SYNC)
        | flag(content.hands_over, HANDS_OVER)
        | flag(content.had_replica, HAD_REPLICA);
    let port = content.follows.as_ref().map_or(0, |target| target.port);
    bytes[12..14].copy_from_slice(&port.to_le_bytes());
    bytes[16..32].copy_from_slice(&content.node.to_le_bytes());
    bytes.extend_from_slice(&content.copy.unwrap_or_default().0.to_le_bytes());
    let host = content.follows.as_ref().map_or("", |target| target.host.as_str());
    for text in [host, &content.setting, &content.password, &content.user] {
        let len = u32::try_from(text.len()).expect("texts are bounded");
        bytes.extend_from_slice(&len.to_le_bytes());
        bytes.extend_from_slice(text.as_bytes());
    }
    bytes.extend_from_slice(&revision.to_le_bytes());

    let count = u32::try_from(content.history.list().len()).expect("timelines are bounded");
    bytes.extend_from_slice(&count.to_le_bytes());
    for timeline in content.history.list() {
        bytes.extend_from_slice(&timeline.id.to_le_bytes());
        bytes.extend_from_slice(&timeline.first.0.to_le_bytes());
    }
    let checksum = crc32fast::hash(&bytes);
    bytes[8..12].copy_from_slice(&checksum.to_le_bytes());
    bytes
}

/// The reason why a file cannot be decoded.
#[derive(Debug)]
enum Undecodable {
    /// It has this fault at this offset.
    Corrupt(usize, String),
    /// Its checksum is right, but it has this format version.
    Version(u16),
}

/// Decodes the content and the revision, or returns the offset and description of the problem.
fn decode(bytes: &[u8]) -> Result<(Content, u64), Undecodable> {
    let Some(header) = bytes.first_chunk::<HEADER_LEN>() else {
        let len = bytes.len();
        return Err(Undecodable::Corrupt(
            len,
            format!("{len} bytes are too few for the header of {HEADER_LEN}"),
        ));
    };
    if header[0..4] != MAGIC {
        return Err(Undecodable::Corrupt(0, "magic bytes are wrong".into()));
    }

    let mut zeroed = bytes.to_vec();
    zeroed[8..12].fill(0);
    let found = crc32fast::hash(&zeroed);
    let expected = number(&header[8..12]);
    if u64::from(found) != expected {
        let reason =
            format!("the stored checksum is {expected:08x}, but the content has {found:08x}");
        return Err(Undecodable::Corrupt(8, reason));
    }

    let version = u16::from_le_bytes([header[4], header[5]]);
    if !(VERSION_WITHOUT_USER..=VERSION).contains(&version) {
        return Err(Undecodable::Version(version));
    }
    let flags = header[6];
    let is_reserved = header[7] == 0 && header[14..16] == [0, 0];
    if flags & !(FOLLOWS | UNUSED | HAS_FULL_SYNC | HANDS_OVER | HAD_REPLICA) != 0 || !is_reserved {
        return Err(Undecodable::Corrupt(
            6,
            "an unknown flag, or a reserved byte that is not zero".into(),
        ));
    }

    let mut rest = Rest { bytes, at: HEADER_LEN };
    let copy = Index(rest.number(8)?);
    let host = rest.text()?;
    let setting = rest.text()?;
    let password = rest.text()?;
    let user = if version == VERSION_WITHOUT_USER { String::new() } else { rest.text()? };
    let revision = if version <= VERSION_WITHOUT_REVISION { 0 } else { rest.number(8)? };

    let count = usize::try_from(rest.number(4)?).unwrap_or(usize::MAX);
    if count > TIMELINES_MAX {
        return Err(Undecodable::Corrupt(rest.at, format!("{count} timelines")));
    }
    let mut list = Vec::with_capacity(count);
    for _ in 0..count {
        let id = u128::from(rest.number(8)?) | u128::from(rest.number(8)?) << 64;
        list.push(Timeline { id, first: Index(rest.number(8)?) });
    }
    if rest.at != bytes.len() {
        return Err(Undecodable::Corrupt(rest.at, "trailing bytes".into()));
    }
    let history = TimelineHistory::from_list(list)
        .ok_or(Undecodable::Corrupt(rest.at, "timelines are out of order".to_owned()))?;

    let port = u16::from_le_bytes([header[12], header[13]]);
    let node = u128::from_le_bytes(*header[16..].first_chunk().expect("the header has 32 bytes"));
    let follows = (flags & FOLLOWS != 0).then_some(Target { host, port });
    let copy = (flags & HAS_FULL_SYNC != 0).then_some(copy);
    let hands_over = flags & HANDS_OVER != 0;
    let had_replica = flags & HAD_REPLICA != 0;
    let content =
        Content { node, follows, hands_over, had_replica, copy, setting, password, user, history };
    Ok((content, revision))
}

fn number(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// A cursor over the bytes that remain to be decoded.
struct Rest<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl Rest<'_> {
    fn take(&mut self, len: usize) -> Result<&[u8], Undecodable> {
        let end = self.at.checked_add(len).filter(|end| *end <= self.bytes.len());
        let end = end.ok_or(Undecodable::Corrupt(self.at, "the file is truncated".to_owned()))?;
        Ok(&self.bytes[std::mem::replace(&mut self.at, end)..end])
    }

    fn number(&mut self, len: usize) -> Result<u64, Undecodable> {
        self.take(len).map(number)
    }

    fn text(&mut self) -> Result<String, Undecodable> {
        let len = usize::try_from(self.number(4)?).unwrap_or(usize::MAX);
        let at = self.at;
        if len > TEXT_LEN_MAX {
            return Err(Undecodable::Corrupt(at, format!("a text of {len} bytes")));
        }
        let bytes = self.take(len)?;
        String::from_utf8(bytes.to_vec())
            .map_err(|_| Undecodable::Corrupt(at, "a text that is not UTF-8".into()))
    }
}

#[cfg(test)]
mod tests {
    use strandline_disk::SimulatedDisk;
    use strandline_disk::simulated::{Fault, Survival};

    use super::*;
    use crate::fixture::{dir, state_file};

    fn content(timelines: u64) -> Content {
        let list = (1..=timelines)
            .map(|number| Timeline { id: u128::from(number) << 70 | 5, first: Index(number * 10) })
            .collect();
        Content {
            node: 0x0123_4567_89ab_cdef_0011_2233_4455_6677,
            follows: Some(Target { host: "db.example".into(), port: 6379 }),
            hands_over: false,
            had_replica: false,
            copy: Some(Index(77)),
            setting: "db.example 6379".into(),
            password: "tide".into(),
            user: String::new(),
            history: TimelineHistory::from_list(list).unwrap(),
        }
    }

    #[test]
    fn a_power_failure_leaves_the_old_or_the_new_content() {
        let count = {
            let disk = SimulatedDisk::new(1);
            let mut file = state_file(disk.clone()).unwrap();
            assert_eq!(file.get(), &Content { node: 7, ..Content::default() });
            file.save(content(1)).unwrap();
            file.save(content(2)).unwrap();
            disk.operations()
        };
        for at in 1..=count {
            let disk = SimulatedDisk::new(at);
            disk.fail_at(at, Fault::PowerCut);
            let mut saved = 0;
            if let Ok(mut file) = state_file(disk.clone()) {
                while saved < 2 && file.save(content(saved + 1)).is_ok() {
                    saved += 1;
                }
            }
            disk.clear_faults();
            if disk.restart().is_none() {
                disk.power_cut();
            }
            let found = state_file(disk.clone()).unwrap();
            let timelines = u64::try_from(found.get().history.list().len()).unwrap();
            assert!(timelines == saved || timelines == saved + 1, "{at}: {timelines}");
            if timelines > 0 {
                assert_eq!(found.get(), &content(timelines));
            }
        }
    }

    /// Content that was read after a process crash must survive a later power failure.
    #[test]
    fn content_that_was_read_survives_a_power_failure() {
        let open = |disk: &Arc<SimulatedDisk>| state_file(disk.clone()).unwrap();
        let count = {
            let disk = SimulatedDisk::new(1);
            open(&disk).save(content(1)).unwrap();
            disk.operations()
        };
        for at in 1..=count {
            let disk = SimulatedDisk::new(at);
            disk.set_survival(Survival::NOTHING);
            disk.fail_at(at, Fault::Kill);
            let _ = state_file(disk.clone()).and_then(|mut file| file.save(content(1)));
            disk.restart();
            let read = open(&disk).get().clone();
            disk.power_cut();
            assert_eq!(*open(&disk).get(), read, "killed at {at}");
        }
    }

    #[test]
    fn content_that_counts_as_saved_on_a_full_disk_survives_a_power_failure() {
        let disk = SimulatedDisk::new(1);
        let mut file = state_file(disk.clone()).unwrap();
        let start = disk.operations();
        file.save(content(1)).unwrap();
        // The write of the watermark cannot make a save fail.
        let operations = disk.operations() - start - 1;

        // A failed save has reached the disk. The one that undoes it fails at its last operation.
        replace_file(&*disk, &file.path, &encode(&content(2), 2)).unwrap();
        disk.fail_at(disk.operations() + operations, Fault::Enospc);
        file.save(content(1)).unwrap_err();
        assert!(file.is_saved());

        disk.power_cut_losing(0..u64::MAX);
        assert_eq!(state_file(disk).unwrap().get(), &content(1));
    }

    fn bytes_of(golden: &str) -> Vec<u8> {
        let lines = golden.lines().filter(|line| line.starts_with(' '));
        lines
            .flat_map(|line| hex::decode(line.split_whitespace().last().unwrap()).unwrap())
            .collect()
    }

    #[test]
    fn the_golden_file_is_read_and_written() {
        let bytes = bytes_of(include_str!("../../../testdata/format/v3/replication-state.txt"));
        let content = Content { user: "ann".into(), ..content(2) };
        assert_eq!(encode(&content, 300), bytes);
        assert_eq!(decode(&bytes).unwrap(), (content, 300));
    }

    #[test]
    fn the_golden_files_of_earlier_versions_are_read() {
        let first = bytes_of(include_str!("../../../testdata/format/v1/replication-state.txt"));
        let second = bytes_of(include_str!("../../../testdata/format/v2/replication-state.txt"));
        assert_eq!(decode(&first).unwrap(), (content(2), 0));
        assert_eq!(decode(&second).unwrap(), (Content { user: "ann".into(), ..content(2) }, 0));
    }

    /// Such a copy made a promoted server follow its old primary again.
    #[test]
    fn an_older_copy_is_refused_until_the_operator_replaces_it() {
        let disk = SimulatedDisk::new(1);
        let mut file = state_file(disk.clone()).unwrap();
        file.save(content(1)).unwrap();
        let older = disk.visible_content(&file.path).unwrap();
        file.save(Content { follows: None, ..content(2) }).unwrap();

        replace_file(&*disk, &file.path, &older).unwrap();
        assert!(file.is_damaged());
        let refused = state_file(disk.clone()).unwrap_err().to_string();
        assert!(refused.contains("older copy") && refused.contains("echo primary"), "{refused}");

        replace_file(&*disk, &file.path, b"primary\n").unwrap();
        state_file(disk.clone()).unwrap().save(content(3)).unwrap();
        assert_eq!(state_file(disk).unwrap().get(), &content(3));
    }

    #[test]
    fn inspect_shows_everything_except_the_password() {
        let disk = SimulatedDisk::new(1);
        let mut file = state_file(disk.clone()).unwrap();
        file.save(content(1)).unwrap();
        let path = file.dir().join(STATE_FILE);
        let text = inspect(&*disk, &path).unwrap();
        assert!(text.contains("db.example:6379"), "{text}");
        assert!(text.contains("from 10") && !text.contains("tide"), "{text}");
        disk.flip_bit(&path, 300);
        let refused = inspect(&*disk, &path).unwrap_err().to_string();
        assert!(refused.contains("checksum") && refused.contains("echo primary"), "{refused}");
        // This advice used to be given for any file, and following it destroyed a log segment.
        let other = Path::new("/node/groups/1/log/1.segment");
        let refused = super::refused(other, 0, "magic bytes are wrong").to_string();
        assert!(refused.contains("not a replication state file"), "{refused}");
        assert!(!refused.contains("echo"), "{refused}");
    }

    /// A replica that had lost the file used to start as a primary and accept writes.
    #[test]
    fn a_lost_file_must_be_recreated_by_the_operator() {
        let disk = SimulatedDisk::new(1);
        let path = group_dir(dir()).join(STATE_FILE);
        let new = state_file(disk.clone()).unwrap();
        assert!(new.must_exist().unwrap_err().to_string().contains("echo primary"));
        replace_file(&*disk, &path, b"primary\n").unwrap();
        let named = state_file(disk).unwrap();
        named.must_exist().unwrap();
        assert_eq!((named.get().node, &named.get().follows), (7, &None));
    }

    #[test]
    fn every_truncation_and_every_flipped_bit_is_refused() {
        let bytes = encode(&content(2), 1);
        assert_eq!(decode(&bytes).unwrap(), (content(2), 1));
        for len in 0..bytes.len() {
            assert!(decode(&bytes[..len]).is_err(), "cut at {len}");
        }
        for bit in 0..bytes.len() * 8 {
            let mut corrupt = bytes.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert!(decode(&corrupt).is_err(), "bit {bit}");
        }
    }
}
