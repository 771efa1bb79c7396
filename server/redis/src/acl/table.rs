//! The stored users, and the settings of a cluster. They are in the cluster map, or in the machine's
//! state on a standalone server.
//!
//! The table is encoded as a 32-bit little-endian length and that many bytes of text. That has one
//! line per user, `created name rule ...`, and then one per setting, `set name revision value`. It
//! ends the machine's state, and is omitted if it is empty.
//!
//! The settings are here because one of them is the password of a user, and both must change
//! together. The table does not interpret any other setting.
//!
//! A request yields *edits*: the lines that it has added or replaced, and a line `del name` or
//! `unset name` for each that it has removed. A standalone server logs only those.
//!
//! Taking a right away can make a line longer. The limit on the table therefore depends on the
//! request, so that a table which is too full for a grant still has room for a revocation.

use std::collections::{BTreeMap, BTreeSet};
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

/// The length of the users' lines beyond which no user is created and nothing is granted.
pub const GRANTS_LEN_MAX: usize = 4 << 20;
/// The same for a request that takes some rights away and grants others.
const EXCHANGES_LEN_MAX: usize = 5 << 20;
/// The same for a request that only takes rights away, and adds a rule to do so.
const DENIALS_LEN_MAX: usize = 6 << 20;
/// The length of one user's line beyond which that user is granted nothing.
const LINE_LEN_MAX: usize = 256 << 10;
/// The maximum length of the names and values of the settings, apart from `requirepass`.
const SETTINGS_LEN_MAX: usize = 64 << 10;
/// The maximum number of users. The rules that are never refused add at most 21 bytes to each, so
/// the table stays below 7 MiB. It must fit into the 8 MiB of a machine state.
const USERS_MAX: usize = 32_768;

const TABLE_FULL: &str = "ERR the table of users is full: delete users, or shorten their rules; \
                          `off`, `-@all` and `reset` are always accepted";
const USER_FULL: &str = "ERR a user is limited to 256 KiB of rules";
const SETTINGS_FULL: &str = "ERR the settings of a cluster are limited to 64 KiB";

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

/// A user with its line, which is kept so that a change of one user does not format all others.
#[derive(Debug)]
struct Entry {
    user: Arc<User>,
    line: String,
}

/// The users created with `ACL SETUSER`, and the settings of the cluster. Cloning is cheap.
#[derive(Clone, Debug, Default)]
pub struct UserTable {
    users: Arc<BTreeMap<Arc<str>, Arc<Entry>>>,
    /// The length of the users' lines, with their line feeds.
    users_len: usize,
    settings: Arc<StoredSettings>,
}

impl UserTable {
    /// Returns the user with this name.
    pub fn get(&self, name: &str) -> Option<&Arc<User>> {
        self.users.get(name).map(|entry| &entry.user)
    }

