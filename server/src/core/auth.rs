//! The users of a server, and the authentication and authorization of its connections.
//!
//! A user comes from the first of these sources that defines it:
//!
//! 1. The node's `aclfile` and `user` settings. Commands cannot change these users, so the file is
//!    always the truth, and it lets an operator back in after a mistake with `ACL SETUSER`.
//! 2. The replicated table that `ACL SETUSER` changes. It is part of the state of the first group,
//!    or of the cluster map if the cluster is sharded.
//! 3. For `default` only, a built-in user that may do everything.
//!
//! `requirepass` adds a password to `default`, unless `ACL SETUSER` has set that user's passwords.
//! In a cluster, `CONFIG SET requirepass` sets them too, in the same table.
//!
//! A replica that has just been opened holds the users of its last flush, which may be none. The
//! map of an unsharded cluster therefore has a copy, which applies until the replica has caught up.
//! The map on a node's disk can be old too, so the node serves no data until it is confirmed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant};

use strandline_node::clock;
use strandline_redis::acl::{self, DEFAULT_USER, Denied, SharedUsers, User, UserTable};
use strandline_redis::clients::OwnedArgs;
use strandline_redis::commands::{Command, table};
use strandline_redis::error::CommandError;
use strandline_redis::executor::machine::Shared;
use strandline_redis::resp::Args;

use super::client::{Client, Clients};
use crate::config::{Config, ConfigError};
use crate::sync::lock;

/// The number of bytes of a key, channel or user name that the ACL log keeps.
const LOGGED_LEN_MAX: usize = 256;

type FileUsers = BTreeMap<String, Arc<User>>;

/// All users that a server knows.
#[derive(Debug)]
pub struct Users {
    local: Mutex<Local>,
    /// Increases after each change of `local` or of the replicated table.
    version: Arc<AtomicU64>,
    /// The version at which the connections of deleted users were last closed.
    swept_version: AtomicU64,
    log: Mutex<VecDeque<Denial>>,
}

/// This node's settings, and its source of the replicated table.
#[derive(Debug, Default)]
struct Local {
    /// The state machine that holds the replicated table.
    machine: Option<Arc<Shared>>,
    /// Whether `machine` has caught up with its leader since it was opened.
    is_machine_current: bool,
    map: Option<MapUsers>,
    /// Whether `map` may lack changes that were made while this node was down.
    is_map_unconfirmed: bool,
    /// The version of [`Users`] at which the server became a cluster node, or 0 if it is none.
    joined_version: u64,
    file: FileUsers,
    /// The rule that adds the hash of `requirepass`, if that is set.
    password_rule: Option<String>,
    log_len_max: usize,
}

/// The users in the latest cluster map.
#[derive(Debug)]
struct MapUsers {
    version: u64,
    encoded: Vec<u8>,
    table: UserTable,
    /// Whether this node has the original, in its replica of the first group.
    is_copy: bool,
}

/// How well a node knows the replicated users.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Knowledge {
    /// It is a cluster node that has not received a map yet.
    Missing,
    /// It has a map, but no other node has confirmed that the users in it are recent.
    Unconfirmed,
    /// Its replica of the first group has not caught up yet.
    Old,
    #[default]
    Current,
}

impl Local {
    fn knowledge(&self) -> Knowledge {
        match &self.map {
            None if self.joined_version != 0 => Knowledge::Missing,
            Some(_) if self.is_map_unconfirmed => Knowledge::Unconfirmed,
            Some(map) if map.is_copy && !self.is_machine_current => Knowledge::Old,
            _ => Knowledge::Current,
        }
    }

    /// Returns the users that `ACL SETUSER` has created.
    fn table(&self) -> UserTable {
        // An empty copy may not have been made yet, as when a standalone store founds a cluster.
        let applies =
            |map: &&MapUsers| !map.is_copy || !self.is_machine_current && !map.encoded.is_empty();
        let from_map = self.map.as_ref().filter(applies).map(|map| map.table.clone());
        from_map.or_else(|| Some(self.machine.as_ref()?.users.table())).unwrap_or_default()
    }
}

/// An entry of `ACL LOG`. Repeated denials share one entry.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub(crate) struct Denial {
    pub(crate) count: usize,
    /// `auth`, `command`, `key`, `channel` or `database`.
    pub(crate) reason: String,
    pub(crate) object: Vec<u8>,
    pub(crate) user: Vec<u8>,
    /// The `CLIENT LIST` line of the latest client.
    pub(crate) client: String,
    pub(crate) time_ms: u64,
}

