//! The Rust types of the settings, and their conversion from the normal form.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use strandline_disk::SyncMethod;
use strandline_engine::Durability;
use strandline_node::{CommitRule, Route, TlsStage};
use strandline_redis::clients::NotifyFlags;

use super::{OutputLimits, value};

/// The type of a field of [`Values`](super::Values).
pub(super) trait FromText: Sized {
    /// Converts a value in normal form. `None` means that the table pairs this type with a
    /// [`Kind`](super::Kind) that does not fit it.
    fn from_text(text: &str) -> Option<Self>;
}

macro_rules! from_text {
    ($($($type:ty),+ => $convert:expr;)+) => {$($(
        impl FromText for $type {
            fn from_text(text: &str) -> Option<Self> {
                let convert: fn(&str) -> Option<Self> = $convert;
                convert(text)
            }
        }
    )+)+};
}

from_text! {
    u8, u16, i32, i64, u64, String, PathBuf, Route, CommitRule, TlsStage => |text| text.parse().ok();
    usize => |text| Some(usize::try_from(u64::from_text(text)?).unwrap_or(usize::MAX));
    bool => |text| Some(text == "yes");
    Duration => value::parse_interval;
    NotifyFlags => NotifyFlags::parse;
    OutputLimits => |text| OutputLimits::default().with(text);
    Rates => value::parse_rates;
    Permissions => |text| u32::from_str_radix(text, 8).ok().map(Permissions);
    Durability => |text| Some(if text == "memory" { Durability::Memory } else { Durability::Disk });
    Share => |text| match text.strip_suffix('%') {
        Some(percent) => percent.parse().ok().map(Share::Percent),
        None => text.parse().ok().map(Share::Bytes),
    };
    Option<PathBuf>, Option<String> => |text| Some(text.parse().ok().filter(|_| !text.is_empty()));
    Option<SyncMethod> => |text| {
        use SyncMethod::{BufferedFdatasync, DirectFdatasync, IoUring, PortableFsync, Pwritev2};
        let methods = [IoUring, Pwritev2, DirectFdatasync, BufferedFdatasync, PortableFsync];
        let named = methods.into_iter().find(|method| method.name() == text);
        (named.is_some() || text == "auto").then_some(named)
    };
}

/// The commands and the bytes per second, by user or database. A rate of 0 means no limit.
pub type Rates = BTreeMap<String, [u64; 2]>;

/// The permission bits of a file.
#[derive(Clone, Copy, Debug)]
pub struct Permissions(pub u32);

/// A part of the memory budget. [`Config::bytes_of`](super::Config::bytes_of) returns its size.
#[derive(Clone, Copy, Debug)]
pub enum Share {
    /// A fixed size.
    Bytes(u64),
    /// A percentage of the budget.
    Percent(u64),
}

/// Defines the types of settings that take one of several words.
macro_rules! choices {
    ($($(#[$doc:meta])+ $name:ident { $($variant:ident = $word:literal),+ $(,)? })+) => {$(
        $(#[$doc])+
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $name {
            $(#[doc = concat!("`", $word, "`")] $variant),+
        }

        impl $name {
            pub(super) const WORDS: &[&str] = &[$($word),+];

            /// Returns the word that selects this value.
            pub fn word(self) -> &'static str {
                Self::WORDS[self as usize]
            }
        }

        from_text! { $name => |text| [$($name::$variant),+].into_iter().find(|one| one.word() == text); }
    )+};
}

choices! {
    /// The lowest severity that is logged.
    LogLevel {
        Debug = "debug", Verbose = "verbose", Notice = "notice", Warning = "warning",
        Nothing = "nothing",
    }
    /// The format of log messages.
    LogFormat { Text = "text", Legacy = "legacy", Json = "json" }
    /// Whether TLS clients must present a certificate.
    AuthClients { Yes = "yes", No = "no", Optional = "optional" }
    /// The clients that may run `DEBUG`.
    DebugAccess { All = "yes", Nobody = "no", Local = "local" }
    /// The events that are sent to the alert channels.
    Notified { Alerts = "alerts", All = "all" }
}
