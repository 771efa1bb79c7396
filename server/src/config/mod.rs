//! The server's settings and their sources.
//!
//! Later sources override earlier ones: the defaults, a file, the environment, the flags and
//! `CONFIG SET`, for this node or for its cluster. Each value is stored as normalized text together
//! with its [`Origin`], so an error can name the line, variable or flag to fix. An unknown name is
//! an error, because a typo must not silently select a default.
//!
//! Other code never looks a setting up by name. It reads the typed fields of [`Values`], such as
//! `config.tls_port`, which are parsed from the text whenever that changes.

pub(crate) mod backup_url;
mod deployment;
mod file;
pub mod logging;
mod output_limits;
pub mod protection;
mod replicated;
mod saved;
mod settings;
mod target;
#[cfg(test)]
mod tests;
mod typed;
mod users;
mod value;

use std::collections::HashMap;
use std::fmt;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use strandline_client::{NameCheck, Tls, TlsError, TlsFiles};
use strandline_engine::VALUE_LEN_MAX;
use strandline_node::{Secret, TlsStage};

pub use deployment::Deployment;
pub use output_limits::{OutputLimit, OutputLimits};
pub(crate) use saved::{Edit, SavedSettings};
pub use settings::{Effect, Owner, SECTIONS, Section, Setting, Values, settings};
pub use target::Target;
pub use typed::{
    AuthClients, DebugAccess, LogFormat, LogLevel, Notified, Permissions, Rates, Share,
};
pub(crate) use value::is_in_host;
pub use value::{Kind, parse_interval, split_address};

/// The prefix of environment variables that hold settings.
pub const ENV_PREFIX: &str = "STRANDLINE_";
/// The least `proto-max-bulk-len`, as in Redis.
const BULK_LEN_MIN: usize = 1 << 20;
/// The maximum nesting of `include`, which also ends a cycle.
const INCLUDE_DEPTH_MAX: usize = 8;
/// Reading stops after this many errors, because the file is probably of another kind.
const ERRORS_MAX: usize = 100;
/// The smallest memory budget with which a node can work.
const BUDGET_MIN: u64 = 16 << 20;
/// The largest default budget without a cgroup limit. More memory is better left to the page cache.
const UNLIMITED_BUDGET_MAX: u64 = 1 << 30;

/// The settings without which the data would silently be open, or have no backups.
const PROTECTIVE: [&str; 7] =
    ["requirepass", "aclfile", "user", "rename-command", "include", "backup-to", "backup-key-file"];

/// The source of a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// The built-in default.
    Default,
    /// A configuration file.
    File {
        /// The path of the file.
        path: PathBuf,
        /// The line number, starting at 1.
        line: usize,
    },
    /// The environment variable with this name.
    Environment(String),
    /// The flag of the setting with this name.
    Flag(&'static str),
    /// `CONFIG SET` on the running server.
    Command,
    /// `CONFIG SET` before a restart, which is saved in this file.
    Saved(PathBuf),
    /// `CONFIG SET` for the whole cluster.
    Cluster,
}

impl fmt::Display for Origin {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Origin::Default => out.write_str("default"),
            Origin::File { path, line } => write!(out, "{} line {line}", path.display()),
            Origin::Environment(name) => write!(out, "environment variable {name}"),
            Origin::Flag(name) => write!(out, "flag --{name}"),
            Origin::Command => out.write_str("CONFIG SET"),
            Origin::Saved(path) => write!(out, "CONFIG SET, saved in {}", path.display()),
            Origin::Cluster => out.write_str("the cluster's settings"),
        }
    }
}