impl Denial {
    /// Returns what repeated denials have in common.
    pub(crate) fn subject(&self) -> (&str, &[u8], &[u8]) {
        (&self.reason, &self.object, &self.user)
    }
}

impl Users {
    /// Creates the users of a server without local settings.
    pub fn new(machine: Option<Arc<Shared>>) -> Self {
        let version =
            machine.as_ref().map(|shared| shared.users.version().clone()).unwrap_or_default();
        // Version 0 is reserved for a connection that has not looked up its user yet.
        version.fetch_add(1, Ordering::Release);
        let local = Mutex::new(Local { machine, ..Local::default() });
        Self { local, version, swept_version: AtomicU64::new(0), log: Mutex::default() }
    }

    /// Returns the table for a state machine that will be passed to [`read_from`](Self::read_from).
    pub(crate) fn new_table(&self) -> SharedUsers {
        SharedUsers::counting(self.version.clone())
    }

    /// Takes the replicated users from this state machine, once it has caught up.
    pub(crate) fn read_from(&self, machine: Arc<Shared>) {
        self.change_local(|local| {
            local.machine = Some(machine);
            local.is_machine_current = false;
        });
    }

    /// Records that the server is becoming a cluster node. Its clients so far have logged in
    /// without regard to the cluster's users.
    pub(crate) fn join_cluster(&self) {
        self.change_local(|local| local.joined_version = self.version() + 1);
    }

    /// Records whether the users in this node's map may be older than an acknowledged change.
    pub(crate) fn set_map_unconfirmed(&self, is_unconfirmed: bool) {
        self.change_local(|local| local.is_map_unconfirmed = is_unconfirmed);
    }

    /// Returns whether neither the first group nor the other nodes have confirmed the users yet.
    pub(crate) fn is_map_unconfirmed(&self) -> bool {
        lock(&self.local).is_map_unconfirmed
    }

    /// Returns whether the replicated users may be missing or out of date.
    pub(crate) fn is_catching_up(&self) -> bool {
        lock(&self.local).knowledge() != Knowledge::Current
    }

    /// Records that the group of `machine` has confirmed a read. That ends the catch-up if it is
    /// the machine with the users.
    pub(crate) fn note_confirmed(&self, machine: &Arc<Shared>) {
        let mut local = lock(&self.local);
        let has_users = local.machine.as_ref().is_some_and(|own| Arc::ptr_eq(own, machine));
        if has_users
            && !local.is_machine_current
            && local.map.as_ref().is_some_and(|map| map.is_copy)
        {
            local.is_machine_current = true;
            local.is_map_unconfirmed = false;
            self.version.fetch_add(1, Ordering::Release);
        }
    }

    /// Returns the replicated users and settings, as far as this node knows them.
    pub(crate) fn table(&self) -> UserTable {
        lock(&self.local).table()
    }

    /// Returns a text that is equal on two nodes if they have the same replicated table.
    pub(crate) fn digest(&self) -> String {
        let mut encoded = Vec::new();
        self.table().encode(&mut encoded);
        acl::hash_password(&encoded)
    }

    /// Takes the `encoded` users of a `version` of the cluster map. `is_copy` says whether that map
    /// gives this node a replica with the original.
    pub(crate) fn follow_map(&self, version: u64, encoded: &[u8], is_copy: bool) {
        let mut local = lock(&self.local);
        match &mut local.map {
            Some(known) if version <= known.version => return,
            Some(known) if known.encoded == encoded && known.is_copy == is_copy => {
                known.version = version;
                return;
            }
            _ => {}
        }

        let table = match UserTable::decode(encoded) {
            Ok((table, _)) => table,
            Err(error) => {
                return tracing::error!(%error, "the users in the cluster map are ignored");
            }
        };
        local.map = Some(MapUsers { version, encoded: encoded.to_vec(), table, is_copy });
        local.is_machine_current &= is_copy;
        self.version.fetch_add(1, Ordering::Release);
    }

