//! The databases that one set of a user's rules may use: `db=`, `alldbs` and `resetdbs`.
//!
//! As in Valkey, a number grants one numbered database, which here is that of the named database
//! `default`. A name grants all numbers of that named database.

use std::collections::BTreeSet;
use std::fmt;

use strandline_replication::cluster::DEFAULT_DATABASE;

use crate::encoding::databases::DATABASE_COUNT;

/// The database in which a command runs.
#[derive(Clone, Copy, Debug)]
pub struct Selected<'a> {
    /// The named database.
    pub name: &'a str,
    /// The numbered database in it.
    pub number: usize,
    /// Whether the client uses the Sentinel port, whose channels belong to no database.
    pub is_sentinel: bool,
}

impl<'a> Selected<'a> {
    /// The database of a new connection.
    pub const FIRST: Selected<'static> = Selected::new(DEFAULT_DATABASE, 0);

    /// Returns a database of a client port or of a script.
    pub const fn new(name: &'a str, number: usize) -> Self {
        Self { name, number, is_sentinel: false }
    }
}

/// The list of a `db=` rule. Its `Display` form is the rule.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Databases {
    numbers: BTreeSet<usize>,
    names: BTreeSet<String>,
}

impl Databases {
    /// Parses the text after `db=`. As in Valkey, the databases need not exist.
    pub(super) fn parse(list: &str) -> Result<Self, &'static str> {
        let mut databases = Self::default();
        for item in list.split(',') {
            if as_name(item.as_bytes()).is_some() {
                databases.names.insert(item.to_owned());
                continue;
            }

            let number: i64 = item.parse().map_err(|_| "Syntax error")?;
            let number = usize::try_from(number).ok().filter(|_| number <= i64::from(i32::MAX));
            databases.numbers.insert(number.ok_or("The provided database ID is out of range")?);
        }
        Ok(databases)
    }

    /// Whether it grants this number of a named database.
    pub(super) fn has(&self, name: &str, number: usize) -> bool {
        name == DEFAULT_DATABASE && self.numbers.contains(&number) || self.names.contains(name)
    }

    /// Whether it grants all numbers of a named database.
    pub(super) fn has_whole(&self, name: &str) -> bool {
        (0..DATABASE_COUNT).all(|number| self.has(name, number))
    }

    /// Whether it grants what the numbers of a named database share, such as its channels. Valkey's
    /// rules never restrict that, so only a list of other names keeps a user out of `default`.
    pub(super) fn has_part(&self, name: &str) -> bool {
        name == DEFAULT_DATABASE && (!self.numbers.is_empty() || self.names.is_empty())
            || self.names.contains(name)
    }
}

impl fmt::Display for Databases {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let numbers = self.numbers.iter().map(usize::to_string);
        let list = numbers.chain(self.names.iter().cloned()).collect::<Vec<_>>().join(",");
        if list.is_empty() { out.write_str("resetdbs") } else { write!(out, "db={list}") }
    }
}

/// Returns `word` if a database can have it as its name.
pub(super) fn as_name(word: &[u8]) -> Option<&str> {
    let is_allowed = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    let is_name = word.first()?.is_ascii_alphabetic() && word.iter().all(is_allowed);
    str::from_utf8(word).ok().filter(|_| is_name)
}

/// Returns the first `db=` of a rule or a selector that names a database which only a cluster has.
pub fn rule_for_cluster(rule: &str) -> Option<&str> {
    let rules = rule.strip_prefix('(').map_or(rule, |rest| rest.trim_end_matches(')'));
    rules.split(' ').find(|rule| {
        let list = rule.split_at_checked(3).filter(|(start, _)| start.eq_ignore_ascii_case("db="));
        let databases = list.and_then(|(_, list)| Databases::parse(list).ok());
        databases.is_some_and(|all| all.names.iter().any(|name| name != DEFAULT_DATABASE))
    })
}

/// Returns the numbered database whose keyspace events a channel carries.
pub(super) fn of_channel(channel: &[u8]) -> Option<usize> {
    let rest = channel.strip_prefix(b"__keyspace@").or(channel.strip_prefix(b"__keyevent@"))?;
    let digits = rest.split(|byte| *byte == b'_').next()?;
    str::from_utf8(digits).ok()?.parse().ok()
}