/// The reason why settings are rejected.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// No setting has this name.
    #[error("{origin}: there is no setting {name}; see `strandline serve --help`")]
    Unknown {
        /// The unknown name.
        name: String,
        /// The source of the name.
        origin: Origin,
    },
    /// The value is invalid or unsupported, or conflicts with another setting.
    #[error("{origin}: {name} cannot be '{value}': {expected}")]
    Invalid {
        /// The name of the setting.
        name: &'static str,
        /// The rejected value. It is empty for a password.
        value: String,
        /// The reason, or the values that would be accepted.
        expected: String,
        /// The source of the value.
        origin: Origin,
    },
    /// `CONFIG SET` cannot change this setting.
    #[error("{name} cannot be changed while the server runs: restart it")]
    Fixed {
        /// The name of the setting.
        name: &'static str,
    },
    /// A file has a syntax error.
    #[error("{} line {line}: {reason}", path.display())]
    Malformed {
        /// The path of the file.
        path: PathBuf,
        /// The line number, starting at 1.
        line: usize,
        /// The description of the error.
        reason: String,
    },
    /// A file cannot be read.
    #[error("cannot read {}: {source}", path.display())]
    Unreadable {
        /// The path of the file.
        path: PathBuf,
        /// The I/O error.
        source: std::io::Error,
    },
    /// A `CONFIG SET` cannot be made to outlast a restart.
    #[error("cannot save the settings in {}: {reason}", path.display())]
    Unsaved {
        /// The path of the file.
        path: PathBuf,
        /// The description of the error.
        reason: String,
    },
    /// There are two or more errors, none of them of this kind.
    #[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
    Several(Vec<ConfigError>),
}

impl ConfigError {
    /// Runs all steps and returns all their errors, so that one edit can correct everything.
    ///
    /// # Errors
    ///
    /// The only error, or [`ConfigError::Several`].
    pub fn collect(steps: impl Iterator<Item = Result<()>>) -> Result<()> {
        let errors = steps.filter_map(Result::err).flat_map(|error| match error {
            ConfigError::Several(errors) => errors,
            error => vec![error],
        });
        let mut errors: Vec<ConfigError> = errors.take(ERRORS_MAX).collect();
        match errors.len() {
            0 => Ok(()),
            1 => Err(errors.remove(0)),
            _ => Err(ConfigError::Several(errors)),
        }
    }
}

/// The result of reading settings.
pub type Result<T> = std::result::Result<T, ConfigError>;

/// Old names that Redis still accepts and Valkey's new ones, with the name that each has here.
pub const OLD_NAMES: [(&str, &str); 22] = [
    ("aof_rewrite_cpulist", "aof-rewrite-cpulist"),
    ("bgsave_cpulist", "bgsave-cpulist"),
    ("bio_cpulist", "bio-cpulist"),
    ("server_cpulist", "server-cpulist"),
    ("commandlog-execution-slower-than", "slowlog-log-slower-than"),
    ("commandlog-slow-execution-max-len", "slowlog-max-len"),
    ("availability-zone", "zone"),
    ("primaryauth", "masterauth"),
    ("primaryuser", "masteruser"),
    ("repl-ping-slave-period", "repl-ping-replica-period"),
    ("slave-announce-ip", "replica-announce-ip"),
    ("slave-announce-port", "replica-announce-port"),
    ("slave-ignore-maxmemory", "replica-ignore-maxmemory"),
    ("slave-lazy-flush", "replica-lazy-flush"),
    ("cluster-slave-no-failover", "cluster-replica-no-failover"),
    ("cluster-slave-validity-factor", "cluster-replica-validity-factor"),
    ("slaveof", "replicaof"),
    ("min-slaves-to-write", "min-replicas-to-write"),
    ("min-slaves-max-lag", "min-replicas-max-lag"),
    ("slave-read-only", "replica-read-only"),
    ("slave-serve-stale-data", "replica-serve-stale-data"),
    ("slave-priority", "replica-priority"),
];

/// Finds a setting by its current or old name, ignoring case.
pub fn find(name: &str) -> Option<&'static Setting> {
    let old = OLD_NAMES.iter().find(|(old, _)| old.eq_ignore_ascii_case(name));
    let name = old.map_or(name, |(_, name)| name);
    settings().find(|setting| setting.name.eq_ignore_ascii_case(name))
}