    /// Returns the names of all users.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.users.keys().map(|name| &**name)
    }

    /// Returns the name, the used amount and the maximum of each limit of the table.
    pub fn usage(&self) -> Vec<(&'static str, usize, usize)> {
        vec![
            ("users", self.users.len(), USERS_MAX),
            ("user-bytes", self.users_len, GRANTS_LEN_MAX),
            ("setting-bytes", self.settings_len(), SETTINGS_LEN_MAX),
        ]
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
        self.insert(Arc::new(Entry { line: user.description(), user: Arc::new(user) }));
        Ok(())
    }

    fn insert(&mut self, entry: Arc<Entry>) {
        self.remove(entry.user.name());
        self.users_len += entry.line.len() + 1;
        Arc::make_mut(&mut self.users).insert(entry.user.name().into(), entry);
    }

    fn remove(&mut self, name: &str) {
        if let Some(entry) = Arc::make_mut(&mut self.users).remove(name) {
            self.users_len -= entry.line.len() + 1;
        }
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

    /// Applies the request with this `opcode`, and returns its edits. `revision` dates a new user or
    /// setting. It is the counter of the machine state, or the time in a cluster.
    ///
    /// # Errors
    ///
    /// If a rule is invalid or the table has no room. Nothing has changed then.
    pub fn edit(
        &mut self,
        revision: u64,
        opcode: u16,
        args: Args<'_>,
        reply: &mut Reply<'_>,
    ) -> crate::error::Result<String> {
        let edits = if opcode == OPCODE_DELETE_USERS {
            let names = args.from(1).map(String::from_utf8_lossy);
            let names: BTreeSet<_> = names.filter(|name| self.get(name).is_some()).collect();
            reply.count(names.len());
            names.iter().map(|name| format!("del {name}\n")).collect()
        } else {
            let edits = self.edits_of(revision, opcode, args)?;
            reply.ok();
            edits
        };

        self.apply_edits(edits.as_bytes())?;
        Ok(edits)
    }

    /// Returns the edits of a request that deletes no users. Such a request changes at most one
    /// user, so it runs on a copy of only that user and the settings.
    fn edits_of(&self, revision: u64, opcode: u16, args: Args<'_>) -> Result<String, CommandError> {
        let name = match opcode {
            OPCODE_SET_USER => normalize_name(args.get(1).unwrap_or_default())?,
            _ => DEFAULT_USER,
        };
        let mut part = Self { settings: self.settings.clone(), ..Self::default() };
        if let Some(entry) = self.users.get(name) {
            part.insert(entry.clone());
        }

        match opcode {
            OPCODE_SET_USER => {
                part.change_user(name, revision, args.from(2).map(String::from_utf8_lossy))?;
                self.check_room(name, part.users_len, args)?;
            }
            OPCODE_SET_SETTINGS => {
                part.set_settings(revision, args)?;
                let is_full = part.settings_len() > self.settings_len().max(SETTINGS_LEN_MAX);
                refuse_if(is_full, CommandError::other(SETTINGS_FULL))?;
            }
            _ => part.unset_settings(revision, args)?,
        }

        let users = part.users.values().map(|entry| format!("{}\n", entry.line));
        let set = part.settings.iter().filter(|(name, new)| self.settings.get(*name) != Some(new));
        let unset = self.settings.keys().filter(|name| !part.settings.contains_key(*name));
        let unset = unset.map(|name| format!("unset {name}\n"));
        Ok(users.chain(set.map(setting_line)).chain(unset).collect())
    }

    /// Checks that the request `args` may make the line of the user `name` `new_len` bytes long.
    fn check_room(&self, name: &str, new_len: usize, args: Args<'_>) -> Result<(), CommandError> {
        let old = self.users.get(name);
        let old_len = old.map_or(0, |entry| entry.line.len() + 1);
        if new_len <= old_len {
            return Ok(());
        }

        // The default user exists even while the table lacks it.
        let is_new = old.is_none() && name != DEFAULT_USER;
        let is_open = old.is_none_or(|entry| entry.user.passwords().is_none());
        let effects: BTreeSet<_> = args.from(2).map(|rule| Effect::of(rule, is_open)).collect();
        let grants = is_new || effects.contains(&Effect::Grants);
        let len_max = if is_new || grants && effects.len() == 1 {
            GRANTS_LEN_MAX
        } else if grants {
            EXCHANGES_LEN_MAX
        } else if effects.contains(&Effect::Denies) {
            DENIALS_LEN_MAX
        } else {
            return Ok(());
        };

        refuse_if(grants && new_len > LINE_LEN_MAX, CommandError::other(USER_FULL))?;
        let is_full =
            self.users_len - old_len + new_len > len_max || is_new && self.users.len() >= USERS_MAX;
        refuse_if(is_full, CommandError::other(TABLE_FULL))
    }

    fn settings_len(&self) -> usize {
        let others = self.settings.iter().filter(|(name, _)| *name != REQUIREPASS);
        others.map(|(name, stored)| name.len() + stored.value.len()).sum()
    }

    /// Applies the edits that [`edit`](Self::edit) has returned for an equal table.
    pub(crate) fn apply_edits(&mut self, edits: &[u8]) -> strandline_engine::Result<()> {
        let applied = str::from_utf8(edits)
            .ok()
            .and_then(|text| text.split_terminator('\n').try_for_each(|line| self.edit_line(line)));
        applied.ok_or_else(|| malformed("round", "an edit of the users is invalid"))
    }

    /// Applies one edit. Returns `None` if it is malformed.
    fn edit_line(&mut self, line: &str) -> Option<()> {
        match line.split_once(' ')? {
            ("del", name) => self.remove(name),
            ("unset", name) => _ = Arc::make_mut(&mut self.settings).remove(name),
            ("set", setting) => self.add_setting(setting)?,
            _ => self.insert(Entry::parse(line)?),
        }
        Some(())
    }

    /// Adds the rest of a line that starts with `set`. Returns `None` if it is malformed.
    fn add_setting(&mut self, setting: &str) -> Option<()> {
        let (name, rest) = setting.split_once(' ')?;
        let (revision, value) = rest.split_once(' ')?;
        let value = value.replace("%0A", "\n").replace("%25", "%");
        let stored = StoredSetting { revision: revision.parse().ok()?, value };
        Arc::make_mut(&mut self.settings).insert(name.to_owned(), stored);
        Some(())
    }

    /// Appends the table to a machine state.
    pub fn encode(&self, bytes: &mut Vec<u8>) {
        if self.users.is_empty() && self.settings.is_empty() {
            return;
        }

        let settings: String = self.settings.iter().map(setting_line).collect();
        let len = self.users_len + settings.len();
        bytes.extend(u32::try_from(len).expect("the table is bounded").to_le_bytes());
        bytes.reserve(len);
        for entry in self.users.values() {
            bytes.extend_from_slice(entry.line.as_bytes());
            bytes.push(b'\n');
        }
        bytes.extend_from_slice(settings.as_bytes());
    }

    /// Decodes the table at the start of `bytes`, and returns it with the remaining bytes.
    ///
    /// # Errors
    ///
    /// If the bytes are malformed.
    pub fn decode(bytes: &[u8]) -> strandline_engine::Result<(Self, &[u8])> {
        Self::default().decode_similar(bytes)
    }

    /// Like [`decode`](Self::decode), but parses only the users that differ from those of `self`.
    ///
    /// # Errors
    ///
    /// If the bytes are malformed.
    pub fn decode_similar<'a>(
        &self,
        bytes: &'a [u8],
    ) -> strandline_engine::Result<(Self, &'a [u8])> {
        if bytes.is_empty() {
            return Ok((Self::default(), bytes));
        }
        let decode = || {
            let (len, rest) = bytes.split_first_chunk()?;
            let (text, rest) = rest.split_at_checked(u32::from_le_bytes(*len).try_into().ok()?)?;
            Some((self.parse_similar(str::from_utf8(text).ok()?)?, rest))
        };
        decode().ok_or_else(|| malformed("machine state", "the user table is invalid"))
    }

    fn parse_similar(&self, text: &str) -> Option<Self> {
        let mut table = Self::default();
        let mut users = Vec::new();
        let mut known = self.users.iter().peekable();
        for line in text.split_terminator('\n') {
            if let Some(setting) = line.strip_prefix("set ") {
                table.add_setting(setting)?;
            } else if let Some((name, entry)) = known.next_if(|(_, entry)| entry.line == line) {
                users.push((name.clone(), entry.clone()));
            } else {
                // Both tables are sorted by name, so the users up to this one are changed or gone.
                let name = line.split(' ').nth(1)?;
                while known.next_if(|(old, _)| &***old < name).is_some() {}
                let same = known.next_if(|(old, _)| &***old == name).map(|(_, entry)| entry);
                let same = same.filter(|entry| entry.line == line).cloned();
                users.push((name.into(), same.or_else(|| Entry::parse(line))?));
            }
        }

        table.users = Arc::new(users.into_iter().collect());
        table.users_len = table.users.values().map(|entry| entry.line.len() + 1).sum();
        Some(table)
    }
}

