//! Decides whether a user may run a command.

use strandline_replication::cluster::DEFAULT_DATABASE;

use super::databases::{self, Databases, Selected};
use super::user::User;
use crate::commands::categories::is_in_category;
use crate::commands::{Command, Trait, numbered, numbers, pattern_matches};
use crate::error::CommandError;
use crate::resp::Args;

/// Writes that do not return or copy stored data, so that write access to their keys is enough.
/// Any write that is not listed also needs read access, which is the safe default.
#[rustfmt::skip]
const WRITE_ONLY: &[&str] = &[
    "append", "del", "expire", "expireat", "geoadd", "hdel", "hmset", "hset", "hsetnx", "linsert",
    "lpush", "lpushx", "lrem", "lset", "ltrim", "mset", "msetnx", "persist", "pexpire", "pexpireat",
    "pfadd", "psetex", "restore", "rpush", "rpushx", "sadd", "setex", "setnx", "setrange", "srem",
    "unlink", "xack", "xadd", "xdel", "xtrim", "zrem", "zremrangebylex", "zremrangebyrank",
    "zremrangebyscore",
];

/// Writes that store a result in their first key and only read the others.
#[rustfmt::skip]
const STORES: &[&str] = &[
    "bitop", "geosearchstore", "sdiffstore", "sinterstore", "sunionstore", "zdiffstore",
    "zinterstore", "zrangestore", "zunionstore",
];

/// The permission that a user lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Denied {
    /// The command with this name.
    Command(String),
    /// This key.
    Key(Vec<u8>),
    /// This channel or channel pattern.
    Channel(Vec<u8>),
    /// A database, by its number or name. As in Valkey, the name of the command stands for the
    /// numbered databases that it uses without naming them.
    Database(String),
}

impl From<Denied> for CommandError {
    fn from(denied: Denied) -> Self {
        let action = match denied {
            Denied::Command(name) => format!("run the '{name}' command"),
            Denied::Key(_) => "access one of the keys used as arguments".into(),
            Denied::Channel(_) => "access one of the channels used as arguments".into(),
            Denied::Database(_) => {
                return CommandError::other("NOPERM No permissions to access database");
            }
        };
        format!("NOPERM this user has no permissions to {action}").into()
    }
}

impl User {
    /// Checks whether this user may run `command` with `args`, whose number must be valid, while
    /// `database` is selected.
    ///
    /// # Errors
    ///
    /// Returns the first permission that is missing.
    pub fn check(
        &self,
        command: &Command,
        args: Args<'_>,
        database: Selected<'_>,
    ) -> Result<(), Denied> {
        // One set of rules must allow the whole command.
        self.check_rules(command, args, database).or_else(|denied| {
            let allows = |selector: &User| selector.check_rules(command, args, database).is_ok();
            if self.selectors.iter().any(allows) { Ok(()) } else { Err(denied) }
        })
    }

    fn check_rules(
        &self,
        command: &Command,
        args: Args<'_>,
        database: Selected<'_>,
    ) -> Result<(), Denied> {
        let has_all_keys = self.keys.iter().any(|key| key.read && key.write && key.pattern == "*");
        let has_all_commands = self.allows_all && self.commands.is_empty();
        if has_all_keys && has_all_commands && self.channels == ["*"] && self.databases.is_none() {
            return Ok(());
        }
        // A client can always authenticate as another user, or leave.
        if command.flags.contains(&"no_auth") {
            return Ok(());
        }
        self.check_command(command, args)?;
        if let Some((inner, args)) = numbered::inner_command(command, args) {
            return self.check_rules(inner, args, database);
        }
        self.check_databases(command, args, database)?;
        if !has_all_keys {
            self.check_keys(command, args)?;
        }
        self.check_channels(command, args)
    }

    fn check_command(&self, command: &Command, args: Args<'_>) -> Result<(), Denied> {
        let matches = |target: &str| match (target.strip_prefix('@'), target.split_once('|')) {
            (Some(category), _) => is_in_category(command, args.get(1), category),
            (None, Some((name, first))) => name == command.name && args.is(1, first),
            (None, None) => target == command.name,
        };
        let deciding = self.commands.iter().rfind(|rule| matches(&rule.target));
        if deciding.map_or(self.allows_all, |rule| rule.allows) {
            Ok(())
        } else {
            Err(Denied::Command(command.name.to_owned()))
        }
    }

