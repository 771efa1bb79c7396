//! The users of a server, and the authentication and authorization of its connections.
//!
//! A user comes from the first of these sources that defines it:
//!
//! 1. The node's `aclfile` and `user` settings. Commands cannot change these users, so the file is
//!    always the truth, and it lets an operator back in after a mistake with `ACL SETUSER`.
//! 2. The replicated table that `ACL SETUSER` changes. It is in the cluster map, or in the store
//!    of a standalone server.
//! 3. For `default` only, a built-in user that may do everything.
//!
//! `requirepass` adds a password to `default`, unless `ACL SETUSER` has set that user's passwords.
//! In a cluster, `CONFIG SET requirepass` sets them too, in the same table, and a node without a
//! `requirepass` [inherits](crate::config::protection) that of the others. A restart with
//! another `requirepass` replaces the passwords that commands have set.
//!
//! A cluster node that is cut off may have missed a change of the users. Its users therefore count
//! as *confirmed* only while it has a [lease](Node::users_lease_end_us) on them. The lease of a
//! node that has missed a change ends before that change is acknowledged.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use strandline_node::Node;
use strandline_node::platform::clock::{self, Instant};
use strandline_redis::acl::{self, DEFAULT_USER, Denied, Selected, User, UserTable};
use strandline_redis::clients::OwnedArgs;
use strandline_redis::commands::{Command, table};
use strandline_redis::error::CommandError;
use strandline_redis::executor::machine::Shared;
use strandline_redis::resp::Args;

use super::client::{Client, Clients};
use super::{Absence, Core};
use crate::config::protection::{LastPassword, Protections};
use crate::config::{Config, ConfigError};
use crate::sync::lock;

/// The number of bytes of a key, channel or user name that the ACL log keeps.
const LOGGED_LEN_MAX: usize = 256;

/// The time that a node which has started or was paused gets to confirm its users. After that, it is
/// taken to be cut off, and its operators are no longer kept waiting.
const CONFIRMATION_TIME: Duration = Duration::from_secs(1);

/// The interval at which a waiting client checks whether the users are confirmed.
pub(crate) const CONFIRMATION_POLL: Duration = Duration::from_millis(5);

type FileUsers = BTreeMap<String, Arc<User>>;

/// All users that a server knows.
#[derive(Debug)]
pub struct Users {
    /// The state machine that holds the replicated table, if the server is standalone.
    machine: Option<Arc<Shared>>,
    /// The holder of the lease, once the server has a cluster.
    node: OnceLock<Node>,
    /// The end of the last lease that was found to be over, and when that was noticed.
    lapse: Mutex<Option<(u64, Instant)>>,
    /// The checksum of the table in the cluster map, or 0 if there is none.
    checksum: AtomicU32,
    local: Mutex<Local>,
    /// Increases after each change of `local` or of the replicated table.
    version: Arc<AtomicU64>,
    /// The version at which the connections of deleted users were last closed.
    swept_version: AtomicU64,
    log: Mutex<VecDeque<Denial>>,
}

/// This node's settings, and the users in its map.
#[derive(Debug, Default)]
struct Local {
    map: Option<MapUsers>,
    file: FileUsers,
    /// The hash of their rules, or an empty string if there are none.
    file_hash: String,
    /// The rule that adds the hash of `requirepass`, if that is set.
    password_rule: Option<String>,
    last_password: LastPassword,
    log_len_max: usize,
}

/// The users in the latest cluster map.
#[derive(Debug)]
struct MapUsers {
    version: u64,
    encoded: Vec<u8>,
    table: UserTable,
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
    /// Creates the users of a server without local settings. A cluster node has no `machine`.
    pub fn new(machine: Option<Arc<Shared>>) -> Self {
        let version =
            machine.as_ref().map(|shared| shared.users.version().clone()).unwrap_or_default();
        // Version 0 is reserved for a connection that has not looked up its user yet.
        version.fetch_add(1, Ordering::Release);
        Self {
            machine,
            node: OnceLock::new(),
            lapse: Mutex::default(),
            checksum: AtomicU32::new(0),
            local: Mutex::default(),
            version,
            swept_version: AtomicU64::new(0),
            log: Mutex::default(),
        }
    }

