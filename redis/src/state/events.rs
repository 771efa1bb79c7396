//! Keyspace events: the changes that write commands report, under the names that Redis uses.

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

/// One change to one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Event<'a> {
    /// The class of the event.
    pub class: EventClass,
    /// The name of the event, such as `lpush`.
    pub name: &'static str,
    /// The number of the key's database.
    pub database: usize,
    /// The user key.
    pub key: &'a [u8],
}

/// A list of events. The keys share one buffer, so recording an event usually does not allocate.
#[derive(Debug, Default)]
pub struct Events {
    /// Each event without its key, and the position of the key in `keys`.
    list: Vec<(Event<'static>, std::ops::Range<usize>)>,
    keys: Vec<u8>,
}

impl Events {
    /// Appends an event.
    pub fn push(&mut self, event: Event<'_>) {
        let Event { class, name, database, key } = event;
        let start = self.keys.len();
        self.keys.extend_from_slice(key);
        self.list.push((Event { class, name, database, key: &[] }, start..self.keys.len()));
    }

    /// Returns the events in the order in which they happened.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = Event<'_>> {
        self.list.iter().map(|(event, key)| Event { key: &self.keys[key.clone()], ..*event })
    }

    /// Keeps only the first `len` events.
    pub fn truncate(&mut self, len: usize) {
        self.list.truncate(len);
        self.keys.truncate(self.list.last().map_or(0, |(_, key)| key.end));
    }
}