    fn check_databases(
        &self,
        command: &Command,
        args: Args<'_>,
        selected: Selected<'_>,
    ) -> Result<(), Denied> {
        let Some(allowed) = &self.databases else { return Ok(()) };
        let Selected { name, number, is_sentinel } = selected;

        let require = |is_allowed: bool, object: &str| {
            if is_allowed { Ok(()) } else { Err(Denied::Database(object.to_owned())) }
        };
        let here = if name == DEFAULT_DATABASE { command.name } else { name };
        let current = || require(allowed.has(name, number), here);
        // The command itself refuses an invalid number.
        let argument = |at: usize| match args.get(at).map(numbers::database) {
            Some(Ok(number)) => require(allowed.has(name, number), &number.to_string()),
            _ => Ok(()),
        };
        let named = |at: usize| args.get(at).and_then(databases::as_name);

        match command.name {
            "select" => {
                named(1).map_or_else(|| argument(1), |to| require(allowed.has_part(to), to))
            }
            "swapdb" => argument(1).and_then(|()| argument(2)),
            "move" => current().and_then(|()| argument(2)),
            "copy" => {
                let mut targets = (4..args.len()).filter(|at| args.is(at - 1, "db"));
                current().and_then(|()| targets.try_for_each(argument))
            }
            "cluster" if args.is(1, "getkeysinslot") || args.is(1, "countkeysinslot") => current(),

            // These show, replace or reconfigure all numbers of a named database.
            "flushall" | "monitor" | "sync" | "psync" | "follow" | "replicaof" | "slaveof" => {
                require(allowed.has_whole(name), here)
            }
            "debug" if args.is(1, "digest") => require(allowed.has_whole(name), here),
            "database" => named(2).map_or(Ok(()), |other| require(allowed.has_whole(other), other)),
            // The log has the keys and values of commands in all named databases.
            "slowlog" if args.is(1, "get") => require(false, command.name),
            // These show or stop a running script, whatever its database is, or empty the cache of
            // scripts that all databases share.
            "function" if args.is(1, "stats") || args.is(1, "kill") => require(false, command.name),
            "script" if args.is(1, "flush") || args.is(1, "kill") => require(false, command.name),

            _ if command.has(Trait::Subscribes) && is_sentinel => Ok(()),
            _ if uses_named_database(command, args) => require(allowed.has_part(name), here),
            _ if command.has_data() || command.has(Trait::Watches) => current(),
            _ => Ok(()),
        }
    }

    fn check_keys(&self, command: &Command, args: Args<'_>) -> Result<(), Denied> {
        // The patterns of SORT can name any key.
        if command.name.starts_with("sort")
            && (2..args.len()).any(|at| args.is(at, "by") || args.is(at, "get"))
            && !self.keys.iter().any(|key| key.read && key.pattern == "*")
        {
            return Err(Denied::Key(b"*".to_vec()));
        }
        for (index, position) in command.key_positions(args).enumerate() {
            let key = args.at(position);
            let (read, write) = required_access(command, args, index);
            let is_granted = self.keys.iter().any(|grant| {
                (grant.read || !read)
                    && (grant.write || !write)
                    && pattern_matches(grant.pattern.as_bytes(), key, false)
            });
            if !is_granted {
                return Err(Denied::Key(key.to_vec()));
            }
        }
        Ok(())
    }

    fn check_channels(&self, command: &Command, args: Args<'_>) -> Result<(), Denied> {
        let (count, is_pattern) = match command.name {
            "publish" | "spublish" => (1, false),
            "subscribe" | "ssubscribe" => (usize::MAX, false),
            "psubscribe" => (usize::MAX, true),
            _ => return Ok(()),
        };
        match args.from(1).take(count).find(|channel| !self.has_channel(channel, is_pattern)) {
            Some(channel) => Err(Denied::Channel(channel.to_vec())),
            None => Ok(()),
        }
    }

    /// Returns whether this user may select a named database.
    pub fn may_enter(&self, name: &str) -> bool {
        self.rule_sets().any(|set| set.has_part(name))
    }