    pub(super) fn set_node(&self, node: Node) {
        assert!(self.node.set(node).is_ok(), "a server joins only one cluster");
    }

    /// Returns whether the users and settings contain every change that has been acknowledged.
    pub(crate) fn are_confirmed(&self) -> bool {
        self.machine.is_some() || clock::steady_us() < self.lease_end_us()
    }

    /// Returns whether the node has had a lease since it started.
    pub(crate) fn were_confirmed(&self) -> bool {
        self.lease_end_us() > 0
    }

    fn lease_end_us(&self) -> u64 {
        self.node.get().map_or(0, Node::users_lease_end_us)
    }

    /// Returns whether a node whose users were just found unconfirmed may confirm them in a moment.
    pub(crate) fn expect_confirmation(&self) -> bool {
        let Some(end_us) = self.node.get().map(Node::users_lease_end_us) else { return false };
        if clock::steady_us() < end_us {
            return true;
        }

        let mut lapse = lock(&self.lapse);
        lapse.take_if(|(known_us, _)| *known_us < end_us);
        let (_, noticed) = lapse.get_or_insert_with(|| (end_us, Instant::now()));
        noticed.elapsed() < CONFIRMATION_TIME
    }

    /// Waits while a confirmation is [expected](Self::expect_confirmation). Returns whether the users
    /// are confirmed.
    pub(crate) async fn await_confirmation(&self) -> bool {
        while !self.are_confirmed() {
            if !self.expect_confirmation() {
                return false;
            }
            Box::pin(tokio::time::sleep(CONFIRMATION_POLL)).await;
        }
        true
    }

    /// Returns the replicated users and settings, as far as this node knows them.
    pub(crate) fn table(&self) -> UserTable {
        match &self.machine {
            Some(machine) => machine.users.table(),
            None => lock(&self.local).map.as_ref().map(|map| map.table.clone()).unwrap_or_default(),
        }
    }

    /// Returns a number that is equal on two nodes if they have the same table.
    pub(crate) fn checksum(&self) -> u32 {
        self.checksum.load(Ordering::Acquire)
    }

    /// Takes the `encoded` table of a `version` of the cluster map. Fails if it is malformed.
    pub(crate) fn follow_map(&self, version: u64, encoded: &[u8]) -> strandline_engine::Result<()> {
        let mut local = lock(&self.local);
        if let Some(known) = &mut local.map
            && (version <= known.version || known.encoded == encoded)
        {
            known.version = known.version.max(version);
            return Ok(());
        }

        let known = local.map.as_ref().map(|known| known.table.clone()).unwrap_or_default();
        let (table, _) = known.decode_similar(encoded)?;
        local.map = Some(MapUsers { version, encoded: encoded.to_vec(), table });
        self.checksum.store(crc32fast::hash(encoded).max(1), Ordering::Release);
        self.version.fetch_add(1, Ordering::Release);
        Ok(())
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
        table::rename(config.new_names());
        self.change_local(|local| {
            local.password_rule = config.password_rule();
            local.log_len_max = config.acllog_max_len;
        });
    }

    /// Replaces the users from `aclfile`. An error changes nothing.
    pub(crate) fn load_file(&self, config: &Config) -> Result<(), ConfigError> {
        let users = config.read_users()?;
        let lines: Vec<String> = users.values().map(User::description).collect();
        let hash = (!lines.is_empty()).then(|| acl::hash_password(lines.join("\n").as_bytes()));
        let file = users.into_iter().map(|(name, user)| (name, Arc::new(user))).collect();

        self.change_local(|local| {
            local.file = file;
            local.file_hash = hash.unwrap_or_default();
        });
        Ok(())
    }

    /// Returns text that is equal on two nodes if they have loaded the same users from their files.
    /// It is as secret as the passwords.
    pub(crate) fn file_hash(&self) -> String {
        lock(&self.local).file_hash.clone()
    }

