//! The table of all commands, and the vocabulary in which each family writes its part.

use std::sync::{LazyLock, OnceLock};

use super::{
    ApplyHandler, CheckHandler, Command, Handler, Keys, collections, dump, geo, keys, numbered,
    server, session, stream, string,
};

/// Defines part of the table. Each row has a name, an arity, flags, keys, a group and a handler,
/// and then its traits, each after a comma. All of them can use the names in [`row`].
macro_rules! commands {
    ($($name:literal $arity:literal $flags:ident $keys:ident $group:literal $handler:expr $(, $trait:expr)*;)*) => {{
        #[allow(unused_imports, reason = "a family may define all of its flags and keys itself")]
        use $crate::commands::table::row::*;
        &[$($crate::commands::Command {
            name: $name,
            arity: $arity,
            flags: $flags,
            keys: $keys,
            group: $group,
            handler: $handler,
            traits: &[$($trait),*],
        },)*]
    }};
}

/// Turns a function that serves several commands into a handler, by supplying its last arguments.
macro_rules! with {
    ($function:path, $($argument:expr),+) => {
        |store, args, reply| $function(store, args, reply, $($argument),+)
    };
}

/// The common flags, key positions and handlers for rows of the table.
pub(crate) mod row {
    use super::{ApplyHandler, CheckHandler, Handler, Keys};
    pub(crate) use crate::commands::Handler::{Read, Server};
    pub(crate) use crate::commands::Trait::*;
    use crate::commands::counted_keys;

    pub(crate) type Flags = &'static [&'static str];

    pub(crate) const READ: Flags = &["readonly"];
    pub(crate) const READ_FAST: Flags = &["readonly", "fast"];
    pub(crate) const WRITE: Flags = &["write", "denyoom"];
    pub(crate) const WRITE_FAST: Flags = &["write", "denyoom", "fast"];
    pub(crate) const REMOVE: Flags = &["write"];
    pub(crate) const REMOVE_FAST: Flags = &["write", "fast"];

    pub(crate) const NO_KEYS: Keys = Keys::range(0, 0, 0);
    pub(crate) const ONE: Keys = Keys::range(1, 1, 1);
    pub(crate) const TWO: Keys = Keys::range(1, 2, 1);
    pub(crate) const ALL: Keys = Keys::range(1, -1, 1);
    pub(crate) const PAIRS: Keys = Keys::range(1, -1, 2);
    pub(crate) const SECOND: Keys = Keys::range(2, 2, 1);
    /// `numkeys key [key ...]`
    pub(crate) const COUNTED: Keys = NO_KEYS.and(counted_keys::<1>);
    /// `destination numkeys key [key ...]`
    pub(crate) const ONE_AND_COUNTED: Keys = ONE.and(counted_keys::<2>);

    /// A write whose arguments are examined only when it is executed.
    pub(crate) const fn write(apply: ApplyHandler) -> Handler {
        checked(|_| Ok(()), apply)
    }

    /// A write that `check` can reject before it is sent to the executor.
    pub(crate) const fn checked(check: CheckHandler, apply: ApplyHandler) -> Handler {
        Handler::Write { check, apply }
    }
}

const FAMILIES: &[&[Command]] = &[
    string::COMMANDS,
    string::bits::COMMANDS,
    string::hyperloglog::COMMANDS,
    keys::COMMANDS,
    keys::sort::COMMANDS,
    dump::COMMANDS,
    geo::COMMANDS,
    collections::hash::COMMANDS,
    collections::list::COMMANDS,
    collections::set::COMMANDS,
    collections::sorted_set::COMMANDS,
    collections::blocking::COMMANDS,
    session::COMMANDS,
    stream::COMMANDS,
    numbered::COMMANDS,
    server::COMMANDS,
];

const COUNT: usize = {
    let mut count = 0;
    let mut family = 0;
    while family < FAMILIES.len() {
        count += FAMILIES[family].len();
        family += 1;
    }
    count
};

/// All commands.
pub static COMMANDS: &[Command] = &{
    let mut all = [FAMILIES[0][0]; COUNT];
    let mut index = 0;
    let mut family = 0;
    while family < FAMILIES.len() {
        let mut row = 0;
        while row < FAMILIES[family].len() {
            all[index] = FAMILIES[family][row];
            index += 1;
            row += 1;
        }
        family += 1;
    }
    all
};

/// The size of the name index. It is far above the number of commands, so most lookups probe once.
const SLOTS: usize = 2048;

/// Indexes into [`COMMANDS`] by the hash of the name, with linear probing.
static BY_NAME: LazyLock<[Option<u16>; SLOTS]> = LazyLock::new(|| {
    let mut slots = [None; SLOTS];
    for (index, command) in (0..).zip(COMMANDS) {
        let mut slot = slot_of(command.name.as_bytes());
        while slots[slot].is_some() {
            slot = (slot + 1) % SLOTS;
        }
        slots[slot] = Some(index);
    }
    slots
});

