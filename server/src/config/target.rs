//! The address of a primary.

use std::fmt;

/// The address at which a primary serves clients.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Target {
    /// A host name or an IP address.
    pub host: String,
    /// The port for clients.
    pub port: u16,
}

impl fmt::Display for Target {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(out, "[{}]:{}", self.host, self.port)
        } else {
            write!(out, "{}:{}", self.host, self.port)
        }
    }
}

impl Target {
    /// Parses `host port`.
    pub fn parse(text: &str) -> Option<Target> {
        let mut words = text.split_whitespace();
        let host = words.next()?;
        let port = words.next()?;
        let port = port.parse().ok().filter(|port| *port > 0)?;
        let is_whole = words.next().is_none() && host.len() <= 253;
        is_whole.then(|| Target { host: host.to_owned(), port })
    }

    /// Formats the address as the arguments of `REPLICAOF`.
    pub fn as_words(&self) -> String {
        format!("{} {}", self.host, self.port)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_is_a_host_and_a_port() {
        for (text, expected) in [
            ("db 6379", Some("db:6379")),
            ("  ::1\t7 ", Some("[::1]:7")),
            ("db", None),
            ("db 0", None),
            ("db 65536", None),
            ("db 6379 discard", None),
            ("", None),
        ] {
            let found = Target::parse(text).map(|target| target.to_string());
            assert_eq!(found.as_deref(), expected, "{text}");
        }
    }
}
