//! The state file, which holds the vote and the committed and purged log IDs. It is replaced
//! atomically.

use std::path::{Path, PathBuf};

use openraft::RaftTypeConfig;
use openraft::type_config::alias::{LogIdOf, VoteOf};
use serde::{Deserialize, Serialize};
use strandline_disk::{Disk, OpenMode, replace_file};
use strandline_wal::record::{self, Kind};
use strandline_wal::{Error, Result};

/// The name of the file in the log's directory.
const FILE: &str = "raft-state";
/// The kind of the one record in the file.
const KIND: Kind = Kind(0x80);
/// An upper bound on the length of the file, in bytes.
const LEN_MAX: u64 = 4096;

/// The state that openraft persists besides its log entries.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(bound = "")]
pub(crate) struct State<C: RaftTypeConfig> {
    /// The most recent vote.
    pub(crate) vote: Option<VoteOf<C>>,
    /// The last entry known to be committed.
    pub(crate) committed: Option<LogIdOf<C>>,
    /// The last entry that was purged from the front of the log.
    pub(crate) purged: Option<LogIdOf<C>>,
}

impl<C: RaftTypeConfig> State<C> {
    /// Reads the state file, or returns an empty state if there is none.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Corruption`] if the file is invalid, or any error of the disk.
    pub(crate) fn read(disk: &dyn Disk, dir: &Path) -> Result<Self> {
        let path = path(dir);
        let file = match disk.open(&path, OpenMode::Read) {
            Ok(file) => file,
            Err(error) if error.is_not_found() => {
                return Ok(Self { vote: None, committed: None, purged: None });
            }
            Err(error) => return Err(error),
        };
        // After a kill, the file's last rename may not be durable yet. A vote must be durable
        // before it is acted on.
        disk.sync_dir(dir)?;
        let len = usize::try_from(file.len()?.min(LEN_MAX)).unwrap_or_default();
        let mut bytes = vec![0; len];
        let read = file.read_at(&mut bytes, 0)?;
        bytes.truncate(read);
        let corrupt = |found: String| Error::Corruption {
            path: path.clone(),
            offset: 0,
            expected: "one record with vote, committed and purged log id".into(),
            found,
        };
        let (record, _) = record::decode(&bytes).map_err(|error| corrupt(error.to_string()))?;
        if record.kind != KIND {
            return Err(corrupt(format!("a record of kind {}", record.kind.0)));
        }
        postcard::from_bytes(record.payload).map_err(|error| corrupt(error.to_string()))
    }

    /// Writes the state file durably. After an error, the file has its old or its new contents.
    pub(crate) fn write(&self, disk: &dyn Disk, dir: &Path) -> Result<()> {
        let payload = postcard::to_vec(self).expect("plain values can be encoded");
        let mut bytes = record::encode_header(KIND, &payload).to_vec();
        bytes.extend_from_slice(&payload);
        replace_file(disk, &path(dir), &bytes)
    }
}

fn path(dir: &Path) -> PathBuf {
    dir.join(FILE)
}