    /// Logs a warning if the replicated passwords take the place of this node's `requirepass`.
    pub(crate) fn warn_about_requirepass(&self) {
        let own = self.requirepass_rule().and_then(|rule| Some(rule.strip_prefix('#')?.to_owned()));
        let is_valid = |hash: &String| {
            self.get(DEFAULT_USER)
                .is_some_and(|user| user.passwords().unwrap_or_default().contains(hash))
        };
        if self.overrides_requirepass() && own.is_some_and(|hash| !is_valid(&hash)) {
            tracing::warn!(
                "requirepass is ignored: ACL SETUSER or CONFIG SET has replaced the default \
                 user's passwords"
            );
        }
    }

    /// Takes the record of a standalone server, whose password may replace those in the table.
    pub(crate) fn set_last_password(&self, last: LastPassword) {
        self.change_local(|local| local.last_password = last);
    }

    /// Returns that record. It replaces no passwords once the table has others.
    pub(crate) fn last_password(&self) -> LastPassword {
        let table = self.table();
        let stored = table.get(DEFAULT_USER).and_then(|user| user.passwords());
        let last = &mut lock(&self.local).last_password;
        last.replaces.take_if(|replaced| Some(&replaced[..]) != stored);
        last.clone()
    }

    /// Returns the rules that replace the passwords of `default` in the table, if a `requirepass` is
    /// newer than those.
    pub(crate) fn pending_password_rules(&self) -> Option<[String; 2]> {
        let last = self.last_password();
        last.replaces.is_some().then(|| last.rules())
    }

