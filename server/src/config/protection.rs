//! Remembers how the configuration has protected the data, so that a start without that
//! configuration does not open it.
//!
//! In a cluster, each node records its `Protection` among the cluster's settings, as
//! `configured-logins` with a value such as `2=#HASH 1=users 3=none`. The latest change is last.
//!
//! | A node starts | Effect |
//! |---|---|
//! | without a `requirepass` | It uses the one that a node has recorded last. |
//! | with another `requirepass` than it had | That replaces the passwords that commands have set. |
//! | without the users that protected it | It is refused. |
//!
//! A standalone server follows the second rule too, with a `LastPassword` in its own directory.
//!
//! A backup has the cluster's settings. For a standalone server, it has a [`Login`] instead, which
//! the restored server turns into a saved `requirepass`.

use serde::{Deserialize, Serialize};
use strandline_disk::Disk;
use strandline_node::backup::{Layout, Login};
use strandline_redis::acl::{self, DEFAULT_USER, REQUIREPASS, UserTable};
use strandline_replication::cluster::USERS_HEADER;

use super::{Config, Deployment, Origin, Result, SavedSettings};

const SETTING: &str = "configured-logins";

/// The way in which a node's own settings keep clients out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Protection {
    Open,
    /// `aclfile` or `user` disables the default user, or gives it passwords.
    Users,
    /// `requirepass`, as `#` and its hash.
    Password(String),
}

/// The record of a cluster, together with its users.
pub(crate) struct Protections<'a> {
    table: &'a UserTable,
    nodes: Vec<(u64, Protection)>,
}

impl<'a> Protections<'a> {
    pub(crate) fn of(table: &'a UserTable) -> Self {
        let parse = |word: &str| {
            let (node, protection) = word.split_once('=')?;
            let protection = match protection {
                "none" => Protection::Open,
                rule if is_hash(rule) => Protection::Password(rule.into()),
                _ => Protection::Users,
            };
            Some((node.parse().ok()?, protection))
        };
        let text = table.settings().get(SETTING).map_or("", |stored| &stored.value);
        Self { table, nodes: text.split(' ').filter_map(parse).collect() }
    }

    fn of_node(&self, node: u64) -> Option<&Protection> {
        self.nodes.iter().find(|(id, _)| *id == node).map(|(_, protection)| protection)
    }

    /// Returns whether a node has recorded the `requirepass` that `rule` adds.
    fn has_password(&self, rule: &str) -> bool {
        self.nodes.iter().any(|(_, one)| matches!(one, Protection::Password(own) if own == rule))
    }

    /// Returns the passwords that commands have given the default user.
    fn stored_passwords(&self) -> Option<&[String]> {
        self.table.get(DEFAULT_USER)?.passwords()
    }

    /// Returns whether `CONFIG SET` has removed the password.
    fn is_opened(&self) -> bool {
        self.table.settings().get(REQUIREPASS).is_some_and(|stored| stored.value.is_empty())
    }

    /// Returns whether a command has taken the place of the configured passwords.
    fn is_overridden(&self) -> bool {
        self.is_opened() || self.stored_passwords().is_some()
    }

    /// Returns the rule that adds the password for a node that has none.
    pub(crate) fn inherited_rule(&self) -> Option<String> {
        let latest = self.nodes.iter().rev().find_map(|(_, protection)| match protection {
            Protection::Password(rule) => Some(rule.clone()),
            _ => None,
        });
        latest.filter(|_| !self.is_overridden())
    }

    /// Returns whether `node` has relied on users of its settings, and was not opened since.
    pub(crate) fn needs_users(&self, node: u64) -> bool {
        self.of_node(node) == Some(&Protection::Users) && !self.is_opened()
    }

