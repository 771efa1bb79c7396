//! Finds and locks a stopped store for `verify` and `repair`.
//!
//! Opening creates and writes nothing. Shared locks keep other programs out until the store is
//! dropped.
//!
//! Every build must recognize the directories that it cannot check. This module therefore knows
//! some names from crates on which it need not depend, and tests compare them with the originals.

use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::{out, outln, quoted};
use strandline_disk::{Disk, RealDisk, SyncMethod, admin_program};
use strandline_engine::{
    ENTRY_HEADER_LEN, Engine, GroupId, KeyspaceId, inspect_manifest, keyspace_create_entry,
};

/// The name of the log's lock file.
const LOCK_FILE: &str = "LOCK";

/// The files of a node of a cluster, in its directory.
const MAP_FILE: &str = "cluster-map";
const MAP_LOCK_FILE: &str = "cluster-map.lock";
pub(crate) const FENCED_FILE: &str = "FENCED";
pub(crate) const RESTORED_FILE: &str = "RESTORED";

/// The files of a replica, in its group's directory.
pub(crate) const HARD_STATE_FILE: &str = "hard-state";
pub(crate) const COMMIT_POINT_FILE: &str = "commit-point";

/// The files of a server, in its directory and in its first group's.
const MEMBERSHIP_FILE: &str = "membership.json";
const REPLICATION_STATE_FILE: &str = "replication-state";

/// The file that a standalone store gets at its first backup.
const BACKUP_NAME_FILE: &str = "BACKUP-NAME";

/// The keyspaces that every server creates.
pub const SERVER_KEYSPACES: [(&str, KeyspaceId); 3] =
    [("expiry", KeyspaceId(1)), ("replies", KeyspaceId(2)), ("elements", KeyspaceId(3))];

/// The argument that selects a store.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct StoreArgs {
    /// The store's directory.
    pub(crate) dir: PathBuf,
    /// Only this group of a cluster node. The default is every group in the directory.
    #[arg(long, value_name = "ID")]
    pub(crate) group: Option<u64>,
    #[arg(skip)]
    pub(crate) scope: Scope,
}

/// The files that one report covers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Scope {
    /// One group, and the files that all groups share, such as the cluster map.
    #[default]
    Whole,
    /// One of several groups.
    Group,
    /// Only the shared files.
    Shared,
}

impl StoreArgs {
    /// Returns one selection for each report. Unless there is exactly one group, the shared files
    /// get the last. The group stays unnamed if the directory holds only the first.
    pub(crate) fn each_report(&self) -> Result<Vec<StoreArgs>> {
        let select = |group: Option<&GroupId>, scope| StoreArgs {
            dir: self.dir.clone(),
            group: group.map(|group| group.0),
            scope,
        };

        Ok(match &stored_groups(&self.dir)?[..] {
            _ if self.group.is_some() => vec![self.clone()],
            [] if lists_groups(&self.dir) => vec![select(None, Scope::Shared)],
            [] | [GroupId::FIRST] => vec![self.clone()],
            [only] => vec![select(Some(only), Scope::Whole)],
            several => {
                let groups = several.iter().map(|group| select(Some(group), Scope::Group));
                groups.chain([select(None, Scope::Shared)]).collect()
            }
        })
    }

    /// The selected group.
    pub(crate) fn group(&self) -> GroupId {
        self.group.map_or(GroupId::FIRST, GroupId)
    }

    /// Prints the report, as text under a heading or as one line of JSON.
    pub(crate) fn print(&self, as_json: bool, text: &str, mut json: serde_json::Value) {
        let is_shared = self.scope == Scope::Shared;
        json["group"] = (!is_shared).then_some(self.group().0).into();
        match (as_json, self.group) {
            (true, _) => outln!("{json}"),
            (false, None) if is_shared => out!("the node's own files:\n{text}"),
            (false, Some(group)) => out!("group {group}:\n{text}"),
            (false, None) => out!("{text}"),
        }
    }

    /// Returns a shell command that runs `subcommand` on the same store.
    pub(crate) fn command(&self, subcommand: &str) -> String {
        let group = self.group.map_or(String::new(), |group| format!(" --group {group}"));
        format!("{} {subcommand} {}{group}", admin_program(), quoted(&self.dir))
    }
}