/// Returns whether the names and values in `changes` set the setting with exactly this `name`.
pub(crate) fn is_among(name: &str, changes: &[(String, String)]) -> bool {
    changes.iter().any(|(changed, _)| find(changed).is_some_and(|setting| setting.name == name))
}

/// Returns whether a setting has this name.
pub fn is_setting(name: &str) -> bool {
    find(name).is_some()
}

/// Returns whether logs and the list of processes must not show the value of this setting.
pub fn is_secret(name: &str) -> bool {
    // The rules of `user` can contain passwords, and a command's new name is a secret.
    find(name).is_some_and(|setting| {
        matches!(setting.kind, Kind::Secret) || matches!(setting.name, "user" | "rename-command")
    })
}

/// All settings. It dereferences to their [`Values`].
#[derive(Clone)]
pub struct Config {
    texts: HashMap<&'static str, (String, Origin)>,
    /// The `texts` at start-up, before any [saved] value was applied.
    configured: Arc<HashMap<&'static str, (String, Origin)>>,
    /// The configured `requirepass` at the time when its saved value was set.
    replaced_password: String,
    values: Values,
    definitions: users::Definitions,
    include_depth: usize,
    /// The settings for which the cluster has a value.
    replicated: HashMap<&'static str, replicated::Replicated>,
}

impl Deref for Config {
    type Target = Values;

    fn deref(&self) -> &Values {
        &self.values
    }
}

impl fmt::Debug for Config {
    // The values are omitted because some are passwords.
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Config").finish_non_exhaustive()
    }
}

impl Default for Config {
    fn default() -> Self {
        let default = |setting: &Setting| (setting.name, (setting.default.into(), Origin::Default));
        let texts: HashMap<_, (String, Origin)> = settings().map(default).collect();
        Self {
            values: Values::parse(|name| &texts[name].0),
            texts,
            configured: Arc::default(),
            replaced_password: String::new(),
            definitions: Default::default(),
            include_depth: 0,
            replicated: HashMap::new(),
        }
    }
}

impl Config {
    /// Applies the file at `path`, if any, and then `environment` to the defaults.
    ///
    /// # Errors
    ///
    /// Returns the errors in both sources.
    pub fn load(
        path: Option<&Path>,
        environment: impl Iterator<Item = (String, String)>,
    ) -> Result<Self> {
        let mut config = Self::default();
        let from_file = path.map_or(Ok(()), |path| config.read_file(path));
        ConfigError::collect([from_file, config.apply_environment(environment)].into_iter())?;
        Ok(config)
    }

    fn read_file(&mut self, path: &Path) -> Result<()> {
        self.apply_file(path, &file::read_text(path)?)
    }

    fn apply_file(&mut self, path: &Path, text: &str) -> Result<()> {
        ConfigError::collect(file::parse(path, text).into_iter().map(|assignment| {
            let applied = assignment.and_then(|file::Assignment { name, value, line }| {
                self.set(&name, &value, Origin::File { path: path.to_path_buf(), line })
            });
            applied.map_err(|error| file::name_invisible(error, path, text))
        }))
    }

    fn apply_environment(
        &mut self,
        environment: impl Iterator<Item = (String, String)>,
    ) -> Result<()> {
        let mut variables: Vec<_> = environment.collect();
        // The environment has no order. An included file comes first, so the others override it.
        variables.sort_by_key(|(name, _)| (!name.ends_with("_INCLUDE"), name.clone()));
        ConfigError::collect(variables.into_iter().map(|(variable, value)| {
            let Some(name) = variable.strip_prefix(ENV_PREFIX) else { return Ok(()) };
            let name = name.to_lowercase().replace('_', "-");
            // The command line reads STRANDLINE_CONFIG itself, and STRANDLINE_TEST_* is for tests.
            if name != "config" && !name.starts_with("test-") && !is_service_link(&name, &value) {
                self.set(&name, &value, Origin::Environment(variable))?;
            }
            Ok(())
        }))
    }