    /// Returns the names and values to store because `node` has the protection `own`, if there are
    /// any. The nodes that `is_member` rejects are forgotten then.
    pub(crate) fn update(
        &self,
        node: u64,
        own: &Protection,
        is_member: impl Fn(u64) -> bool,
    ) -> Option<Vec<String>> {
        let earlier = self.of_node(node);
        let is_news = match (earlier, own) {
            _ if earlier == Some(own) => false,
            // A password that was only forgotten must not count as a new one when it returns.
            (Some(Protection::Password(_)), Protection::Open) => self.is_opened(),
            (Some(Protection::Password(_)), Protection::Users) => self.stored_passwords().is_none(),
            // This shows later that the node's first password is newer than that of the command.
            (None, Protection::Open) => self.is_overridden(),
            _ => true,
        };
        if !is_news {
            return None;
        }

        let others = self.nodes.iter().filter(|(id, _)| *id != node && is_member(*id));
        let all = others.map(|(id, protection)| (*id, protection)).chain([(node, own)]);
        let words = all.map(|(id, protection)| match protection {
            Protection::Open => format!("{id}=none"),
            Protection::Users => format!("{id}=users"),
            Protection::Password(rule) => format!("{id}={rule}"),
        });
        let mut settings = vec![SETTING.to_owned(), Vec::from_iter(words).join(" ")];

        // Without a record, as on a new node, the password may be the one that was replaced.
        // After a restore under other IDs, the record of the original's nodes tells which it is.
        let is_restored =
            !self.nodes.is_empty() && !self.nodes.iter().any(|(id, _)| is_member(*id));
        if let Protection::Password(rule) = own
            && (earlier.is_some() || is_restored && !self.has_password(rule))
            && self.is_overridden()
            && !self.stored_passwords().unwrap_or_default().iter().any(|hash| *hash == rule[1..])
        {
            settings.extend([REQUIREPASS.to_owned(), rule.clone()]);
        }
        Some(settings)
    }
}

/// The `requirepass` with which a standalone server has last started.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LastPassword {
    /// `#` and its hash, or empty if there has never been one.
    configured: String,
    /// The hashes of the passwords from `ACL SETUSER default`, if it has replaced them and the table
    /// of users still has them. A replica cannot change that table.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) replaces: Option<Vec<String>>,
}

impl LastPassword {
    /// Returns the record of a server that starts with `config` and `table`, and had the record
    /// `last`. Without one, the configured password may be the one that a command has replaced.
    pub(crate) fn at_start(last: Option<&Self>, config: &Config, table: &UserTable) -> Self {
        let configured = match config.configured(REQUIREPASS) {
            // A password that was only forgotten must not count as a new one when it returns.
            "" => last.map(|last| last.configured.clone()).unwrap_or_default(),
            password => rule_of(password),
        };

        let stored = Protections::of(table).stored_passwords().map(<[String]>::to_vec);
        let is_replaced = |stored: &Vec<String>| {
            let lacks_it = !stored.iter().any(|hash| configured.strip_prefix('#') == Some(hash));
            last.is_some_and(|last| {
                lacks_it && last.configured != configured || last.replaces.as_ref() == Some(stored)
            })
        };
        let replaces = stored.filter(is_replaced);
        Self { configured, replaces }
    }

    /// Returns the rules that give the default user only this password.
    pub(crate) fn rules(&self) -> [String; 2] {
        ["resetpass".into(), self.configured.clone()]
    }
}

/// Returns whether a value of `requirepass` has the form in which `CONFIG GET` shows a hash.
fn is_hash(text: &str) -> bool {
    let is_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    text.strip_prefix('#').is_some_and(|hash| hash.len() == 64 && hash.bytes().all(is_digit))
}

/// Returns the rule that adds `password` to a user.
fn rule_of(password: &str) -> String {
    format!("#{}", acl::hash_password(password.as_bytes()))
}

/// Returns whether a `stored` value of the setting `name`, which may be a hash, stands for `value`.
pub(super) fn is_same(name: &str, value: &str, stored: &str) -> bool {
    value == stored || name == REQUIREPASS && rule_of(value) == stored
}

/// Returns the rule for a value of `requirepass`. Only `CONFIG SET` and a restore give a hash.
pub(super) fn rule_for((value, origin): &(String, Origin)) -> Option<String> {
    let is_rule = matches!(origin, Origin::Command | Origin::Saved(_)) && is_hash(value);
    (!value.is_empty()).then(|| if is_rule { value.clone() } else { rule_of(value) })
}

/// Returns the login that the settings of the backed-up server or cluster have required, if any.
pub fn login_of(layout: &Layout) -> Option<Login> {
    let Some(encoded) = layout.users.strip_prefix(USERS_HEADER) else {
        return layout.login.clone();
    };
    let (table, _) = UserTable::decode(encoded).ok()?;
    let protections = Protections::of(&table);

    let password = protections.inherited_rule();
    let has_users = protections.nodes.iter().any(|(_, one)| *one == Protection::Users);
    (password.is_some() || has_users && !protections.is_overridden())
        .then(|| Login { configured: password.clone().unwrap_or_default(), password })
}

impl Config {
    /// Returns the rule that adds the present `requirepass` to a user, if that is set.
    pub(crate) fn password_rule(&self) -> Option<String> {
        rule_for(&self.texts[REQUIREPASS])
    }