fn slot_of(name: &[u8]) -> usize {
    let hash = name.iter().fold(name.len(), |hash, byte| {
        hash.wrapping_mul(31).wrapping_add(usize::from(byte.to_ascii_lowercase()))
    });
    hash % SLOTS
}

/// Returns the index in [`COMMANDS`] of the command with this name, ignoring case. It knows the old
/// name of a renamed command too, so the name in a new request goes to [`index_for_client`].
pub fn index_of(name: &[u8]) -> Option<usize> {
    let by_name = &*BY_NAME;
    let mut slot = slot_of(name);
    while let Some(index) = by_name[slot].map(usize::from) {
        if COMMANDS[index].name.as_bytes().eq_ignore_ascii_case(name) {
            return Some(index);
        }
        slot = (slot + 1) % SLOTS;
    }
    let is_it = |new: &String| new.as_bytes().eq_ignore_ascii_case(name);
    let (old, _) = RENAMED.get()?.iter().find(|(_, new)| new.as_ref().is_some_and(is_it))?;
    COMMANDS.iter().position(|command| command.name == *old)
}

/// Like [`index_of`], but only for the names that clients may use.
pub fn index_for_client(name: &[u8]) -> Option<usize> {
    let index = index_of(name)?;
    let is_current = |current: &str| current.as_bytes().eq_ignore_ascii_case(name);
    (RENAMED.get().is_none() || client_name(&COMMANDS[index]).is_some_and(is_current))
        .then_some(index)
}

/// Like [`find`], but only for the names that clients may use.
pub fn find_for_client(name: &[u8]) -> Option<&'static Command> {
    index_for_client(name).map(|index| &COMMANDS[index])
}

/// The name of a command in the table, and its new name unless it is disabled.
pub type Rename = (&'static str, Option<String>);

/// The effect of `rename-command`. A request keeps its new name all the way to the executor, so
/// these belong to the whole process.
static RENAMED: OnceLock<Vec<Rename>> = OnceLock::new();

/// Renames and disables commands. Only the first call with any has an effect.
pub fn rename(names: &[Rename]) {
    if !names.is_empty() {
        RENAMED.get_or_init(|| names.to_vec());
    }
}

/// Returns the name that clients must use for a command, or `None` if it is disabled.
pub fn client_name(command: &Command) -> Option<&'static str> {
    let renamed = RENAMED.get().and_then(|all| all.iter().find(|(old, _)| *old == command.name));
    renamed.map_or(Some(command.name), |(_, new)| new.as_deref())
}

/// Returns the name in the table for the name in a request, or nothing if there is no such command.
pub fn own_name(name: &[u8]) -> &'static str {
    find(name).map_or("", |command| command.name)
}

/// Returns the command with this name, ignoring case.
pub fn find(name: &[u8]) -> Option<&'static Command> {
    index_of(name).map(|index| &COMMANDS[index])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::fixture::with_args;

    #[test]
    fn a_pop_of_many_elements_is_not_brief() {
        for (line, is_brief) in
            [("lpop k", true), ("spop k 99", true), ("zpopmin k 1000000", false)]
        {
            assert_eq!(with_args(line, |args| find(args.at(0)).unwrap().is_brief(args)), is_brief);
        }
    }

    #[test]
    fn every_command_is_found_by_name() {
        for (index, command) in COMMANDS.iter().enumerate() {
            assert_eq!(command.name, command.name.to_lowercase());
            assert_eq!(index_of(command.name.to_uppercase().as_bytes()), Some(index));
        }
        assert!(find(b"gett").is_none());
        assert!(find(b"").is_none());
    }

    #[test]
    fn key_positions_follow_the_arguments() {
        let cases: &[(&str, &[usize])] = &[
            ("get a", &[1]),
            ("mset a 1 b 2", &[1, 3]),
            ("msetex 2 a 1 b 2 ex 5", &[2, 4]),
            ("msetex 2 a 1 b", &[]),
            ("del a b c", &[1, 2, 3]),
            ("copy a b", &[1, 2]),
            ("zunionstore d 2 a b weights 1 2", &[1, 3, 4]),
            ("lmpop 2 a b left", &[2, 3]),
            ("lmpop 9 a b left", &[]),
            ("strandline session do 1 1 rename a b", &[6, 7]),
            ("xreadgroup group streams streams count 1 streams a b > >", &[7, 8]),
            ("xread streams streams 0", &[2]),
            ("sort a by store get store store b", &[1, 7]),
            ("georadius a 0 0 1 m store b storedist c", &[1, 9]),
            ("bitop and a b c", &[2, 3, 4]),
            ("ping", &[]),
        ];
        for (line, expected) in cases {
            let found: Vec<_> =
                with_args(line, |args| find(args.at(0)).unwrap().key_positions(args).collect());
            assert_eq!(found, *expected, "{line}");
        }
    }
}