impl Entry {
    fn parse(line: &str) -> Option<Arc<Self>> {
        Some(Arc::new(Self { user: Arc::new(User::from_description(line)?), line: line.into() }))
    }
}

fn setting_line((name, stored): (&String, &StoredSetting)) -> String {
    let value = stored.value.replace('%', "%25").replace('\n', "%0A");
    format!("set {name} {} {value}\n", stored.revision)
}

/// The effect of a rule on the rights of a user, and so on the length of its line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Effect {
    /// It may add a right.
    Grants,
    /// It restricts the user, and is added to the line.
    Denies,
    /// It takes rights away, and lengthens the line by a few bytes at most, and only once.
    Resets,
}

impl Effect {
    /// `is_open` says that the user accepts any password, so that setting one restricts it.
    fn of(rule: &[u8], is_open: bool) -> Self {
        match &rule.to_ascii_lowercase()[..] {
            b"off" | b"nocommands" | b"-@all" | b"clearselectors" | [b'!', ..] => Self::Resets,
            rule if rule.starts_with(b"reset") => Self::Resets,
            [b'-', ..] | [b'd', b'b', b'=', ..] => Self::Denies,
            [b'#', ..] if is_open => Self::Denies,
            _ => Self::Grants,
        }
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

    /// Like [`replace`](Self::replace), for the edits of one request.
    pub(crate) fn apply_edits(&self, edits: &[u8]) -> strandline_engine::Result<()> {
        self.table.write().unwrap_or_else(PoisonError::into_inner).apply_edits(edits)?;
        self.version.fetch_add(1, Ordering::Release);
        Ok(())
    }
}
