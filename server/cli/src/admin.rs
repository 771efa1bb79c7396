//! The server's part in `inspect`, `verify` and `repair`, whose code is in [`store_admin`].
//!
//! A server has two files that the library lacks: `replication-state` if it is standalone, and
//! `membership.json` if it is a node without the setting `join`.

use std::io::ErrorKind;
use std::path::Path;

use store_admin::{Corruption, OfflineStore, OwnFiles, Owner};
use strandline_cli_common::error::{Error, Result};
use strandline_disk::Disk;
use strandline_node::backup::{DatabaseLayout, Layout};
use strandline_replication::cluster::SlotSet;
use strandline_server::backup::refound::{self, Plan};
use strandline_server::cluster::state::{MEMBERSHIP_FILE, check_membership_file};
use strandline_server::replicaof::store::state_file;

/// The owner of a server's directory. It also accepts the directories of the library.
pub(crate) struct Server;

impl Owner for Server {
    fn admit(&self, _: &OfflineStore) -> Result<()> {
        Ok(())
    }

    fn check_files(&self, store: &OfflineStore, has_entries: bool) -> Result<OwnFiles> {
        let mut found = OwnFiles::default();
        found.corruptions.extend(check_membership(store.dir())?);

        let path = store.file(state_file::STATE_FILE);
        // The first server to open a restored directory creates the file.
        let is_missing =
            has_entries && !path.exists() && !store.is_of_node() && !store.is_restored();
        if path.is_file() {
            read_state_file(&**store.disk(), &path, &mut found)?;
        } else if is_missing && store.has_server_keyspaces() {
            let text = "the file is missing, and no server starts without it";
            let corruption = Corruption::in_file(&path, text);
            found.corruptions.push(corruption.with_remedy(state_file::remedy(&path)));
        } else if is_missing {
            found.note = Some(format!(
                "{} does not exist: an embedded store does not need it, but a server does",
                path.display()
            ));
        }

        let copy = found.pending_copy.filter(|last| *last > 0);
        found.json.insert("unfinished_full_sync".into(), copy.into());
        found.json.insert("lacks_replication_state".into(), is_missing.into());
        Ok(found)
    }

    fn inspect_replication_state(&self, disk: &dyn Disk, path: &Path) -> Result<String> {
        Ok(state_file::inspect(disk, path)?)
    }

    fn refound(&self, store: &OfflineStore, applies: bool) -> Result<Vec<String>> {
        let plan = Plan::new(&store.scratch_disk(), store.dir(), store.groups()?);
        let plan = plan.map_err(refound_failed)?;
        if applies {
            plan.apply(store.disk(), store.dir()).map_err(refound_failed)?;
        }
        Ok(describe(&plan.layout))
    }
}

fn refound_failed(error: refound::Error) -> Error {
    match error {
        refound::Error::Incomplete(reason) => Error::Wrong { reason },
        refound::Error::Store(error) => Error::Store(error),
        refound::Error::Disk(error) => Error::Log(error),
        refound::Error::Replica(error) => Error::Refused { reason: error.to_string() },
    }
}

/// Describes what a new cluster keeps and loses.
fn describe(layout: &Layout) -> Vec<String> {
    let mut lines = Vec::new();
    for (name, database) in &layout.databases {
        let ids: Vec<String> = database.groups.keys().map(u64::to_string).collect();
        lines.push(format!("database {name} keeps the keys of group {}", ids.join(", ")));
        if database.is_sharded && layout.cluster.is_none() {
            lines.extend(describe_shards(database));
        }
    }

    lines.push("writes that only other nodes have are lost".into());
    // Only a map names the old cluster.
    if layout.cluster.is_none() {
        lines.push(
            "the names of the databases, and all users, PASSWORDS and settings that were set by \
             commands are lost with the map: set requirepass in the configuration before the start"
                .into(),
        );
    }
    lines
}

/// Describes a sharded database without its map, which alone says what shards it had.
fn describe_shards(database: &DatabaseLayout) -> Vec<String> {
    let shards = database.groups.iter();
    let mut lines: Vec<String> =
        shards.map(|(id, slots)| format!("  group {id} has the slots {slots}")).collect();
    if database.groups.len() > 1 {
        lines.push(
            "  it is a GUESS that these groups belong together: if the cluster had several sharded \
             databases, this may mix their keys"
                .into(),
        );
    }

    let covered = SlotSet::from_ranges(database.groups.values().flat_map(SlotSet::ranges));
    let missing = covered.complement();
    if !missing.is_empty() {
        lines.push(format!("  any keys in the slots {missing} are MISSING from this database"));
    }
    lines
}

fn check_membership(dir: &Path) -> Result<Option<Corruption>> {
    let Err(source) = check_membership_file(dir) else { return Ok(None) };
    let path = dir.join(MEMBERSHIP_FILE);
    let corruption = if source.kind() == ErrorKind::InvalidData {
        Corruption::in_file(&path, source)
    } else {
        let error =
            strandline_wal::Error::Io { operation: "read", path: path.clone(), offset: 0, source };
        Corruption::of_store(error.into(), &path)?
    };
    Ok(Some(corruption.with_remedy(format!("move {} away, and start the node", path.display()))))
}

fn read_state_file(disk: &dyn Disk, path: &Path, found: &mut OwnFiles) -> Result<()> {
    match state_file::read(disk, path) {
        Ok(content) => {
            found.pending_copy = content.copy.map(|copy| copy.0);
            found.peer = content.follows.map(|follows| {
                format!(
                    "this is a replica of {follows}: move the directory away, start with an empty \
                     one, and run REPLICAOF {} (unless replicaof is configured; set masterauth \
                     first if the primary has a password) to get a full sync",
                    follows.as_words()
                )
            });
        }
        Err(error) => {
            let corruption = Corruption::of_store(error, path)?;
            found.corruptions.push(corruption.with_remedy(state_file::remedy(path)));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: the plan mentioned neither a missing shard, nor that it had guessed.
    #[test]
    fn a_plan_without_the_map_names_its_guess_and_the_missing_slots() {
        let plan = |shards: &[(u64, std::ops::Range<u16>)]| {
            let groups = shards.iter().map(|(id, slots)| (*id, slots.clone().collect())).collect();
            let database = DatabaseLayout { is_sharded: true, groups, ..Default::default() };
            let databases = [("default".to_owned(), database)].into();
            describe(&Layout { databases, ..Layout::standalone() }).join("\n")
        };

        let partial = plan(&[(1, 0..100), (3, 200..16384)]);
        for text in ["group 3 has the slots 200-16383", "GUESS", "slots 100-199 are MISSING"] {
            assert!(partial.contains(text), "{partial}");
        }
        let whole = plan(&[(1, 0..16384)]);
        assert!(!whole.contains("GUESS") && !whole.contains("MISSING"), "{whole}");
    }

    #[test]
    fn store_admin_knows_the_keyspaces_of_a_server() {
        assert_eq!(store_admin::SERVER_KEYSPACES, strandline_redis::state::apply::KEYSPACES);
    }
}