    /// Returns the user with this name.
    pub(crate) fn get(&self, name: &str) -> Option<Arc<User>> {
        // This comes first, or the table could change after the old passwords were read from it.
        let pending = (name == DEFAULT_USER).then(|| self.pending_password_rules()).flatten();
        let from_file = lock(&self.local).file.get(name).cloned();
        let mut stored = from_file.or_else(|| self.table().get(name).cloned());
        if name != DEFAULT_USER {
            return stored;
        }
        if self.overrides_requirepass() {
            if let Some((user, rules)) = stored.as_mut().zip(pending) {
                Arc::make_mut(user).apply_all(rules).expect("the hash is valid");
            }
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

    /// Returns the rule that adds the password in `requirepass`, if that is set or inherited.
    pub(crate) fn requirepass_rule(&self) -> Option<String> {
        let own = lock(&self.local).password_rule.clone();
        own.or_else(|| self.inherited_rule())
    }

    /// Returns the rule for another node's `requirepass`, if this node would be open without it.
    fn inherited_rule(&self) -> Option<String> {
        let has_password = lock(&self.local).password_rule.is_some();
        let is_open = self.machine.is_none() && !has_password && self.is_open_without_requirepass();
        is_open.then(|| Protections::of(&self.table()).inherited_rule()).flatten()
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

    /// Returns whether a client that has logged in as `old`, while the users were not
    /// confirmed, could also log in as `new`.
    fn confirms_login(&self, old: &User, new: &User) -> bool {
        let table = self.table();
        let is_replicated = if self.is_from_file(new.name()) {
            new.name() == DEFAULT_USER && table.password_rule().is_some()
        } else {
            table.get(new.name()).is_some()
        };
        let is_inherited = new.name() == DEFAULT_USER && self.inherited_rule().is_some();
        if !is_replicated && !is_inherited {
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
    /// Whether the login outlasts a change of passwords. One that was accepted while the users were
    /// not confirmed does not, because the node may not have known of any password.
    is_verified: bool,
    /// Whether the users were confirmed at the last [`refresh`](Self::refresh).
    is_confirmed: bool,
    /// The [checksum](Users::checksum) of the users at `version`, or 0 if `user` is borrowed.
    checksum: u32,
    /// Whether `user` is that of another node's settings, which this node cannot look up.
    is_borrowed: bool,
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

    /// Returns whether the users were [confirmed](Users::are_confirmed) at the last refresh.
    pub(crate) fn is_confirmed(&self) -> bool {
        self.is_confirmed
    }

    /// Returns whether no change that this node may have missed can concern the user. The cluster's
    /// `requirepass` also applies to a default user from the file.
    pub(crate) fn is_reliable(&self, core: &Core) -> bool {
        let is_own = |name| name != DEFAULT_USER && core.users.is_from_file(name);
        self.is_confirmed
            || self.user.as_ref().is_some_and(|user| is_own(user.name()))
            // A node that waits for `CLUSTER MEET` is still a server of its own.
            || matches!(core.absence(), Some(Absence::Unformed(_)))
    }

    /// Returns the [checksum](Users::checksum) that the leader must have to execute a request.
    pub(crate) fn users_checksum(&self) -> u32 {
        self.checksum
    }

    /// Checks that the user may run a command, whose number of arguments is valid, in a
    /// database. Rejecting unauthenticated connections is left to the caller.
    ///
    /// # Errors
    ///
    /// Returns the missing permission, to be passed to [`deny`](Self::deny).
    pub fn check(
        &self,
        command: &Command,
        args: Args<'_>,
        database: Selected<'_>,
    ) -> Result<(), Denied> {
        self.user.as_ref().map_or(Ok(()), |user| user.check(command, args, database))
    }

    /// Like [`check`](Self::check), but allows nothing if the connection has lost its user.
    pub(crate) fn allows(&self, command: &Command, args: Args<'_>, database: Selected<'_>) -> bool {
        self.user.as_ref().is_some_and(|user| user.check(command, args, database).is_ok())
    }

    /// Returns whether the user may still run a command without keys, whose effect lasts.
    pub(crate) fn allows_words(&self, words: &[&str], database: Selected<'_>) -> bool {
        let words = OwnedArgs::new(words.iter().map(|word| word.as_bytes()));
        let command = table::find(words.args().at(0)).expect("the command is in the table");
        self.allows(command, words.args(), database)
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

    /// Keeps the login when passwords change, because the client's own node has verified it.
    pub(crate) fn mark_verified(&mut self) {
        self.is_verified = true;
    }

    /// Acts as a user that the client's own node has authenticated and keeps checking.
    pub(crate) fn borrow_from_peer(&mut self, user: Arc<User>, client: &Client) {
        self.is_borrowed = true;
        self.checksum = 0;
        self.set(Some(user), client);
    }

    /// Picks up changes to the users. A connection whose user was deleted is closed, and one that
    /// has not authenticated becomes `default` if that needs no password.
    pub(crate) fn refresh(&mut self, users: &Users, client: &Client) {
        // The lease and the checksum come before the lookup, so the user is at least that recent.
        self.is_confirmed = users.are_confirmed();
        let version = users.version();
        let previous = std::mem::replace(&mut self.version, version);
        let was_verified = self.is_verified && self.user.is_some();
        if previous == version || self.is_borrowed {
            self.is_verified |= self.is_confirmed;
            return;
        }
        self.checksum = users.checksum();

        let is_valid = |old: &User, new: &User| was_verified || users.confirms_login(old, new);
        let user = match &self.user {
            None => users.anonymous(),
            Some(user) => users.current(user).filter(|new| is_valid(user, new)),
        };

        // A client that has merely come too early may still send the right password.
        let is_deleted = self.user.as_ref().is_some_and(|user| users.current(user).is_none());
        if is_deleted {
            client.kill();
        } else if user.is_none() && self.user.is_some() {
            client.is_known.store(false, Ordering::Relaxed);
        }
        self.set(user, client);
        self.is_verified |= was_verified;
    }

    pub(crate) fn set(&mut self, user: Option<Arc<User>>, client: &Client) {
        self.is_verified = self.is_confirmed;
        self.description.take();
        client.is_known.fetch_or(user.is_some(), Ordering::Relaxed);
        client.identity().user.clone_from(&user);
        self.user = user;
        self.changes += 1;

        let no_evict = &client.no_evict;
        if no_evict.load(Ordering::Relaxed)
            && !self.allows_words(&["client", "no-evict", "on"], Selected::FIRST)
        {
            no_evict.store(false, Ordering::Relaxed);
        }
    }
}