    /// Sets one setting.
    ///
    /// # Errors
    ///
    /// Fails if the name is unknown, or the value is invalid or unsupported.
    pub fn set(&mut self, name: &str, value: &str, origin: Origin) -> Result<()> {
        let Some(setting) = find(name) else {
            // A password may follow the name without a space.
            let is_in_name = |letter: char| letter.is_alphanumeric() || "-_.".contains(letter);
            let name = match name.split_once(|letter| !is_in_name(letter)) {
                Some((start, _)) if origin != Origin::Command => format!("{start}..."),
                _ => name.to_owned(),
            };
            return Err(ConfigError::Unknown { name, origin });
        };
        let shown = if is_secret(name) { "(redacted)" } else { value };
        let invalid = |expected| ConfigError::Invalid {
            name: setting.name,
            value: String::from_utf8_lossy(&backup_url::redact(shown.as_bytes())).into_owned(),
            expected,
            origin: origin.clone(),
        };

        if let Origin::Environment(_) = origin
            && value.contains(char::REPLACEMENT_CHARACTER)
        {
            return Err(invalid("it must be UTF-8".into()));
        }
        if value.trim().is_empty() && !self.may_be_empty(setting, &origin) {
            let reason = "it is empty, as if a shell variable were not set; give it a value, or \
                          leave it out here and in the file";
            return Err(invalid(reason.into()));
        }

        let mut value = setting.kind.normalize(value).map_err(invalid)?;
        // One with a need depends on settings that may follow, so `validate` decides about it.
        if setting.lacks(&value) && setting.need.is_none() {
            return Err(invalid(format!("not supported. {}", setting.help)));
        }

        match (setting.name, value.as_str()) {
            ("include" | "listen" | "user" | "rename-command", "") => return Ok(()),
            // An unset shell variable must not turn a node of a cluster into a standalone server.
            ("join", "") if matches!(origin, Origin::Flag(_) | Origin::Environment(_)) => {
                return Err(invalid("it must list the nodes of the cluster".into()));
            }
            ("dir", "") => return Err(invalid("it must name a directory".into())),
            ("user", text) => {
                if let Origin::File { path, .. } = &origin {
                    self.definitions.note_password(path, text);
                }
                return self.definitions.add_user(text).map_err(invalid);
            }
            ("rename-command", text) => return self.definitions.add_rename(text).map_err(invalid),
            ("client-output-buffer-limit", text) => {
                let expected = "it must be normal, replica or pubsub, two sizes and seconds";
                let limits = self.client_output_buffer_limit.with(text);
                value = limits.ok_or_else(|| invalid(expected.into()))?.to_string();
            }
            ("proto-max-bulk-len", text) => {
                let len = text.parse().ok().filter(|len| *len >= BULK_LEN_MIN);
                let len: usize = len.ok_or_else(|| invalid("it must be at least 1mb".into()))?;
                // Existing files have Redis's 512 MiB. `CONFIG GET` shows the limit that applies.
                value = len.min(VALUE_LEN_MAX).to_string();
            }
            ("tls-protocols", text) => {
                let expected = "it must be versions of TLS, and include TLSv1.2 or TLSv1.3";
                value = offered_tls_versions(text).ok_or_else(|| invalid(expected.into()))?;
            }
            ("replica-announce-ip", host) if host.len() > 253 || !host.chars().all(is_in_host) => {
                return Err(invalid("it must be a host name or an IP address".into()));
            }
            ("include", _) if self.include_depth == INCLUDE_DEPTH_MAX => {
                return Err(invalid("includes are nested too deeply; is there a cycle?".into()));
            }
            ("include", path) => return self.include(path),
            ("listen", address) => {
                let (host, port) = split_address(address).expect("the address is normalized");
                self.set("port", &port.to_string(), origin.clone())?;
                return self.set("bind", host, origin);
            }
            // This setting can strengthen durability, but only `durability` can weaken it.
            ("appendfsync", "always") => self.set("durability", "disk", origin.clone())?,
            _ => {}
        }

        self.texts.insert(setting.name, (value, origin));
        self.values = Values::parse(|name| &self.texts[name].0);
        Ok(())
    }

