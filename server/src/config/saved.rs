//! The settings that `CONFIG SET` has changed for this server, which outlast a restart.
//!
//! They are kept in the data directory, like PostgreSQL's `postgresql.auto.conf`. They are not in
//! the store, because a replica or a restored copy must not inherit `backup-to` or `masterauth`.
//!
//! The later change wins. A saved value overrides the *configured* one, which comes from the flags,
//! the environment or the file. But if the operator has since configured another value, that one
//! applies, and the saved one is forgotten. A value that is merely missing from the configuration
//! is no such change, so a start without the usual file does not bring back an old password.
//!
//! The file is JSON, so that an operator can remove a value with which the server does not start:
//!
//! ```json
//! { "version": 1, "settings": { "timeout": { "value": "60", "configured": "0" } } }
//! ```
//!
//! In a [restored](super::protection) directory, both values of `requirepass` are hashes.
//!
//! A standalone server also keeps its [`LastPassword`] there, as the optional field `password`.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use strandline_disk::{Disk, Error as DiskError, OpenMode, replace_file};
use strandline_redis::acl::REQUIREPASS;

use super::protection::{LastPassword, is_same};
use super::{Config, ConfigError, Deployment, Effect, Origin, Owner, Result, is_among, settings};

const FILE: &str = "SAVED-SETTINGS";
const VERSION: u32 = 1;
/// The size limit of the file.
const FILE_LEN_MAX: usize = 1 << 20;

/// The contents of the file.
#[derive(Serialize, Deserialize)]
pub(crate) struct SavedSettings {
    version: u32,
    settings: BTreeMap<String, Saved>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) password: Option<LastPassword>,
}

#[derive(Serialize, Deserialize)]
struct Saved {
    value: String,
    /// The configured value at the time of the `CONFIG SET`.
    configured: String,
}

