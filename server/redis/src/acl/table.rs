//! The stored users, and the settings of a cluster. They are in the cluster map, or in the machine's
//! state on a standalone server.
//!
//! The table is encoded as a 32-bit little-endian length and that many bytes of text. That has one
//! line per user, `created name rule ...`, and then one per setting, `set name revision value`. It
//! ends the machine's state, and is omitted if it is empty.
//!
//! The settings are here because one of them is the password of a user, and both must change
//! together. The table does not interpret any other setting.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use super::user::{DEFAULT_USER, User, normalize_name};
use crate::error::{CommandError, malformed, refuse_if};
use crate::resp::{Args, Reply};

/// The opcode of the request `name rule ...`, which creates or changes a user.
pub const OPCODE_SET_USER: u16 = 1040;
/// The opcode of the request `name ...`, which deletes users.
pub const OPCODE_DELETE_USERS: u16 = 1041;
/// The opcode of the request `name value ...`, which stores settings.
pub const OPCODE_SET_SETTINGS: u16 = 1042;
/// The opcode of the request `name ...`, which removes settings.
pub const OPCODE_UNSET_SETTINGS: u16 = 1043;

/// The setting that replaces the passwords of the default user. Its stored value is `#` and the
/// hash of the password, or empty for no password.
pub const REQUIREPASS: &str = "requirepass";

/// The maximum size of the encoded table. It is written to the manifest at every flush.
const TABLE_LEN_MAX: usize = 256 << 10;
/// The maximum number of rules in one request.
const RULES_MAX: usize = 4096;

const TOO_LARGE: &str = "ERR the users are limited to 256 KiB of rules and settings";

/// The value of a setting for the whole cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredSetting {
    /// Dates the request that has stored it, so that nodes notice when it is set to the same value.
    pub revision: u64,
    /// The value in its normal form.
    pub value: String,
}

/// The settings of a cluster, by name.
pub type StoredSettings = BTreeMap<String, StoredSetting>;

/// The users created with `ACL SETUSER`, and the settings of the cluster. Cloning is cheap.
#[derive(Clone, Debug, Default)]
pub struct UserTable {
    users: Arc<BTreeMap<String, Arc<User>>>,
    settings: Arc<StoredSettings>,
}

impl UserTable {
    /// Returns the user with this name.
    pub fn get(&self, name: &str) -> Option<&Arc<User>> {
        self.users.get(name)
    }