    /// Returns whether an empty value from `origin` can be meant. A flag or a variable is often
    /// empty by accident, which must not turn a protection off.
    fn may_be_empty(&self, setting: &Setting, origin: &Origin) -> bool {
        let (present, from) = &self.texts[setting.name];
        let overrides = !present.is_empty() && *from != Origin::Default;
        match origin {
            Origin::Flag(_) | Origin::Environment(_) if PROTECTIVE.contains(&setting.name) => false,
            // This ends the replacement of a secret.
            _ if setting.name == "cluster-other-secret-file" => true,
            Origin::Environment(_) => !overrides,
            // Scripts for Redis turn these off with an empty flag.
            Origin::Flag("logfile" | "pidfile" | "unixsocket") => true,
            Origin::Flag(_) => !overrides || !matches!(setting.kind, Kind::Path | Kind::Secret),
            _ => true,
        }
    }

    fn include(&mut self, pattern: &str) -> Result<()> {
        let paths = file::included(pattern)?;
        self.include_depth += 1;
        let result = ConfigError::collect(paths.iter().map(|path| self.read_file(path)));
        self.include_depth -= 1;
        result
    }

    /// Returns a copy with the changes of a `CONFIG SET` applied.
    ///
    /// # Errors
    ///
    /// Fails if any change is invalid or needs a restart.
    pub fn with_changes(&self, changes: &[(String, String)]) -> Result<Config> {
        let mut changed = self.clone();
        for (name, value) in changes {
            match find(name) {
                Some(setting) if setting.effect == Effect::Startup => {
                    // Tools write back the values that they have read, which is not a change.
                    if setting.kind.normalize(value).as_deref() != Ok(self.get(setting.name)) {
                        return Err(ConfigError::Fixed { name: setting.name });
                    }
                }
                _ => changed.set(name, value, Origin::Command)?,
            }
        }
        changed.validate()?;
        Ok(changed)
    }

    /// Checks the settings against each other, so that none is silently ignored.
    ///
    /// # Errors
    ///
    /// Returns all unsupported settings, or else the first conflict.
    pub fn validate(&self) -> Result<()> {
        ConfigError::collect(settings().map(|setting| self.check_supported(setting)))?;

        let is_changed = |name| find(name).is_some_and(|one| self.get(name) != one.default);
        let deployment = self.deployment();
        for setting in settings() {
            if let Some(reason) = setting.scope.refusal(deployment)
                && is_changed(setting.name)
            {
                return Err(self.invalid(setting.name, reason));
            }
        }

        if self.witness && self.proxy_only {
            let reason = "a proxy has no replicas, so it cannot be a witness";
            return Err(self.invalid("proxy-only", reason));
        }
        if is_changed("cluster-other-secret-file") && !is_changed("cluster-secret-file") {
            return Err(self.invalid("cluster-other-secret-file", "set cluster-secret-file too"));
        }
        if is_changed("cluster-tls-stage") && !is_changed("cluster-tls-cert") {
            return Err(self.invalid("cluster-tls-stage", "remove it, or set cluster-tls-cert too"));
        }
        // A restarted node does not vote for one minimal election timeout. That must cover the
        // lease of any leader.
        if self.leases && is_changed("election-ms") {
            return Err(self.invalid("election-ms", "it must be 150, or leases no"));
        }
        if (1..BUDGET_MIN).contains(&self.maxmemory) {
            return Err(self.invalid("maxmemory", "it must be 0 or at least 16mb"));
        }
        let share_max = self.memory_budget() / 2;
        if self.bytes_of(self.cache_bytes) as u64 > share_max {
            let reason =
                format!("it exceeds half of the budget, {share_max} bytes: raise maxmemory");
            return Err(self.invalid("cache-bytes", reason));
        }
        Ok(())
    }