/// A change of the saved settings.
pub(crate) enum Edit {
    /// Saves the present values of these settings.
    Save(Vec<&'static str>),
    /// Forgets the saved values of these settings.
    Forget(Vec<&'static str>),
    /// Records the configured password.
    Password(LastPassword),
}

impl SavedSettings {
    /// Reads the file in `dir`. Without one, nothing is saved.
    pub(crate) fn read(disk: &dyn Disk, dir: &Path) -> Result<Self> {
        let path = dir.join(FILE);
        let unreadable = |source| ConfigError::Unreadable { path: path.clone(), source };
        let mut bytes = vec![0; FILE_LEN_MAX];
        let len = match disk
            .open(&path, OpenMode::Read)
            .and_then(|file| file.read_at(&mut bytes, 0))
        {
            Ok(len) => len,
            Err(DiskError::Io { source, .. })
                if matches!(source.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) =>
            {
                return Ok(Self { version: VERSION, settings: BTreeMap::new(), password: None });
            }
            Err(DiskError::Io { source, .. }) => return Err(unreadable(source)),
            Err(error) => return Err(unreadable(io::Error::other(error))),
        };

        // The text of a parser's error can quote a password.
        let malformed = |line, problem: &str| ConfigError::Malformed {
            path: path.clone(),
            line,
            reason: format!(
                "{problem}; correct the file, or delete it to give up all changes of CONFIG SET, \
                 including a new password"
            ),
        };
        let saved: Self = serde_json::from_slice(&bytes[..len])
            .map_err(|error| malformed(error.line(), "the saved settings are corrupt"))?;
        if saved.version != VERSION {
            return Err(malformed(1, "another version of the server has saved these settings"));
        }
        Ok(saved)
    }

    /// Replaces the file in `dir` durably.
    pub(crate) fn write(&self, disk: &dyn Disk, dir: &Path) -> Result<()> {
        let path = dir.join(FILE);
        let unsaved = |reason| ConfigError::Unsaved { path: path.clone(), reason };
        let mut bytes = serde_json::to_vec_pretty(self).expect("the keys are text");
        bytes.push(b'\n');
        if bytes.len() > FILE_LEN_MAX {
            return Err(unsaved(format!("they are limited to {} MiB", FILE_LEN_MAX >> 20)));
        }
        replace_file(disk, &path, &bytes).map_err(|error| unsaved(error.to_string()))
    }

    /// Adds a value of `requirepass` unless there is one, and returns whether it has done so.
    pub(super) fn add_password(&mut self, value: String, configured: String) -> bool {
        let is_missing = !self.settings.contains_key(REQUIREPASS);
        self.settings.entry(REQUIREPASS.into()).or_insert(Saved { value, configured });
        is_missing
    }

    /// Makes an `edit` for a server that runs with `config`, and drops the superseded values.
    pub(crate) fn edit(&mut self, edit: &Edit, config: &Config) {
        self.settings.retain(|name, saved| !config.supersedes(name, saved));
        match edit {
            Edit::Save(names) => self.settings.extend(names.iter().map(|&name| {
                let value = config.get(name);
                let configured = if name == REQUIREPASS && !value.is_empty() {
                    config.last_configured_password()
                } else {
                    config.configured(name)
                };
                (name.into(), Saved { value: value.into(), configured: configured.into() })
            })),
            Edit::Password(record) => self.password = Some(record.clone()),
            Edit::Forget(names) => self.settings.retain(|name, _| !names.contains(&&**name)),
        }
    }
}

impl Config {
    /// Applies the settings that are saved in the data directory. It is called once, when all
    /// configured values have been set. Returns whether the file has superseded values.
    pub(crate) fn apply_saved(&mut self, disk: &dyn Disk) -> Result<bool> {
        self.configured = Arc::new(self.texts.clone());
        let origin = Origin::Saved(self.dir.join(FILE));
        let mut has_superseded = false;

        for (name, saved) in &SavedSettings::read(disk, &self.dir)?.settings {
            if self.supersedes(name, saved) {
                tracing::info!(
                    "{name} has a new configured value, which replaces that of CONFIG SET"
                );
                has_superseded = true;
                continue;
            }

            if name == REQUIREPASS {
                self.replaced_password.clone_from(&saved.configured);
                // The password itself is more useful than its hash: a replica can log in with it.
                if is_same(name, self.get(name), &saved.value) {
                    continue;
                }
            }

            self.set(name, &saved.value, origin.clone())?;
            match self.configured.get(&**name) {
                Some((value, from)) if *from != Origin::Default && *value != saved.value => {
                    tracing::warn!(
                        "the {name} of an earlier CONFIG SET overrides another value from {from}; \
                         to return to that, run CONFIG UNSET {name}"
                    );
                }
                _ => tracing::info!("{name} keeps the value of an earlier CONFIG SET"),
            }
        }
        Ok(has_superseded)
    }

    /// Returns what this server must save in its own directory if a `CONFIG SET` with `changes`
    /// turns these settings into the `changed` ones.
    pub(crate) fn edit_for(&self, changes: &[(String, String)], changed: &Config) -> Option<Edit> {
        // A cluster saves its settings in its map. Changing one of those on a single node is an
        // experiment, which must not leave the nodes different for good. A node has its own
        // `requirepass` only until it has a cluster.
        let is_standalone = self.deployment() == Deployment::Standalone;
        let own = settings().filter(|setting| {
            let is_own = setting.owner == Owner::Node || setting.name == "requirepass";
            (is_standalone || is_own) && setting.effect != Effect::Startup
        });

        // One setting can change another, as `appendfsync` does with `durability`.
        let is_set = |name: &&str| is_among(name, changes) || changed.get(name) != self.get(name);
        let names: Vec<_> = own.map(|setting| setting.name).filter(is_set).collect();
        (!names.is_empty()).then_some(Edit::Save(names))
    }

    /// Returns the value that the flags, the environment or the file gave a setting at start-up.
    pub(crate) fn configured(&self, name: &str) -> &str {
        self.configured.get(name).map_or_else(|| self.get(name), |(value, _)| value)
    }

    /// Returns the configured `requirepass`, or else the one that the saved value has replaced.
    pub(super) fn last_configured_password(&self) -> &str {
        match self.configured(REQUIREPASS) {
            "" => &self.replaced_password,
            password => password,
        }
    }

    /// Returns whether the operator has configured another value since this one was saved.
    fn supersedes(&self, name: &str, saved: &Saved) -> bool {
        let configured = self.configured.get(name);
        configured.is_some_and(|(value, from)| {
            *from != Origin::Default && !is_same(name, value, &saved.configured)
        })
    }
}

#[cfg(test)]
mod tests {
    use strandline_disk::SimulatedDisk;
    use strandline_disk::simulated::Fault;

    use super::*;

    const DIR: &str = "/node";

    fn start(disk: &dyn Disk, flags: &[(&'static str, &str)]) -> Result<Config> {
        let mut config = Config::default();
        for (name, value) in [("dir", DIR)].iter().chain(flags) {
            config.set(name, value, Origin::Flag(name))?;
        }
        config.apply_saved(disk)?;
        Ok(config)
    }

    fn set(disk: &dyn Disk, config: &Config, name: &str, value: &str) -> Result<()> {
        let changes = [(name.into(), value.into())];
        let changed = config.with_changes(&changes)?;
        let Some(edit) = config.edit_for(&changes, &changed) else { return Ok(()) };
        let mut saved = SavedSettings::read(disk, &config.dir)?;
        saved.edit(&edit, &changed);
        saved.write(disk, &config.dir)
    }

    fn new_disk(seed: u64) -> Arc<SimulatedDisk> {
        let disk = SimulatedDisk::new(seed);
        disk.create_dir_all(DIR.as_ref()).unwrap();
        disk
    }

    #[test]
    fn the_later_of_a_saved_and_a_configured_value_applies() {
        let disk = new_disk(1);
        let config = start(&*disk, &[("requirepass", "old")]).unwrap();
        set(&*disk, &config, "requirepass", "saved").unwrap();

        let password = |flags| start(&*disk, flags).unwrap().get("requirepass").to_owned();
        assert_eq!(password(&[("requirepass", "old")]), "saved");
        assert_eq!(password(&[]), "saved");
        assert_eq!(password(&[("requirepass", "new")]), "new");

        set(&*disk, &start(&*disk, &[]).unwrap(), "requirepass", "later").unwrap();
        assert_eq!(password(&[("requirepass", "old")]), "later");
    }

    #[test]
    fn a_node_of_a_cluster_saves_only_its_own_settings() {
        let disk = new_disk(1);
        let flags = [("cluster-enabled", "yes")];
        let config = start(&*disk, &flags).unwrap();
        set(&*disk, &config, "timeout", "5").unwrap();
        set(&*disk, &config, "backup-to", "backups").unwrap();

        let config = start(&*disk, &flags).unwrap();
        assert_eq!((config.timeout, config.get("backup-to")), (0, "backups"));
    }

    #[test]
    fn a_power_cut_keeps_every_acknowledged_change() {
        for at in 1.. {
            let disk = new_disk(at);
            let config = start(&*disk, &[]).unwrap();
            set(&*disk, &config, "timeout", "1").unwrap();
            disk.fail_at(disk.operations() + at, Fault::PowerCut);
            let is_acknowledged = set(&*disk, &config, "timeout", "2").is_ok();

            disk.clear_faults();
            disk.power_cut();
            let timeout = start(&*disk, &[]).unwrap().timeout;
            assert!(timeout == 2 || timeout == 1 && !is_acknowledged, "cut at {at}");
            if is_acknowledged {
                return;
            }
        }
    }

    #[test]
    fn the_golden_file_is_read_and_written_and_a_truncated_one_is_refused() {
        let golden = include_bytes!("../../testdata/format/v1/saved-settings.json");
        let disk = new_disk(1);
        let path = Path::new(DIR).join(FILE);
        set(&*disk, &start(&*disk, &[]).unwrap(), "backup-to", "/backups").unwrap();
        let mut written = [0; 1024];
        let len = disk.open(&path, OpenMode::Read).unwrap().read_at(&mut written, 0).unwrap();
        assert_eq!(&written[..len], golden);
        assert_eq!(start(&*disk, &[]).unwrap().get("backup-to"), "/backups");

        replace_file(&*disk, &path, &golden[..golden.len() / 2]).unwrap();
        assert!(matches!(start(&*disk, &[]), Err(ConfigError::Malformed { .. })));
    }
}