/// One group of a store that no program has open.
#[derive(Debug)]
pub struct OfflineStore {
    dir: PathBuf,
    group: GroupId,
    scope: Scope,
    is_of_node: bool,
    disk: Arc<dyn Disk>,
    lock: Option<fs::File>,
    /// A running node locks only the logs that it has open, but always its cluster map.
    _map_lock: Option<fs::File>,
}

impl OfflineStore {
    /// Finds and locks the store. Fails if there is none, or if it is open or partly restored.
    pub(crate) fn open(args: &StoreArgs) -> Result<OfflineStore> {
        let mut store = OfflineStore::find(args)?;
        store._map_lock = lock(&store.dir.join(MAP_LOCK_FILE))?;
        store.lock = lock(&store.log().join(LOCK_FILE))?;

        // The part that has been restored is valid, and may be empty.
        Engine::refuse_incomplete_restore(&*store.disk, &store.dir)?;
        Ok(store)
    }

    /// Finds the store without locking it, to tell which kind of directory it is in.
    pub(crate) fn find(args: &StoreArgs) -> Result<OfflineStore> {
        let dir = args.dir.clone();
        let group = args.group();
        let scope = args.scope;
        let stored = stored_groups(&dir)?;
        let is_of_node =
            dir.join(MAP_FILE).exists() || stored.iter().any(|group| has_raft_files(&dir, *group));
        if scope != Scope::Shared {
            check_exists(&dir, group, &stored)?;
        }

        let disk = reading_disk(&dir)?;
        Ok(OfflineStore { dir, group, scope, is_of_node, disk, lock: None, _map_lock: None })
    }

    /// Locks the directory `dir` of a stopped store or node, whichever groups it has.
    ///
    /// # Errors
    ///
    /// If it is open, partly restored or unreadable.
    pub fn open_all(dir: &Path) -> Result<OfflineStore> {
        OfflineStore::open(&StoreArgs { dir: dir.into(), group: None, scope: Scope::Shared })
    }

