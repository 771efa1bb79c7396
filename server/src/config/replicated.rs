//! Applies the cluster-wide settings on top of this node's own.
//!
//! 1. Whenever the cluster stores a value for a setting, that value replaces the node's. This
//!    happens even if the cluster stores the same value again.
//! 2. `CONFIG SET` on the client port can override it on this node, until the cluster next stores
//!    the setting or the node restarts.
//! 3. When the cluster's value is removed, the node returns to the value that it had before.

use strandline_redis::acl::{REQUIREPASS, StoredSetting, StoredSettings};

use super::{Config, Origin, Owner, Values, protection, settings};

/// A setting for which the cluster has a value.
#[derive(Clone)]
pub(super) struct Replicated {
    stored: StoredSetting,
    /// The value that this node had before.
    own: (String, Origin),
}

/// Returns the names of the settings that can have a value for the whole cluster.
fn names() -> impl Iterator<Item = &'static str> {
    settings().filter(|setting| setting.owner == Owner::Cluster).map(|setting| setting.name)
}

impl Config {
    /// Returns whether [`follow`](Self::follow) would change nothing.
    pub(crate) fn follows(&self, stored: &StoredSettings) -> bool {
        names().all(|name| self.has_taken(name, stored))
    }

    fn has_taken(&self, name: &str, stored: &StoredSettings) -> bool {
        self.replicated.get(name).map(|known| &known.stored) == stored.get(name)
    }

    /// Applies the cluster's settings that have changed since the last call. Unless the node
    /// `may_open`, it keeps its own `requirepass` when the cluster has none.
    pub(crate) fn follow(&mut self, stored: &StoredSettings, may_open: bool) {
        for name in names() {
            if self.has_taken(name, stored) {
                continue;
            }

            if let Some(Replicated { own, .. }) = self.replicated.remove(name) {
                self.texts.insert(name, own);
            }
            let Some(stored) = stored.get(name) else {
                tracing::info!("the cluster no longer sets {name}: this node uses its own value");
                continue;
            };

            let own = self.texts[name].clone();
            self.replicated.insert(name, Replicated { stored: stored.clone(), own });
            self.take(name, &stored.value, may_open);
        }

        self.values = Values::parse(|name| &self.texts[name].0);
    }

    /// Replaces this node's value of a setting with the cluster's.
    fn take(&mut self, name: &'static str, value: &str, may_open: bool) {
        let (own, origin) = self.texts[name].clone();
        let taken = match (name, value) {
            (REQUIREPASS, "") if !may_open => {
                return tracing::warn!(
                    "the cluster has no password, but this node keeps its own requirepass, because \
                     other machines can connect to it"
                );
            }
            // The cluster has only the hash, which the table of users applies by itself.
            (REQUIREPASS, hash) if !hash.is_empty() => Ok(()),
            _ => self.set(name, value, Origin::Cluster),
        };

        let is_same = protection::is_same(name, &own, value);
        match taken {
            Err(error) => tracing::error!("{error}; this node keeps its own value"),
            Ok(()) if is_same || origin == Origin::Default => {
                tracing::info!("the cluster sets {name}");
            }
            Ok(()) => tracing::warn!(
                "the cluster's {name} overrides another value from {origin}; to return to that, \
                 run CONFIG UNSET {name}"
            ),
        }
    }

    /// Returns the rule for the `requirepass` that this node would have without its cluster.
    pub(crate) fn own_password_rule(&self) -> Option<String> {
        let replaced = self.replicated.get(REQUIREPASS).map(|known| &known.own);
        protection::rule_for(replaced.unwrap_or(&self.texts[REQUIREPASS]))
    }

    /// Returns `#` and the hash of the cluster's `requirepass`, if that is a password.
    pub(crate) fn password_hash(&self) -> Option<&str> {
        let known = self.replicated.get(REQUIREPASS)?;
        Some(&*known.stored.value).filter(|hash| !hash.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::config;

    fn stored(name: &str, revision: u64, value: &str) -> StoredSettings {
        [(name.to_owned(), StoredSetting { revision, value: value.into() })].into()
    }

    #[test]
    fn the_latest_change_applies_and_the_own_value_returns() {
        let mut config = config("timeout=1");
        config.follow(&stored("timeout", 7, "2"), true);
        assert_eq!(config.timeout, 2);

        config.set("timeout", "3", Origin::Command).unwrap();
        assert!(config.follows(&stored("timeout", 7, "2")));
        config.follow(&stored("timeout", 8, "2"), true);
        assert_eq!(config.timeout, 2);

        config.follow(&StoredSettings::new(), true);
        assert_eq!(config.timeout, 1);
    }

    #[test]
    fn an_invalid_value_or_a_setting_of_a_node_is_ignored() {
        for settings in [stored("timeout", 1, "soon"), stored("maxmemory", 1, "1")] {
            let mut config = config("timeout=1");
            config.follow(&settings, true);
            assert!(config.follows(&settings));
            assert_eq!((config.timeout, config.maxmemory), (1, 0));
        }
    }

    #[test]
    fn the_cluster_cannot_open_a_node_that_other_machines_reach() {
        for (may_open, expected) in [(true, None), (false, Some("tide"))] {
            let mut config = config("requirepass=tide");
            config.follow(&stored(REQUIREPASS, 1, ""), may_open);
            assert_eq!(config.requirepass.as_deref(), expected);
        }
    }
}