    /// Returns whether clients reach this node over TCP only with TLS.
    pub fn is_tls_only(&self) -> bool {
        self.port == 0 && self.tls_port != 0
    }

    /// Reads the files with which this node connects to another server's TLS port. It is called for
    /// each connection, so that renewed certificates are used.
    pub(crate) fn outgoing_tls(&self) -> std::result::Result<Tls, TlsError> {
        let files = TlsFiles {
            authorities: self.tls_ca_cert_file.as_deref(),
            certificate: self.tls_cert_file.as_deref(),
            key: self.tls_key_file.as_deref(),
        };
        let names = match self.deployment() {
            _ if !self.tls_verify_hostname => NameCheck::Off,
            // A node connects only to the nodes of its cluster, whose addresses can change.
            #[cfg(feature = "tls")]
            Deployment::Cluster => NameCheck::HostOr(strandline_node::transport::tls::NODE_NAME),
            _ => NameCheck::Host,
        };
        Tls::load(files, names)
    }

    /// Returns whether the nodes authenticate each other, with a secret or with certificates.
    pub(crate) fn authenticates_peers(&self) -> bool {
        let requires_tls =
            self.cluster_tls_cert.is_some() && self.cluster_tls_stage == TlsStage::Complete;
        self.cluster_secret_file.is_some() || requires_tls
    }

    /// Reads the secret with which the nodes authenticate each other, if there is one.
    pub(crate) fn cluster_secret(&self) -> strandline_node::Result<Option<Secret>> {
        let load = |path: &Option<PathBuf>| path.as_deref().map(Secret::load).transpose();
        Ok(match (load(&self.cluster_secret_file)?, load(&self.cluster_other_secret_file)?) {
            (Some(secret), Some(other)) => Some(secret.also_accepting(other)),
            (secret, _) => secret,
        })
    }

    /// Reads the key that encrypts the backups, if there is one.
    pub(crate) fn backup_key(&self) -> strandline_backup::Result<Option<strandline_backup::Key>> {
        self.backup_key_file.as_deref().map(strandline_node::backup::read_key).transpose()
    }

    /// Returns the history that the scheduled backups keep.
    pub(crate) fn backup_retention(&self) -> strandline_backup::Retention {
        strandline_backup::Retention { every: self.backup_every, keep: self.backup_keep }
    }

    /// Builds the error that rejects the current value of a setting.
    pub fn invalid(&self, name: &str, reason: impl Into<String>) -> ConfigError {
        let setting = find(name).expect("the setting is in the table");
        let value = if matches!(setting.kind, Kind::Secret) { "" } else { self.get(name) };
        let value = value.to_owned();
        let origin = self.texts[name].1.clone();
        ConfigError::Invalid { name: setting.name, value, expected: reason.into(), origin }
    }

    /// Returns the normal form of the setting with exactly this name.
    pub(crate) fn get(&self, name: &str) -> &str {
        &self.texts[name].0
    }

    /// Returns the size of a part of the [memory budget](Self::memory_budget).
    pub fn bytes_of(&self, share: Share) -> usize {
        let bytes = match share {
            Share::Bytes(bytes) => bytes,
            Share::Percent(percent) => self.memory_budget() / 100 * percent,
        };
        usize::try_from(bytes).unwrap_or(usize::MAX)
    }

    /// Returns the paths from which Redis would load its data with these settings.
    pub fn redis_files(&self) -> impl Iterator<Item = PathBuf> {
        let names = ["dbfilename", "appendfilename", "appenddirname"].map(|name| self.get(name));
        names.into_iter().filter(|name| !name.is_empty()).map(|name| self.dir.join(name))
    }

