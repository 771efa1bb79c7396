//! The setting `notify-keyspace-events`, which selects the events that are published.

use std::fmt;

use super::events::EventClass;

/// The letters in the order in which Redis prints them. The position of a letter is its bit. The
/// classes `e` (eviction) and `d` (modules) are accepted, but such events never happen.
const LETTERS: &str = "g$lshzxetdnKE";
/// The classes that `A` stands for: all letters before `n`.
const ALL: u16 = (1 << 10) - 1;

/// A set of event classes, and whether to publish them by key (`K`), by event (`E`) or both.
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
