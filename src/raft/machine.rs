//! A program's own state machine.

use std::cell::RefCell;

use strandline_engine as engine;
use strandline_engine::{Changes, Entry, KeyspaceId, Read};

use super::format::{INTERNAL, MachineId};
use crate::keys::range::Bounds;
use crate::{Error, KeyRange, Position, Result, Value};

/// The longest name of a machine, in bytes.
const NAME_LEN_MAX: usize = 255;

/// A deterministic state machine whose commands run on every replica, in the same order.
///
/// A command needs one round trip and never conflicts, which suits keys that several nodes update
/// all the time. Open the store with [`Node::store_with`](crate::replicated::Node::store_with), and send
/// commands with [`Group::execute`](crate::replicated::Group::execute). All state must be in the keyspaces.
///
/// # Versions
///
/// Commands stay in the log and run again after a restart, and on replicas that lag. Any change to
/// what a command writes or replies therefore needs a new [`version`](Self::version). The group
/// records which version is in force. That is the version of the node that sends the first command,
/// until [`Group::upgrade_machine`](crate::replicated::Group::upgrade_machine) raises it. A node that cannot
/// execute that version fails with [`Error::MachineMismatch`] instead of computing other results.
pub trait Machine: Send + 'static {
    /// Returns a name of 1 to 255 bytes that never changes.
    fn name(&self) -> &str;

    /// Returns the newest version that [`apply`](Self::apply) implements.
    fn version(&self) -> u32;

    /// Returns the oldest version that [`apply`](Self::apply) still implements.
    fn oldest_version(&self) -> u32 {
        self.version()
    }

    /// Executes one command as its [version](Command::version) defines it, and returns the reply.
    /// The result may depend only on `command` and what is read through it. A panic stops the
    /// replica.
    ///
    /// # Errors
    ///
    /// An error discards the command's writes, and its sender gets the message in
    /// [`Error::InvalidArgument`].
    fn apply(&self, command: &mut Command<'_, '_>) -> Result<Vec<u8>>;
}

/// Returns the name and versions of a machine, if they are valid.
pub(crate) fn identify(machine: &dyn Machine) -> Result<MachineId> {
    let versions = machine.oldest_version()..=machine.version();
    if versions.is_empty() || !(1..=NAME_LEN_MAX).contains(&machine.name().len()) {
        return Err(Error::InvalidArgument(format!(
            "a machine needs a name of 1 to {NAME_LEN_MAX} bytes, and its oldest version must not \
             exceed its version"
        )));
    }
    Ok(MachineId { name: machine.name().into(), versions })
}

/// A command that is being executed, and its access to the store.
///
/// Reads see the command's own writes, which take effect atomically. Keyspaces are given by name.
/// They must have been created with [`Db::keyspace`](crate::Db::keyspace); otherwise the methods
/// fail with [`Error::InvalidArgument`], as they do if a [limit](crate#limits) is exceeded.
pub struct Command<'a, 'b> {
    entry: &'a Entry<'a>,
    version: u32,
    changes: &'a mut Changes<'b>,
    /// A failure of this replica's storage. It stops the replica even if the machine ignores it.
    failure: RefCell<Option<engine::Error>>,
}

impl std::fmt::Debug for Command<'_, '_> {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_tuple("Command").field(&self.position()).finish()
    }
}

impl<'a, 'b> Command<'a, 'b> {
    /// Runs the command in `entry`. The outer error is one of this replica alone.
    pub(crate) fn run(
        machine: &dyn Machine,
        entry: &'a Entry<'a>,
        version: u32,
        changes: &'a mut Changes<'b>,
    ) -> engine::Result<Result<Vec<u8>>> {
        let mut command = Self { entry, version, changes, failure: RefCell::default() };
        let reply = machine.apply(&mut command);
        command.failure.into_inner().map_or(Ok(reply), Err)
    }

    /// Returns the bytes that were passed to [`Group::execute`](crate::replicated::Group::execute).
    pub fn bytes(&self) -> &'a [u8] {
        self.entry.command
    }

    /// Returns the version of the machine that was in force when the command was committed.
    pub fn version(&self) -> u32 {
        self.version
    }

    /// Returns the position of the command.
    pub fn position(&self) -> Position {
        Position(self.entry.index.0)
    }

    /// Returns the leader's time for the command, in milliseconds since the Unix epoch.
    pub fn time_ms(&self) -> u64 {
        self.entry.header.time_ms
    }

    /// Returns a random number that is the same on every replica.
    pub fn seed(&self) -> u64 {
        self.entry.header.seed
    }

    /// Returns the value of `key`, or `None` if the key does not exist.
    pub fn get(&self, keyspace: &str, key: impl AsRef<[u8]>) -> Result<Option<Value>> {
        self.checked(self.changes.get(self.find(keyspace)?, key.as_ref()))
    }

    /// Iterates over the pairs in `range`, in key order.
    pub fn range(
        &self,
        keyspace: &str,
        range: impl KeyRange,
    ) -> Result<Box<dyn Iterator<Item = Result<strandline_engine::Pair>> + '_>> {
        let pairs = self.changes.range(self.find(keyspace)?, Bounds::of(&range).to_range());
        Ok(Box::new(pairs.map(|pair| self.checked(pair))))
    }

    /// Sets `key` to `value`.
    pub fn put(
        &mut self,
        keyspace: &str,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<()> {
        Ok(self.changes.put(self.find(keyspace)?, key.as_ref(), value.as_ref())?)
    }

    /// Deletes `key`.
    pub fn delete(&mut self, keyspace: &str, key: impl AsRef<[u8]>) -> Result<()> {
        Ok(self.changes.delete(self.find(keyspace)?, key.as_ref())?)
    }

    /// Deletes all keys in `range`.
    pub fn delete_range(&mut self, keyspace: &str, range: impl KeyRange) -> Result<()> {
        Ok(self.changes.delete_range(self.find(keyspace)?, &Bounds::of(&range).to_range())?)
    }

    fn find(&self, name: &str) -> Result<KeyspaceId> {
        self.changes.find_keyspace(name).filter(|id| *id != INTERNAL).ok_or_else(|| {
            Error::InvalidArgument(format!("keyspace {name:?} does not exist; create it first"))
        })
    }

    fn checked<T>(&self, read: engine::Result<T>) -> Result<T> {
        read.map_err(|error| {
            let reason = error.to_string();
            self.failure.borrow_mut().get_or_insert(error);
            engine::Error::Stopped { reason }.into()
        })
    }
}