    /// Splits a login of the form `user@database`, unless a user has that whole name.
    pub(crate) fn split_login<'a>(&self, name: &'a str) -> (&'a str, Option<&'a str>) {
        let parts = name.rsplit_once('@').filter(|_| self.get(name).is_none());
        parts.map_or((name, None), |(user, database)| (user, Some(database)))
    }

    fn change_local(&self, change: impl FnOnce(&mut Local)) {
        change(&mut lock(&self.local));
        self.version.fetch_add(1, Ordering::Release);
    }

    /// Returns a number that increases whenever any user may have changed.
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Applies `requirepass`, `rename-command` and `acllog-max-len`.
    pub(crate) fn configure(&self, config: &Config) {
        let password = config.requirepass.as_deref();
        table::rename(config.new_names());
        self.change_local(|local| {
            local.password_rule =
                password.map(|password| format!("#{}", acl::hash_password(password.as_bytes())));
            local.log_len_max = config.acllog_max_len;
        });
    }

    /// Replaces the users from `aclfile`. An error changes nothing.
    pub(crate) fn load_file(&self, config: &Config) -> Result<(), ConfigError> {
        let users = config.read_users()?.into_iter();
        let file = users.map(|(name, user)| (name, Arc::new(user))).collect();
        self.change_local(|local| local.file = file);
        Ok(())
    }

    /// Logs a warning if the replicated passwords take the place of this node's `requirepass`.
    pub(crate) fn warn_about_requirepass(&self) {
        if self.requirepass_rule().is_some() && self.overrides_requirepass() {
            tracing::warn!(
                "requirepass is ignored: ACL SETUSER or CONFIG SET has replaced the default \
                 user's passwords"
            );
        }
    }

    /// Returns the user with this name.
    pub(crate) fn get(&self, name: &str) -> Option<Arc<User>> {
        let from_file = lock(&self.local).file.get(name).cloned();
        let stored = from_file.or_else(|| self.table().get(name).cloned());
        if name != DEFAULT_USER || self.overrides_requirepass() {
            return stored;
        }
        let mut user = stored.map_or_else(User::unrestricted_default, Arc::unwrap_or_clone);
        // The cluster's password also protects a default user from this node's file.
        let replicated = self.table().password_rule().map(str::to_owned);
        if let Some(rule) = replicated.or_else(|| self.requirepass_rule()) {
            user.apply(&rule).expect("the hash is valid");
        }
        Some(Arc::new(user))
    }

    /// Returns all users, sorted by name.
    pub(crate) fn all(&self) -> Vec<Arc<User>> {
        let mut names: BTreeSet<String> = lock(&self.local).file.keys().cloned().collect();
        names.extend(self.table().names().chain([DEFAULT_USER]).map(str::to_owned));
        names.iter().filter_map(|name| self.get(name)).collect()
    }

    /// Returns whether `aclfile` defines this user.
    pub(crate) fn is_from_file(&self, name: &str) -> bool {
        lock(&self.local).file.contains_key(name)
    }

    /// Returns whether a cluster node should apply all committed entries before it runs this
    /// command, because the command reads the replicated users. Authenticating a local user does
    /// not wait, so that an operator can get into a node that has no leader.
    pub(crate) fn needs_catch_up(&self, command: &Command, args: Args<'_>) -> bool {
        let name = match command.name {
            "acl" => return true,
            "auth" if args.len() == 3 => args.at(1),
            "hello" => match (2..args.len() - 1).find(|at| args.is(*at, "auth")) {
                Some(at) => args.at(at + 1),
                None => return false,
            },
            _ => return false,
        };
        let name = String::from_utf8_lossy(name);
        let (name, _) = self.split_login(&name);
        name != DEFAULT_USER && !self.is_from_file(name)
    }

    /// Returns the rule that adds the password in `requirepass`, if that is set.
    pub(crate) fn requirepass_rule(&self) -> Option<String> {
        lock(&self.local).password_rule.clone()
    }

    /// Returns whether `ACL SETUSER` has set the passwords of `default`, which disables
    /// `requirepass`.
    pub(crate) fn overrides_requirepass(&self) -> bool {
        let table = self.table();
        table.get(DEFAULT_USER).is_some_and(|user| user.passwords().is_some())
            && !self.is_from_file(DEFAULT_USER)
    }

    /// Returns whether this node's file leaves it to `requirepass` to protect the default user.
    pub(crate) fn is_open_without_requirepass(&self) -> bool {
        lock(&self.local).file.get(DEFAULT_USER).is_none_or(|user| is_open(user))
    }

    /// Returns the default user if a new connection may use it without authenticating.
    pub(crate) fn anonymous(&self) -> Option<Arc<User>> {
        self.get(DEFAULT_USER).filter(|user| is_open(user))
    }

    /// Returns the current version of `user`, or `None` if it was deleted, even if another user now
    /// has its name.
    pub(crate) fn current(&self, user: &User) -> Option<Arc<User>> {
        self.get(user.name()).filter(|current| current.created() == user.created())
    }

    /// Returns whether a client that has logged in as `old`, before this node knew the replicated
    /// users, could also log in as `new`.
    fn confirms_login(&self, old: &User, new: &User) -> bool {
        let table = self.table();
        let is_replicated = if self.is_from_file(new.name()) {
            new.name() == DEFAULT_USER && table.password_rule().is_some()
        } else {
            table.get(new.name()).is_some()
        };
        if !is_replicated {
            return true;
        }

        let is_kept = |new: &[String]| {
            old.passwords().is_some_and(|old| old.iter().all(|hash| new.contains(hash)))
        };
        new.is_enabled() && new.passwords().is_none_or(is_kept)
    }

    /// Closes the connections of deleted users. This reaches idle and blocked connections, which do
    /// not look up their user.
    pub(crate) fn disconnect_deleted(&self, clients: &Clients) {
        let version = self.version();
        if self.swept_version.swap(version, Ordering::Relaxed) == version {
            return;
        }
        for client in clients.all() {
            let user = client.identity().user.clone();
            if user.is_some_and(|user| user.name() != DEFAULT_USER && self.current(&user).is_none())
            {
                client.kill();
            }
        }
    }

    /// Returns the ACL log, newest entry first.
    pub(crate) fn log(&self) -> MutexGuard<'_, VecDeque<Denial>> {
        lock(&self.log)
    }

    pub(crate) fn record(&self, reason: &'static str, object: &[u8], user: &[u8], client: &Client) {
        let [object, user] = [object, user].map(|bytes| &bytes[..bytes.len().min(LOGGED_LEN_MAX)]);
        let len_max = lock(&self.local).log_len_max;
        let client = client.line(None);
        let mut log = self.log();
        let same = |old: &Denial| old.subject() == (reason, object, user);
        let earlier = log.iter().position(same).and_then(|index| log.remove(index));
        let count = earlier.map_or(1, |earlier| earlier.count + 1);
        let [object, user] = [object, user].map(<[u8]>::to_vec);
        let time_ms = clock::now_ms();
        log.push_front(Denial { count, reason: reason.into(), object, user, client, time_ms });
        log.truncate(len_max);
    }
}

