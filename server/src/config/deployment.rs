//! The kinds of deployment, and the conditions under which a setting applies.
//!
//! Outside its [`Scope`], a setting is refused, because the server would not do what the operator
//! relies on. A setting that only tunes an unused feature has a [`Need`] instead, and causes a
//! warning, so that servers of several kinds can share one file.

use super::{Config, Effect, Result, Setting, settings};

/// Whether a server belongs to a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deployment {
    /// It belongs to no cluster. It can take part in `REPLICAOF` replication.
    Standalone,
    /// It belongs to a cluster, or waits for one.
    Cluster,
}

impl Config {
    /// Returns the kind of deployment that the settings describe.
    pub fn deployment(&self) -> Deployment {
        if self.join.is_some() || self.cluster_enabled {
            Deployment::Cluster
        } else {
            Deployment::Standalone
        }
    }

    /// Returns whether the server can have keys, and so can take backups.
    pub(crate) fn holds_data(&self) -> bool {
        !self.witness && !self.proxy_only
    }

    /// Returns the longest name of a database. A standalone server has only numbered databases.
    pub(crate) fn database_name_len_max(&self) -> usize {
        match self.deployment() {
            Deployment::Standalone => 0,
            Deployment::Cluster => 256,
        }
    }

    /// Returns the most bytes of different names that the clients may subscribe to. In a cluster,
    /// the other nodes hold a copy of them.
    pub(crate) fn channel_names_len_max(&self) -> usize {
        match self.deployment() {
            Deployment::Standalone => usize::MAX,
            Deployment::Cluster => 64 << 20,
        }
    }

    /// Returns the settings that differ from their defaults but are not used, each with the
    /// condition that it lacks, such as `with tls-port`.
    pub fn unused(&self) -> impl Iterator<Item = (&'static str, &'static str)> {
        let supported = settings().filter(|setting| setting.effect != Effect::Unsupported);
        supported.filter_map(|setting| {
            let need = setting.need.filter(|need| !(need.is_met)(self))?;
            (self.get(setting.name) != setting.default).then_some((setting.name, need.condition))
        })
    }

    /// Refuses an unsupported setting if the other settings would make Redis use it.
    pub(super) fn check_supported(&self, setting: &Setting) -> Result<()> {
        match setting.need {
            Some(need) if setting.lacks(self.get(setting.name)) && (need.is_met)(self) => {
                let reason = format!(
                    "not supported, and Redis would apply it {}. {}",
                    need.condition, setting.help
                );
                Err(self.invalid(setting.name, reason))
            }
            _ => Ok(()),
        }
    }

    /// Logs a warning for each of the [unused](Self::unused) settings, unless `before` had it too.
    pub fn warn_about_unused(&self, before: &Config) {
        let known: Vec<_> = before.unused().collect();
        for (name, condition) in self.unused().filter(|unused| !known.contains(unused)) {
            tracing::warn!("{name} is ignored: it applies only {condition}");
        }
    }
}

/// For each deployment to which a setting does not apply, the reason that the operator is given.
#[derive(Clone, Copy, Debug)]
pub(super) struct Scope {
    standalone: Option<&'static str>,
    cluster: Option<&'static str>,
}

impl Scope {
    pub(super) const ANY: Scope = Scope { standalone: None, cluster: None };

    pub(super) const CLUSTER: Scope = Scope {
        standalone: Some("it applies only to a node of a cluster: set join too"),
        cluster: None,
    };

    pub(super) const REPLICAOF: Scope =
        Scope::standalone("it does not apply to a node of a cluster, which commits on a majority");

    pub(super) const REPLICAOF_TLS: Scope = Scope::standalone(
        "it applies only to REPLICAOF; use cluster-tls-cert between cluster nodes",
    );

    pub(super) const REPLICAOF_ADDRESS: Scope =
        Scope::standalone("it applies only to REPLICAOF; use cluster-announce-ip");

    const fn standalone(reason: &'static str) -> Scope {
        Scope { standalone: None, cluster: Some(reason) }
    }

    /// Returns why the setting must keep its default in `deployment`, or `None` if it applies.
    pub(super) fn refusal(self, deployment: Deployment) -> Option<&'static str> {
        match deployment {
            Deployment::Standalone => self.standalone,
            Deployment::Cluster => self.cluster,
        }
    }
}

/// A condition without which a setting is not used.
#[derive(Clone, Copy, Debug)]
pub(super) struct Need {
    /// Completes "it applies only".
    condition: &'static str,
    is_met: fn(&Config) -> bool,
}

impl Need {
    pub(super) const STANDALONE: Need =
        Need::new("to a standalone server", |config| config.deployment() == Deployment::Standalone);
    pub(super) const CLUSTER: Need =
        Need::new("to a node of a cluster", |config| config.deployment() != Deployment::Standalone);
    pub(super) const TLS_PORT: Need = Need::new("with tls-port", |config| config.tls_port != 0);
    pub(super) const TLS: Need = Need::new("with tls-port or tls-replication", |config| {
        config.tls_port != 0 || config.tls_replication
    });
    pub(super) const UNIX_SOCKET: Need =
        Need::new("with unixsocket", |config| config.unixsocket.is_some());
    pub(super) const BACKUP_TO: Need =
        Need::new("with backup-to", |config| config.backup_to.is_some());

    pub(super) const fn new(condition: &'static str, is_met: fn(&Config) -> bool) -> Need {
        Need { condition, is_met }
    }
}

#[cfg(test)]
mod tests {
    use crate::fixture::config;

    #[test]
    fn a_setting_is_refused_where_it_does_not_apply() {
        let deployments = ["port=1", "join=a:1", "cluster-enabled=yes"];
        for (setting, expected) in [
            ("replicaof=a 1", [true, false, false]),
            ("tls-replication=yes", [true, false, false]),
            ("replica-announce-port=1", [true, false, false]),
            ("route=chain", [false, true, true]),
            ("witness=yes", [false, true, true]),
            ("cluster-port=1", [false, true, true]),
        ] {
            let is_valid = |base| config(&format!("{base},{setting}")).validate().is_ok();
            assert_eq!(deployments.map(is_valid), expected, "{setting}");
        }
    }

    #[test]
    fn a_setting_is_reported_until_its_need_is_met() {
        for (settings, expected) in [
            ("tls-cert-file=a", "tls-cert-file"),
            ("tls-cert-file=a,tls-port=1", ""),
            ("tls-key-file=a,tls-auth-clients=no,tls-replication=yes", "tls-auth-clients"),
            ("durability=memory,masterauth=a,groups-per-node=2", "groups-per-node"),
            (
                "durability=memory,masterauth=a,groups-per-node=2,cluster-enabled=yes",
                "durability masterauth",
            ),
            ("backup-every=1h,unixsocketperm=770", "unixsocketperm backup-every"),
        ] {
            let unused: Vec<_> = config(settings).unused().map(|(name, _)| name).collect();
            assert_eq!(unused.join(" "), expected, "{settings}");
        }
    }
}