    /// The directory that the user has named.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The disk that holds the directory.
    pub fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }

    /// Returns a disk that keeps all changes in memory. The log opens its segments for writing even
    /// to check them, which the real disk refuses if the directory is read-only.
    pub fn scratch_disk(&self) -> Arc<dyn Disk> {
        strandline::copy_on_write(Arc::clone(&self.disk))
    }

    /// Returns a [scratch disk](Self::scratch_disk) on which the selected group's log has the
    /// segments that a start would find.
    pub(crate) fn scratch_disk_for_log(&self) -> strandline_wal::Result<Arc<dyn Disk>> {
        let disk = self.scratch_disk();
        if self.log().is_dir() {
            strandline_wal::settle(&*disk, &self.log())?;
        }
        Ok(disk)
    }

    /// The selected group.
    pub fn group(&self) -> GroupId {
        self.group
    }

    pub(crate) fn scope(&self) -> Scope {
        self.scope
    }

    /// Lists all groups in the directory.
    ///
    /// # Errors
    ///
    /// If the directory cannot be read.
    pub fn groups(&self) -> Result<Vec<GroupId>> {
        stored_groups(&self.dir)
    }

    /// The path of a file in the group's directory.
    pub fn file(&self, name: &str) -> PathBuf {
        self.group.dir(&self.dir).join(name)
    }

    /// The directory of the log.
    pub(crate) fn log(&self) -> PathBuf {
        self.group.log_dir(&self.dir)
    }

    /// The directory of the tables and the manifest.
    pub(crate) fn state(&self) -> PathBuf {
        self.group.state_dir(&self.dir)
    }

    /// Whether a node of a cluster has used the directory. One file proves that, so that the loss
    /// of the others is noticed.
    pub fn is_of_node(&self) -> bool {
        self.is_of_node
    }

    /// Says why the node was fenced, and what to do, if it was. Such a node refuses to start.
    pub(crate) fn fence(&self) -> Option<String> {
        let path = self.dir.join(FENCED_FILE);
        let cause = path.exists().then(|| fs::read_to_string(&path).unwrap_or_default())?;
        Some(format!("this node is fenced: {}", cause.trim()))
    }

    /// Whether the directory holds the backup of a server or a cluster, and was not used since.
    pub fn is_restored(&self) -> bool {
        self.dir.join(RESTORED_FILE).exists()
    }

    /// Whether the directory has, or should have, a file that only a server can decode. A server's
    /// node without such a file is like a node of the library.
    pub fn is_of_server(&self) -> bool {
        self.dir.join(MEMBERSHIP_FILE).exists()
            || GroupId::FIRST.dir(&self.dir).join(REPLICATION_STATE_FILE).exists()
            || !self.is_of_node() && self.has_server_keyspaces()
    }

    /// Returns whether a server, rather than an embedding program, wrote this store. A server's
    /// keyspaces appear in the first log entries and later in the manifest. The store cannot be
    /// opened here, so this searches the raw bytes.
    pub fn has_server_keyspaces(&self) -> bool {
        const LEN_MAX: u64 = 64 << 10;
        let files = |dir: PathBuf| {
            fs::read_dir(dir).into_iter().flatten().flatten().map(|file| file.path())
        };
        let makes = |path: PathBuf| {
            let mut begin = Vec::new();
            let read =
                fs::File::open(path).and_then(|file| file.take(LEN_MAX).read_to_end(&mut begin));
            read.is_ok()
                && SERVER_KEYSPACES.iter().all(|(name, _)| {
                    let entry = keyspace_create_entry(name).expect("the name is valid");
                    let command = &entry[ENTRY_HEADER_LEN..];
                    begin.windows(command.len()).any(|part| part == command)
                })
        };

        let names = |path: PathBuf| {
            let text = inspect_manifest(&*self.disk, &path).unwrap_or_default();
            let mut keyspaces = SERVER_KEYSPACES.iter();
            keyspaces.all(|(name, id)| text.contains(&format!("keyspace {} {name:?} ", id.0)))
        };
        let is_table = |path: &PathBuf| path.extension().is_some_and(|end| end == "table");
        // A node need not have a replica of the selected group.
        stored_groups(&self.dir).unwrap_or_default().into_iter().any(|group| {
            files(group.log_dir(&self.dir)).any(makes)
                || files(group.state_dir(&self.dir)).filter(|path| !is_table(path)).any(names)
        })
    }

    /// Releases the shared lock, because repairing the log takes an exclusive one.
    pub(crate) fn release_log(&mut self) {
        self.lock = None;
    }

    /// Locks the log again. Returns false if a program has opened the store in the meantime.
    pub(crate) fn lock_again(&mut self) -> Result<bool> {
        match lock(&self.log().join(LOCK_FILE)) {
            Err(Error::Log(strandline_wal::Error::Locked { .. })) => return Ok(false),
            lock => self.lock = lock?,
        }
        Ok(true)
    }
}

/// Whether a file in `dir` says which groups it should have.
fn lists_groups(dir: &Path) -> bool {
    dir.join(MAP_FILE).exists() || dir.join(RESTORED_FILE).exists()
}

fn has_raft_files(dir: &Path, group: GroupId) -> bool {
    [HARD_STATE_FILE, COMMIT_POINT_FILE].iter().any(|name| group.dir(dir).join(name).exists())
}

/// Lists the groups in `dir`. A crash while a node creates a replica leaves directories without any
/// data. They do not count if the loss of a group would be noticed.
pub(crate) fn stored_groups(dir: &Path) -> Result<Vec<GroupId>> {
    // A directory that cannot be read counts, so that its check reports the error.
    let has_file = |dir: PathBuf, ending: &str| match fs::read_dir(dir) {
        Ok(files) => {
            let is_wanted =
                |name: &str| name.ends_with(ending) && !strandline_disk::is_system_file(name);
            files.flatten().any(|file| is_wanted(&file.file_name().to_string_lossy()))
        }
        Err(error) => error.kind() != std::io::ErrorKind::NotFound,
    };

    let mut stored = GroupId::stored_in(dir).map_err(Error::path("look for a store in", dir))?;
    if lists_groups(dir) {
        stored.retain(|group| {
            has_raft_files(dir, *group)
                || has_file(group.log_dir(dir), ".segment")
                || has_file(group.state_dir(dir), "")
        });
    }
    Ok(stored)
}