fn is_open(user: &User) -> bool {
    user.is_enabled() && user.passwords().is_none()
}

/// Returns whether the settings alone let clients in without a password. Fails if `aclfile` is
/// invalid.
pub(crate) fn allows_anonymous(config: &Config) -> Result<bool, ConfigError> {
    let is_open = config.read_users()?.get(DEFAULT_USER).is_none_or(is_open);
    Ok(is_open && config.requirepass.is_none())
}

/// The user of one connection.
#[derive(Debug, Default)]
pub struct Login {
    /// `None` until the connection has authenticated.
    user: Option<Arc<User>>,
    /// The version of [`Users`] at which `user` was looked up.
    version: u64,
    /// Whether the login outlasts a change of passwords. One that was accepted before the node had
    /// caught up does not, because the node may not have known of any password.
    is_verified: bool,
    /// How well the node knew the replicated users at `version`.
    knowledge: Knowledge,
    /// Whether `user` is that of another node's settings, which this node cannot look up.
    is_borrowed: bool,
    /// When a command first had to wait for the node to learn the users.
    waiting_since: Option<Instant>,
    /// The number of times that `user` was replaced.
    changes: u64,
    /// The description of `user`, once a request has needed it.
    description: OnceLock<String>,
}

impl Login {
    /// Returns the user, if the connection has authenticated.
    pub fn user(&self) -> Option<&Arc<User>> {
        self.user.as_ref()
    }

    /// Returns the permissions that the leader applies to this connection's scripts.
    pub(crate) fn description(&self) -> &[u8] {
        let describe = || self.user.as_ref().expect("the client has authenticated").description();
        self.description.get_or_init(describe).as_bytes()
    }

    /// Returns the start of the [description](Self::description), which identifies the user.
    pub(crate) fn identity(&self) -> &[u8] {
        let description = self.description();
        let words = description.split(|byte| *byte == b' ').take(2);
        &description[..words.map(<[u8]>::len).sum::<usize>() + 1]
    }

    /// Returns a number that increases whenever the user or its permissions may have changed.
    pub(crate) fn changes(&self) -> u64 {
        self.changes
    }

    /// Returns the [version](Users::version) of the users at which the user was looked up.
    pub(crate) fn users_version(&self) -> u64 {
        self.version
    }

    /// Returns whether the connection has authenticated, or does not need to.
    pub fn is_authenticated(&self) -> bool {
        self.user.is_some()
    }

    /// Returns whether the node had not caught up when the user was looked up.
    pub(crate) fn is_early(&self) -> bool {
        self.knowledge != Knowledge::Current
    }

