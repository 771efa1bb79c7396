//! Keyspace events: the changes that write commands report, under the names that Redis uses.

use std::fmt;

/// The class of an event, as in the Redis setting `notify-keyspace-events`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventClass {
    /// `g`: commands for keys of any type, such as `DEL`, `EXPIRE` and `RENAME`.
    Generic,
    /// `$`: string commands.
    String,
    /// `l`: list commands.
    List,
    /// `s`: set commands.
    Set,
    /// `h`: hash commands.
    Hash,
    /// `z`: sorted set commands.
    SortedSet,
    /// `t`: stream commands.
    Stream,
    /// `x`: an expired key was deleted.
    Expired,
    /// `n`: a key was created.
    New,
}

impl EventClass {
    /// All classes, in the order of their numbers in the log.
    pub(crate) const ALL: [Self; 9] = [
        Self::Generic,
        Self::String,
        Self::List,
        Self::Set,
        Self::Hash,
        Self::SortedSet,
        Self::Stream,
        Self::Expired,
        Self::New,
    ];
}

/// One change to one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Event<'a> {
    /// The class of the event.
    pub class: EventClass,
    /// The name of the event, such as `lpush`.
    pub name: &'a str,
    /// The number of the key's database.
    pub database: usize,
    /// The user key.
    pub key: &'a [u8],
}

/// An upper bound on the bytes that an event adds to an entry besides its name and key.
const EVENT_OVERHEAD: usize = 8;

/// A list of events. They share their buffers, so recording an event usually does not allocate.
#[derive(Debug, Default)]
pub struct Events {
    list: Vec<Stored>,
    names: String,
    keys: Vec<u8>,
}

/// An event with the positions of its name and its key in the buffers.
#[derive(Debug)]
struct Stored {
    class: EventClass,
    database: usize,
    name: std::ops::Range<usize>,
    key: std::ops::Range<usize>,
}

impl Events {
    /// Appends an event.
    pub fn push(&mut self, Event { class, name, database, key }: Event<'_>) {
        let name_start = self.names.len();
        let key_start = self.keys.len();
        self.names.push_str(name);
        self.keys.extend_from_slice(key);
        let name = name_start..self.names.len();
        let key = key_start..self.keys.len();
        self.list.push(Stored { class, database, name, key });
    }

    /// Returns the events in the order in which they happened.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = Event<'_>> {
        self.starting_at(0)
    }

    /// Returns the events after the first `count`.
    pub(crate) fn starting_at(&self, count: usize) -> impl ExactSizeIterator<Item = Event<'_>> {
        self.list[count..].iter().map(|stored| Event {
            class: stored.class,
            database: stored.database,
            name: &self.names[stored.name.clone()],
            key: &self.keys[stored.key.clone()],
        })
    }

    /// Returns an upper bound on the size of the events in an entry.
    pub(crate) fn encoded_len(&self) -> usize {
        self.list.len() * EVENT_OVERHEAD + self.names.len() + self.keys.len()
    }

    /// Frees the spare room.
    pub(crate) fn shrink(&mut self) {
        self.list.shrink_to_fit();
        self.names.shrink_to_fit();
        self.keys.shrink_to_fit();
    }

    /// Keeps only the first `len` events.
    pub fn truncate(&mut self, len: usize) {
        self.list.truncate(len);
        self.names.truncate(self.list.last().map_or(0, |last| last.name.end));
        self.keys.truncate(self.list.last().map_or(0, |last| last.key.end));
    }
}

/// The letters in the order in which Redis prints them. The position of a letter is its bit. The
/// classes `e` (eviction) and `d` (modules) are accepted, but such events never happen.
const LETTERS: &str = "g$lshzxetdnKE";
/// The classes that `A` stands for: all letters before `n`.
const ALL: u16 = (1 << 10) - 1;

/// The setting `notify-keyspace-events`: a set of event classes, and whether to publish them by key
/// (`K`), by event (`E`) or both.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NotifyFlags(u16);

impl NotifyFlags {
    /// Parses the value of the setting. Returns `None` if a letter is not supported.
    pub fn parse(text: &str) -> Option<Self> {
        let bits = |letter| match letter {
            'A' => Some(ALL),
            _ => LETTERS.find(letter).map(|position| 1 << position),
        };
        text.chars().try_fold(0, |flags, letter| Some(flags | bits(letter)?)).map(Self)
    }

    pub(super) fn has(self, letter: char) -> bool {
        LETTERS.find(letter).is_some_and(|position| self.0 & 1 << position != 0)
    }

    pub(super) fn includes(self, class: EventClass) -> bool {
        self.0 != 0
            && self.has(match class {
                EventClass::Generic => 'g',
                EventClass::String => '$',
                EventClass::List => 'l',
                EventClass::Set => 's',
                EventClass::Hash => 'h',
                EventClass::SortedSet => 'z',
                EventClass::Stream => 't',
                EventClass::Expired => 'x',
                EventClass::New => 'n',
            })
    }
}

impl fmt::Display for NotifyFlags {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (all, rest) =
            if self.0 & ALL == ALL { ("A", Self(self.0 & !ALL)) } else { ("", *self) };
        let letters: String = LETTERS.chars().filter(|letter| rest.has(*letter)).collect();
        write!(out, "{all}{letters}")
    }
}