/// Fails unless `dir`, which has the `stored` groups, holds files of `group`.
fn check_exists(dir: &Path, group: GroupId, stored: &[GroupId]) -> Result<()> {
    let log = group.log_dir(dir);
    let has_files = log.is_dir() || group.state_dir(dir).is_dir() || has_raft_files(dir, group);
    if has_files && stored.contains(&group) {
        return Ok(());
    }

    // Report a missing or unreadable directory as such, not as one without a store.
    let found = fs::read_dir(dir).and_then(|_| log.try_exists());
    found.map_err(Error::path("look for a store in", dir))?;
    if (lists_groups(dir) || !stored.is_empty()) && !stored.contains(&group) {
        let reason = format!("{} holds no replica of group {group}", dir.display());
        return Err(Error::Refused { reason });
    }
    if group == GroupId::FIRST && dir.join(BACKUP_NAME_FILE).exists() {
        let reason = format!(
            "the files in {} are missing, but {BACKUP_NAME_FILE} shows that there was a store; \
             mount them or put them back, or restore a backup into a new directory",
            group.dir(dir).display()
        );
        return Err(Error::Wrong { reason });
    }
    let reason = format!(
        "{} holds no store: name the directory in which the store was opened, which has `groups`",
        dir.display()
    );
    Err(Error::Refused { reason })
}

/// Refuses a destination among the files of a store or of an archive. Their owner would take the
/// new files for its own, and could delete them or fail on them.
pub fn refuse_nested(destination: &Path) -> Result<()> {
    let has = |dir: &Path, names: [&str; 2]| names.iter().all(|name| dir.join(name).is_dir());
    let is_owned = |dir: &&Path| {
        let entries = || std::fs::read_dir(dir).into_iter().flatten().flatten();
        has(dir, ["backups", "heads"])
            || dir.ends_with("groups") && entries().any(|one| has(&one.path(), ["log", "state"]))
    };

    let path = std::path::absolute(destination).unwrap_or_else(|_| destination.into());
    let existing = path.ancestors().find_map(|dir| dir.canonicalize().ok()).unwrap_or_default();
    let Some(owner) = existing.ancestors().find(is_owned) else { return Ok(()) };
    let reason = format!(
        "{} is inside {}, which holds the files of a store or of its backups; choose a directory \
         outside it",
        destination.display(),
        owner.display()
    );
    Err(Error::Usage { reason })
}

/// Opens a disk for reading. Naming the sync method skips the probe, so nothing is written.
pub(crate) fn reading_disk(path: &Path) -> Result<Arc<dyn Disk>> {
    Ok(Arc::new(RealDisk::open(path, Some(SyncMethod::PortableFsync))?))
}

/// Takes a shared lock. A copied directory may lack the lock file. No program has it open in that
/// case, so the file is not created.
fn lock(path: &Path) -> Result<Option<fs::File>> {
    let file = match fs::File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(Error::path("open", path)(error)),
    };
    match strandline_disk::platform::try_lock_shared(&file) {
        Ok(true) => Ok(Some(file)),
        Ok(false) => Err(Error::Log(strandline_wal::Error::Locked { path: path.into() })),
        Err(error) => Err(Error::path("lock", path)(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_are_quoted_for_the_shell() {
        let command =
            |dir: &str| StoreArgs { dir: dir.into(), ..StoreArgs::default() }.command("repair");
        assert_eq!(command("/srv/tide"), "store-admin repair /srv/tide");
        assert_eq!(command("it's mine"), r#"store-admin repair "it's mine""#);
    }

    #[cfg(feature = "replicated")]
    #[test]
    fn the_names_are_those_of_the_replication_crates() {
        use strandline_replication::cluster;

        assert_eq!([MAP_FILE, MAP_LOCK_FILE], [cluster::MAP_FILE, cluster::MAP_LOCK_FILE]);
        assert_eq!(COMMIT_POINT_FILE, strandline_replication::COMMIT_POINT_FILE);
        assert_eq!(HARD_STATE_FILE, strandline_replication::HARD_STATE_FILE);
        assert_eq!(FENCED_FILE, strandline_node::FENCED_FILE);
    }
}