    /// Returns whether any of its rules are restricted to some databases.
    pub fn has_database_rule(&self) -> bool {
        self.rule_sets().any(|set| set.databases.is_some())
    }

    /// Returns whether this user has read access to a key in some number of a named database.
    pub fn may_read_key(&self, name: &str, key: &[u8]) -> bool {
        self.rule_sets().any(|set| set.has_part(name) && set.has_readable_key(key))
    }

    /// Returns whether this user has read access to a key in all numbers of a named database, or
    /// without a name in all databases.
    pub fn may_read_key_throughout(&self, name: Option<&str>, key: &[u8]) -> bool {
        let is_whole = |all: &Databases| name.is_some_and(|name| all.has_whole(name));
        let mut sets = self.rule_sets().filter(|set| set.databases.as_ref().is_none_or(is_whole));
        sets.any(|set| set.has_readable_key(key))
    }

    fn has_part(&self, name: &str) -> bool {
        self.databases.as_ref().is_none_or(|all| all.has_part(name))
    }

    /// Returns the user's own rules and its selectors.
    fn rule_sets(&self) -> impl Iterator<Item = &User> {
        [self].into_iter().chain(&self.selectors)
    }

    fn has_readable_key(&self, key: &[u8]) -> bool {
        let mut readable = self.keys.iter().filter(|grant| grant.read);
        readable.any(|grant| pattern_matches(grant.pattern.as_bytes(), key, false))
    }

    /// Returns whether this user may use a channel. A pattern of `PSUBSCRIBE` must equal one of the
    /// user's patterns, because matching one pattern against another could widen the access.
    pub fn may_use_channel(
        &self,
        selected: Selected<'_>,
        channel: &[u8],
        is_pattern: bool,
    ) -> bool {
        let mut sets =
            self.rule_sets().filter(|set| selected.is_sentinel || set.has_part(selected.name));
        sets.any(|set| set.has_channel(channel, is_pattern))
    }

    /// Returns whether a message that one of its subscriptions has matched may reach this user. A
    /// subscription can match the keyspace events of databases that the user may not use.
    pub fn may_receive(&self, selected: Selected<'_>, channel: &[u8]) -> bool {
        let is_event_of_sentinel = selected.is_sentinel && matches!(channel, [b'+' | b'-', ..]);
        let is_granted = |all: &Databases| match databases::of_channel(channel) {
            Some(number) => all.has(selected.name, number),
            None => all.has_part(selected.name) || is_event_of_sentinel,
        };
        let mut sets = self.rule_sets().filter(|set| set.databases.as_ref().is_none_or(is_granted));
        sets.any(|set| set.has_channel(channel, false))
    }

    fn has_channel(&self, channel: &[u8], is_pattern: bool) -> bool {
        let covers = |grant: &[u8]| {
            if is_pattern { grant == channel } else { pattern_matches(grant, channel, false) }
        };
        self.channels.iter().any(|grant| grant == "*" || covers(grant.as_bytes()))
    }
}

/// Returns whether a command uses what the numbers of the selected named database share: its
/// channels, its functions, the changes of its keys or its slots.
fn uses_named_database(command: &Command, args: Args<'_>) -> bool {
    match command.name {
        "pubsub" | "function" => true,
        "client" => args.is(1, "tracking") && args.is(2, "on"),
        "cluster" => is_in_category(command, args.get(1), "admin"),
        _ => command.has(Trait::Publishes) || command.has(Trait::Subscribes),
    }
}

/// Returns whether a command needs to read and to write its key number `index`.
fn required_access(command: &Command, args: Args<'_>, index: usize) -> (bool, bool) {
    let has_option = |from, word| (from..args.len()).any(|at| args.is(at, word));
    match command.name {
        _ if command.flags.contains(&"readonly") => (true, false),
        "watch" => (true, false),
        "set" => (has_option(3, "get"), true),
        "zadd" => (has_option(2, "incr"), true),
        "copy" => (index == 0, index != 0),
        "pfmerge" => (true, index == 0),
        "sort" | "georadius" | "georadiusbymember" => (index == 0, index != 0),
        name if STORES.contains(&name) => (index != 0, index == 0),
        name => (!WRITE_ONLY.contains(&name), true),
    }
}
