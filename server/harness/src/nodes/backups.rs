//! Schedules backups, and replaces the cluster with what they hold.

use std::path::PathBuf;
use std::time::Duration;

use strandline_cli_common::error::Error;
use strandline_cli_common::program;

use super::{Administration, Nodes, remove_dir};

impl Nodes<'_> {
    /// Turns scheduled backups on, in the running nodes and in those that start later.
    pub(crate) fn start_backups(&mut self, every: Duration) -> Result<(), String> {
        let every = format!("{}s", every.as_secs());
        let target = self.backups().display().to_string();
        for (name, value) in
            [("backup-every", &*every), ("backup-keep", "1"), ("backup-to", &target)]
        {
            self.settings.extend([format!("--{name}"), value.into()]);
            for id in self.ids() {
                let reply = self.ask_words(id, &["CONFIG", "SET", name, value])?;
                if !reply.is_ok() {
                    return Err(format!("node {id} answers CONFIG SET {name} with {reply:?}"));
                }
            }
        }
        Ok(())
    }

    /// Checks that every node reports all writes before this Unix time as archived.
    pub(crate) fn check_archived(&self, time: u64) -> Result<(), String> {
        for id in self.ids() {
            let archived = self.info(id, "backup_archived_time")?.parse().unwrap_or(0);
            if archived < time {
                let error = self.info(id, "backup_last_error").unwrap_or_default();
                return Err(format!("node {id} has archived until {archived}, not {time} {error}"));
            }
        }
        Ok(())
    }

    /// Deletes all nodes, and starts to restore the directory of the only founder of a new cluster.
    /// Returns its id.
    pub(crate) fn restore(&mut self) -> Result<(u64, Administration), Error> {
        let ids = self.ids();
        for id in &ids {
            self.kill(*id)?;
        }
        for id in &ids[1..] {
            self.discard(*id)?;
        }

        self.settings.clear();
        self.announce(None);
        Ok((ids[0], self.restore_node(ids[0])?))
    }

    /// Starts to take a backup of a node, in place of all earlier backups.
    pub(crate) fn back_up(&self, id: u64) -> Result<Administration, Error> {
        if self.backups().exists() {
            remove_dir(self.backups())?;
        }
        let words = format!("backup create --node {} --to", self.address(id));
        self.spawn(program()?, words.split(' ').map(PathBuf::from).chain([self.backups()]))
    }

    /// Starts to replace the directory of a node that is down with the latest backup.
    pub(crate) fn restore_node(&mut self, id: u64) -> Result<Administration, Error> {
        self.wipe(id)?;
        self.spawn(program()?, ["restore".into(), self.backups(), self.dir(id)])
    }

    fn backups(&self) -> PathBuf {
        self.sandbox.path().join("backups")
    }
}
