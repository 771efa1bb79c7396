//! The value of `client-output-buffer-limit`.

use std::fmt;
use std::time::Duration;

use super::value::parse_bytes;

/// The limits of one class of clients. A size of 0 is no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OutputLimit {
    /// A client with this many unsent bytes is disconnected at once.
    pub hard: usize,
    /// A client is also disconnected if it has this many for longer than `soft_time`.
    pub soft: usize,
    /// How long the soft limit may be exceeded.
    pub soft_time: Duration,
}

/// The limits of all classes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OutputLimits {
    /// For clients without subscriptions.
    pub normal: OutputLimit,
    /// For replicas. They are served from the log, so only published messages wait for them.
    pub replica: OutputLimit,
    /// For subscribers and monitors.
    pub pubsub: OutputLimit,
}

impl OutputLimits {
    /// Applies groups of `class hard soft seconds`. The other classes keep their limits. Returns
    /// `None` if the text is malformed.
    pub(super) fn with(mut self, text: &str) -> Option<Self> {
        let text = text.to_ascii_lowercase();
        let words: Vec<&str> = text.split_whitespace().collect();
        let size = |word| usize::try_from(parse_bytes(word)?).ok();
        for group in words.chunks(4) {
            let [class, hard, soft, seconds] = *group else { return None };
            let limit = match class {
                "normal" => &mut self.normal,
                "replica" | "slave" => &mut self.replica,
                "pubsub" => &mut self.pubsub,
                _ => return None,
            };
            let soft_time = Duration::from_secs(seconds.parse().ok()?);
            *limit = OutputLimit { hard: size(hard)?, soft: size(soft)?, soft_time };
        }
        Some(self)
    }
}

impl fmt::Display for OutputLimit {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} {} {}", self.hard, self.soft, self.soft_time.as_secs())
    }
}

impl fmt::Display for OutputLimits {
    /// Writes the form that Redis reports.
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "normal {} slave {} pubsub {}", self.normal, self.replica, self.pubsub)
    }
}
