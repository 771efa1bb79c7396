//! The replicated users, which are part of the machine's state.
//!
//! The table is encoded as a 32-bit little-endian length and that many bytes of text, with one line
//! per user: `created name rule ...`. It ends the machine's state, and is omitted if it is empty.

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

/// The maximum size of the encoded table. It is written to the manifest at every flush.
const TABLE_LEN_MAX: usize = 256 << 10;
/// The maximum number of rules in one request.
const RULES_MAX: usize = 4096;

/// The users created with `ACL SETUSER`. Cloning is cheap.
#[derive(Clone, Debug, Default)]
pub struct UserTable(Arc<BTreeMap<String, Arc<User>>>);

impl UserTable {
    /// Returns the user with this name.
    pub fn get(&self, name: &str) -> Option<&Arc<User>> {
        self.0.get(name)
    }

    /// Returns the names of all users.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    fn set_user(&mut self, stamp: u64, args: Args<'_>) -> Result<(), CommandError> {
        let too_large = CommandError::other("ERR the users are limited to 256 KiB of rules");
        let name = normalize_name(args.get(1).unwrap_or_default())?;
        let mut user = match self.get(name) {
            _ if args.len() > RULES_MAX => return Err(too_large),
            Some(user) => User::clone(user),
            None if name == DEFAULT_USER => User::unrestricted_default(),
            None => User::new(name, stamp),
        };
        for rule in args.from(2) {
            user.apply(&String::from_utf8_lossy(rule))?;
        }
        Arc::make_mut(&mut self.0).insert(name.to_owned(), Arc::new(user));
        refuse_if(self.text().len() > TABLE_LEN_MAX, too_large)
    }

    fn delete_users(&mut self, args: Args<'_>, reply: &mut Reply<'_>) {
        let users = Arc::make_mut(&mut self.0);
        let deleted = args.from(1).filter_map(|name| users.remove(&*String::from_utf8_lossy(name)));
        reply.count(deleted.count());
    }

    /// Applies the request with this `opcode` to the encoded table `before`, and returns the new
    /// encoding. `version` dates a new user. It is the stamp of the machine state, or the version
    /// of the cluster map, in which a sharded cluster keeps its users.
    ///
    /// # Errors
    ///
    /// If a rule is invalid, the table would become too large, or `before` is malformed.
    pub fn edit(
        before: &[u8],
        version: u64,
        opcode: u16,
        args: Args<'_>,
        reply: &mut Reply<'_>,
    ) -> crate::error::Result<Vec<u8>> {
        let mut table = Self::decode(before)?.0;
        if opcode == OPCODE_SET_USER {
            table.set_user(version, args)?;
            reply.ok();
        } else {
            table.delete_users(args, reply);
        }

        let mut after = Vec::new();
        table.encode(&mut after);
        Ok(after)
    }

    fn text(&self) -> String {
        self.0.values().map(|user| user.description() + "\n").collect()
    }

    /// Appends the table to a machine state.
    pub fn encode(&self, bytes: &mut Vec<u8>) {
        if self.0.is_empty() {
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
        let decode_user = |line: &str| {
            let user = User::from_description(line)?;
            Some((user.name().to_owned(), Arc::new(user)))
        };
        let decode = || {
            let (len, rest) = bytes.split_first_chunk()?;
            let (text, rest) = rest.split_at_checked(u32::from_le_bytes(*len).try_into().ok()?)?;
            let users = std::str::from_utf8(text).ok()?.lines().map(decode_user);
            Some((Self(Arc::new(users.collect::<Option<_>>()?)), rest))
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

    /// Creates an empty table whose changes increase `version`.
    pub fn counting(version: Arc<AtomicU64>) -> Self {
        Self { table: RwLock::default(), version }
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