    /// Returns the node-wide memory budget in bytes: `maxmemory`, or its default.
    ///
    /// The default is half of the cgroup limit. The other half is for the page cache, thread stacks
    /// and allocator overhead. Without a limit the machine may be shared, so it is a quarter of the
    /// physical memory, up to 1 GiB.
    pub fn memory_budget(&self) -> u64 {
        use strandline_node::memory;
        let default = || match memory::cgroup_limit() {
            Some(limit) => limit / 2,
            None => (memory::total().unwrap_or(u64::MAX) / 4).min(UNLIMITED_BUDGET_MAX),
        };
        match self.maxmemory {
            0 => default().max(BUDGET_MIN),
            bytes => bytes,
        }
    }

    /// Returns the bytes of the budget that are left for the engine's memtables, block cache and
    /// WAL buffers. It is at least a quarter, because the buffer limits are rarely reached and may
    /// be set high.
    pub fn engine_memory(&self) -> usize {
        let budget = usize::try_from(self.memory_budget()).unwrap_or(usize::MAX);
        let others = [self.cache_bytes, self.maxmemory_clients, self.in_flight_bytes_max];
        let sizes = others.into_iter().map(|share| self.bytes_of(share));
        sizes.fold(budget, usize::saturating_sub).max(budget / 4)
    }

    /// Returns the name, value and origin of every setting, in table order.
    pub fn all(&self) -> impl Iterator<Item = (&'static str, String, &Origin)> {
        let directives = ["include", "listen", "user", "rename-command"];
        let stored = settings().filter(move |setting| !directives.contains(&setting.name));
        stored.map(|setting| {
            // Tools read these two to learn how durable writes are, so report the truth.
            let value = match (setting.name, self.get("durability")) {
                ("appendonly", _) => "yes",
                ("appendfsync", "disk") => "always",
                ("appendfsync", _) => "everysec",
                (name, _) => self.get(name),
            };
            (setting.name, value.to_owned(), &self.texts[setting.name].1)
        })
    }

    /// Returns the names of the settings that were given but have no effect.
    pub fn without_effect(&self) -> Vec<&'static str> {
        let accepted = settings().filter(|setting| {
            let is_idle =
                setting.lacks(self.get(setting.name)) && self.check_supported(setting).is_ok();
            setting.effect == Effect::None || is_idle
        });
        let names = accepted.map(|setting| setting.name);
        names.filter(|name| self.texts[name].1 != Origin::Default).collect()
    }
}

/// Returns the supported versions in a value of `tls-protocols`, or `None` if it is invalid or has
/// none of them. As in Redis, an empty value stands for the default.
fn offered_tls_versions(text: &str) -> Option<String> {
    const VERSIONS: [&str; 4] = ["TLSv1", "TLSv1.1", "TLSv1.2", "TLSv1.3"];
    let known =
        |word: &str| VERSIONS.into_iter().find(|version| version.eq_ignore_ascii_case(word));
    let named: Vec<_> = text.split_whitespace().map(known).collect::<Option<_>>()?;

    let mut offered = VERSIONS[2..].to_vec();
    offered.retain(|version| named.is_empty() || named.contains(version));
    (!offered.is_empty()).then(|| offered.join(" "))
}

/// Returns whether a variable is one that Kubernetes and Docker inject for a service whose name
/// starts with "strandline", such as `STRANDLINE_PORT=tcp://10.0.0.1:6379`.
fn is_service_link(name: &str, value: &str) -> bool {
    let has_protocol = name.contains("-tcp") || name.contains("-udp");
    name.contains("service-host")
        || name.contains("service-port")
        || (name.contains("port-") && has_protocol)
        || (name.ends_with("port") && (value.starts_with("tcp://") || value.starts_with("udp://")))
}