    /// Returns whether the user is only assumed to be as it is, because the node has none of the
    /// replicated users yet.
    pub(crate) fn is_assumed(&self, users: &Users) -> bool {
        self.knowledge == Knowledge::Missing
            && self.user.as_ref().is_some_and(|user| !users.is_from_file(user.name()))
    }

    /// Returns whether the login rests on a map that may be out of date. The cluster's
    /// `requirepass` also applies to a default user from the file.
    pub(crate) fn is_unconfirmed(&self, users: &Users) -> bool {
        let is_replicated = |name| name == DEFAULT_USER || !users.is_from_file(name);
        self.knowledge == Knowledge::Unconfirmed
            && self.user.as_ref().is_some_and(|user| is_replicated(user.name()))
    }

    /// Returns how long ago the connection first waited for the node to learn the users.
    pub(crate) fn time_waited(&mut self) -> Duration {
        self.waiting_since.get_or_insert_with(Instant::now).elapsed()
    }

    /// Checks that the user may run a command, whose number of arguments is valid, in a numbered
    /// database. Rejecting unauthenticated connections is left to the caller.
    ///
    /// # Errors
    ///
    /// Returns the missing permission, to be passed to [`deny`](Self::deny).
    pub fn check(&self, command: &Command, args: Args<'_>, database: usize) -> Result<(), Denied> {
        self.user.as_ref().map_or(Ok(()), |user| user.check(command, args, database))
    }

    /// Like [`check`](Self::check), but allows nothing if the connection has lost its user.
    pub(crate) fn allows(&self, command: &Command, args: Args<'_>, database: usize) -> bool {
        self.user.as_ref().is_some_and(|user| user.check(command, args, database).is_ok())
    }

    /// Returns whether the user may still run a command without keys, whose effect lasts.
    pub(crate) fn allows_words(&self, words: &[&str]) -> bool {
        let words = OwnedArgs::new(words.iter().map(|word| word.as_bytes()));
        let command = table::find(words.args().at(0)).expect("the command is in the table");
        self.allows(command, words.args(), 0)
    }

    /// Records a denial in the ACL log and returns the `NOPERM` reply.
    pub fn deny(&self, denied: Denied, users: &Users, client: &Client) -> CommandError {
        let (reason, object) = match &denied {
            Denied::Command(name) => ("command", name.as_bytes()),
            Denied::Key(key) => ("key", &key[..]),
            Denied::Channel(channel) => ("channel", &channel[..]),
            Denied::Database(object) => ("database", object.as_bytes()),
        };
        let user = self.user.as_ref().map_or(DEFAULT_USER, |user| user.name());
        users.record(reason, object, user.as_bytes(), client);
        denied.into()
    }

    /// Keeps the login when passwords change, because this connection has changed the users itself.
    pub(crate) fn mark_verified(&mut self) {
        self.is_verified = true;
    }

    /// Acts as a user that the client's own node has authenticated and keeps checking.
    pub(crate) fn borrow_from_peer(&mut self, user: Arc<User>, client: &Client) {
        self.is_borrowed = true;
        self.knowledge = Knowledge::Current;
        self.set(Some(user), client);
    }

    /// Picks up changes to the users. A connection whose user was deleted is closed, and one that
    /// has not authenticated becomes `default` if that needs no password.
    pub(crate) fn refresh(&mut self, users: &Users, client: &Client) {
        let version = users.version();
        let previous = std::mem::replace(&mut self.version, version);
        if previous == version || self.is_borrowed {
            return;
        }

        // This comes before the lookup, so the user is at least as current as it says.
        let local = lock(&users.local);
        let was_verified = self.is_verified && previous >= local.joined_version;
        self.knowledge = local.knowledge();
        drop(local);
        self.is_verified = was_verified || !self.is_early();

        let is_valid = |old: &User, new: &User| was_verified || users.confirms_login(old, new);
        let user = match &self.user {
            None => users.anonymous(),
            Some(user) => users.current(user).filter(|new| is_valid(user, new)).or_else(|| {
                client.kill();
                None
            }),
        };
        self.set(user, client);
    }

    pub(crate) fn set(&mut self, user: Option<Arc<User>>, client: &Client) {
        self.description.take();
        client.is_known.fetch_or(user.is_some(), Ordering::Relaxed);
        client.identity().user.clone_from(&user);
        self.user = user;
        self.changes += 1;

        let no_evict = &client.no_evict;
        if no_evict.load(Ordering::Relaxed) && !self.allows_words(&["client", "no-evict", "on"]) {
            no_evict.store(false, Ordering::Relaxed);
        }
    }
}