    /// Returns what a backup of this standalone server keeps, if its settings require a login.
    pub(crate) fn login(&self) -> Login {
        let configured = self.last_configured_password();
        let is_rule = configured.is_empty() || is_hash(configured);
        let configured = if is_rule { configured.into() } else { rule_of(configured) };
        Login { password: self.password_rule(), configured }
    }

    /// Saves the password of the original in a directory that was restored and has not been used
    /// since. Returns whether the original had only the users of its settings instead.
    pub(crate) fn keep_restored_login(&self, disk: &dyn Disk) -> Result<bool> {
        // Opening the directory reports a layout that cannot be read.
        let Ok(Some(layout)) = Layout::of_restored(&self.dir) else { return Ok(false) };
        let Some(Login { password, configured }) = login_of(&layout) else { return Ok(false) };
        let Some(password) = password else { return Ok(true) };

        // A cluster that stays one finds the password in its settings.
        if layout.login.is_some() || self.deployment() == Deployment::Standalone {
            let mut saved = SavedSettings::read(disk, &self.dir)?;
            if saved.add_password(password, configured) {
                saved.write(disk, &self.dir)?;
            }
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use strandline_redis::clients::OwnedArgs;
    use strandline_redis::resp::{Protocol, Reply};

    use super::*;

    fn store(table: &mut UserTable, settings: &[String]) {
        let args = OwnedArgs::new(
            [""].into_iter().chain(settings.iter().map(|word| &**word)).map(str::as_bytes),
        );
        let mut bytes = Vec::new();
        let mut reply = Reply::new(&mut bytes, Protocol::Resp2);
        table.edit(1, acl::OPCODE_SET_SETTINGS, args.args(), &mut reply).unwrap();
    }

    /// Plays steps such as `1:old` for the start of a node and `set:new` for `CONFIG SET`.
    fn table_after(steps: &str) -> UserTable {
        let mut table = UserTable::default();
        for (who, word) in steps.split(' ').filter_map(|step| step.split_once(':')) {
            let rule = if word.is_empty() { String::new() } else { rule_of(word) };
            let own = match word {
                "" => Protection::Open,
                "users" => Protection::Users,
                _ => Protection::Password(rule.clone()),
            };
            let settings = match who.parse() {
                Ok(node) => Protections::of(&table).update(node, &own, |_| true),
                Err(_) => Some(vec![REQUIREPASS.into(), rule]),
            };
            store(&mut table, &settings.unwrap_or_default());
        }
        table
    }

    #[test]
    fn a_node_without_a_password_gets_the_one_that_was_chosen_last() {
        for (steps, expected) in [
            ("1: 2:", None),
            ("1:old 2:old 2:", Some("old")),
            ("1:old 2:old 1:new 2:old", Some("new")),
            ("1:old set:new 1:old", Some("new")),
            ("1:old set:new 1: 1:old", Some("new")),
            ("1:old set:new 1:users 1:old", Some("new")),
            ("1:old 2:old set:new 1:newer 2:old", Some("newer")),
            ("set:new 1: 1:newer", Some("newer")),
            // The nodes are new, or an earlier version has run them.
            ("set:new 1:new 2:old", Some("new")),
            ("1:old set: 1:old", None),
            ("1:old set: 1: 1:old", Some("old")),
            ("1:old 1:users", None),
        ] {
            let table = table_after(steps);
            let stored = table.password_rule().map(str::to_owned);
            let rule = stored.or(Protections::of(&table).inherited_rule());
            assert_eq!(rule, expected.map(rule_of), "{steps}");
        }
    }

    #[test]
    fn only_a_new_password_replaces_that_of_a_cluster_restored_under_other_ids() {
        for (configured, expected) in [("old", "set"), ("new", "new")] {
            let mut table = table_after("4:old 5:old set:set");
            for node in [1, 2] {
                let own = Protection::Password(rule_of(configured));
                let settings = Protections::of(&table).update(node, &own, |id| id <= 2);
                store(&mut table, &settings.unwrap());
                assert_eq!(table.password_rule(), Some(&*rule_of(expected)), "{configured}");
            }
        }
    }

    #[test]
    fn the_record_has_a_fixed_encoding() {
        let table = table_after("1:users 2:tide 3:users 1:");
        let expected = format!("2={} 3=users 1=none", rule_of("tide"));
        assert_eq!(table.settings()["configured-logins"].value, expected);
    }
}