    /// Returns the names of all users.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.users.keys().map(String::as_str)
    }

    /// Returns the name, the used amount and the maximum of each limit of the table.
    pub fn usage(&self) -> Vec<(&'static str, usize, usize)> {
        vec![("user-bytes", self.text().len(), TABLE_LEN_MAX)]
    }

    /// Returns the settings of the cluster.
    pub fn settings(&self) -> &StoredSettings {
        &self.settings
    }

    /// Returns the rule that adds the cluster's `requirepass`, if that is a password.
    pub fn password_rule(&self) -> Option<&str> {
        self.settings.get(REQUIREPASS).map(|stored| &*stored.value).filter(|rule| !rule.is_empty())
    }

    fn change_user(
        &mut self,
        name: &str,
        revision: u64,
        rules: impl IntoIterator<Item = impl AsRef<str>>,
    ) -> Result<(), CommandError> {
        let mut user = match self.get(name) {
            Some(user) => User::clone(user),
            None if name == DEFAULT_USER => User::unrestricted_default(),
            None => User::new(name, revision),
        };
        user.apply_all(rules)?;

        // A password that a rule has removed must not live on in the setting.
        let hash = self.password_rule().and_then(|rule| rule.strip_prefix('#'));
        let is_gone = |hash| !user.passwords().unwrap_or_default().iter().any(|kept| kept == hash);
        if name == DEFAULT_USER && hash.is_some_and(is_gone) {
            Arc::make_mut(&mut self.settings).remove(REQUIREPASS);
        }
        Arc::make_mut(&mut self.users).insert(name.to_owned(), Arc::new(user));
        Ok(())
    }

    fn set_user(&mut self, revision: u64, args: Args<'_>) -> Result<(), CommandError> {
        let name = normalize_name(args.get(1).unwrap_or_default())?;
        refuse_if(args.len() > RULES_MAX, CommandError::other(TOO_LARGE))?;
        self.change_user(name, revision, args.from(2).map(String::from_utf8_lossy))
    }

    fn delete_users(&mut self, args: Args<'_>) -> usize {
        let users = Arc::make_mut(&mut self.users);
        args.from(1).filter_map(|name| users.remove(&*String::from_utf8_lossy(name))).count()
    }

    fn set_settings(&mut self, revision: u64, args: Args<'_>) -> Result<(), CommandError> {
        for (name, value) in args.from(1).step_by(2).zip(args.from(1).skip(1).step_by(2)) {
            let name = normalize_name(name)?;
            let value = String::from_utf8_lossy(value).into_owned();
            if name == REQUIREPASS {
                let rule = if value.is_empty() { "nopass" } else { &value };
                self.change_user(DEFAULT_USER, revision, ["resetpass", rule])?;
            }
            let stored = StoredSetting { revision, value };
            Arc::make_mut(&mut self.settings).insert(name.to_owned(), stored);
        }
        Ok(())
    }

    fn unset_settings(&mut self, revision: u64, args: Args<'_>) -> Result<(), CommandError> {
        for name in args.from(1).map(String::from_utf8_lossy) {
            // Without passwords of its own, the user gets the `requirepass` of each node.
            if name == REQUIREPASS && self.get(DEFAULT_USER).is_some() {
                self.change_user(DEFAULT_USER, revision, ["nopass"])?;
            }
            Arc::make_mut(&mut self.settings).remove(&*name);
        }
        Ok(())
    }

    /// Applies the request with this `opcode` to the encoded table `before`, and returns the new
    /// encoding. `revision` dates a new user or setting. It is the counter of the machine state, or
    /// the time in a cluster.
    ///
    /// # Errors
    ///
    /// If a rule is invalid, the table would become too large, or `before` is malformed.
    pub fn edit(
        before: &[u8],
        revision: u64,
        opcode: u16,
        args: Args<'_>,
        reply: &mut Reply<'_>,
    ) -> crate::error::Result<Vec<u8>> {
        let mut table = Self::decode(before)?.0;
        let mut deleted = None;
        match opcode {
            OPCODE_SET_USER => table.set_user(revision, args)?,
            OPCODE_SET_SETTINGS => table.set_settings(revision, args)?,
            OPCODE_UNSET_SETTINGS => table.unset_settings(revision, args)?,
            _ => deleted = Some(table.delete_users(args)),
        }
        refuse_if(table.text().len() > TABLE_LEN_MAX, CommandError::other(TOO_LARGE))?;

        match deleted {
            Some(count) => reply.count(count),
            None => reply.ok(),
        }

        let mut after = Vec::new();
        table.encode(&mut after);
        Ok(after)
    }

    fn text(&self) -> String {
        let users = self.users.values().map(|user| user.description() + "\n");
        let settings = self.settings.iter().map(|(name, StoredSetting { revision, value })| {
            format!("set {name} {revision} {}\n", value.replace('%', "%25").replace('\n', "%0A"))
        });
        users.chain(settings).collect()
    }

    /// Adds a line of [`text`](Self::text). Returns `None` if it is malformed.
    fn add_line(&mut self, line: &str) -> Option<()> {
        if let Some(setting) = line.strip_prefix("set ") {
            let (name, rest) = setting.split_once(' ')?;
            let (revision, value) = rest.split_once(' ')?;
            let value = value.replace("%0A", "\n").replace("%25", "%");
            let stored = StoredSetting { revision: revision.parse().ok()?, value };
            Arc::make_mut(&mut self.settings).insert(name.to_owned(), stored);
        } else {
            let user = User::from_description(line)?;
            Arc::make_mut(&mut self.users).insert(user.name().to_owned(), Arc::new(user));
        }
        Some(())
    }

    /// Appends the table to a machine state.
    pub fn encode(&self, bytes: &mut Vec<u8>) {
        if self.users.is_empty() && self.settings.is_empty() {
            return;
        }
        let text = self.text();
        bytes.extend(u32::try_from(text.len()).expect("the table is bounded").to_le_bytes());
        bytes.extend(text.bytes());
    }

    /// Decodes the table at the start of `bytes`, and returns it with the remaining bytes.
    ///
    /// # Errors
    ///
    /// If the bytes are malformed.
    pub fn decode(bytes: &[u8]) -> strandline_engine::Result<(Self, &[u8])> {
        if bytes.is_empty() {
            return Ok((Self::default(), bytes));
        }
        let decode = || {
            let (len, rest) = bytes.split_first_chunk()?;
            let (text, rest) = rest.split_at_checked(u32::from_le_bytes(*len).try_into().ok()?)?;
            let mut table = Self::default();
            let lines = std::str::from_utf8(text).ok()?.split_terminator('\n');
            for line in lines {
                table.add_line(line)?;
            }
            Some((table, rest))
        };
        decode().ok_or_else(|| malformed("machine state", "the user table is invalid"))
    }
}

/// The current [`UserTable`], shared between the state machine and the connections.
#[derive(Debug, Default)]
pub struct SharedUsers {
    table: RwLock<UserTable>,
    version: Arc<AtomicU64>,
}

impl SharedUsers {
    /// Returns the current table.
    pub fn table(&self) -> UserTable {
        self.table.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns a counter that increases after each change, so that a connection can cache its user.
    pub fn version(&self) -> &Arc<AtomicU64> {
        &self.version
    }

    /// Replaces the table. Only the state machine does this, for committed entries, so the change
    /// can be visible at once.
    pub(crate) fn replace(&self, table: UserTable) {
        *self.table.write().unwrap_or_else(PoisonError::into_inner) = table;
        self.version.fetch_add(1, Ordering::Release);
    }
}
