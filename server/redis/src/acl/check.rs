//! Decides whether a user may run a command.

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
    /// The database with this number, or `*` for all of them.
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
    /// the numbered `database` is selected.
    ///
    /// # Errors
    ///
    /// Returns the first permission that is missing.
    pub fn check(&self, command: &Command, args: Args<'_>, database: usize) -> Result<(), Denied> {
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
        database: usize,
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
        selected: usize,
    ) -> Result<(), Denied> {
        let Some(allowed) = &self.databases else { return Ok(()) };

        // The command itself refuses an invalid number.
        let named = |at: usize| numbers::database(args.get(at)?).ok();
        let used = match command.name {
            "flushall" => return Err(Denied::Database("*".into())),
            "select" => vec![named(1)],
            "swapdb" => vec![named(1), named(2)],
            "move" => vec![Some(selected), named(2)],
            "copy" => {
                let targets = (4..args.len()).filter(|at| args.is(at - 1, "db")).map(named);
                targets.chain([Some(selected)]).collect()
            }
            "cluster" if args.is(1, "getkeysinslot") || args.is(1, "countkeysinslot") => {
                vec![Some(selected)]
            }
            _ if command.has(Trait::Publishes) => return Ok(()),
            _ if command.has_data() || command.has(Trait::Watches) => vec![Some(selected)],
            _ => return Ok(()),
        };
        match used.into_iter().flatten().find(|number| !allowed.contains(number)) {
            Some(number) => Err(Denied::Database(number.to_string())),
            None => Ok(()),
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

    /// Returns whether this user has read access to a key in some numbered database.
    pub fn may_read_key(&self, key: &[u8]) -> bool {
        self.rule_sets().any(|set| set.has_readable_key(key))
    }

    /// Returns whether this user has read access to a key in all numbered databases.
    pub fn may_read_key_everywhere(&self, key: &[u8]) -> bool {
        self.rule_sets().any(|set| set.databases.is_none() && set.has_readable_key(key))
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
    pub fn may_use_channel(&self, channel: &[u8], is_pattern: bool) -> bool {
        self.rule_sets().any(|set| set.has_channel(channel, is_pattern))
    }

    fn has_channel(&self, channel: &[u8], is_pattern: bool) -> bool {
        let covers = |grant: &[u8]| {
            if is_pattern { grant == channel } else { pattern_matches(grant, channel, false) }
        };
        self.channels.iter().any(|grant| grant == "*" || covers(grant.as_bytes()))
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
