//! The settings `user-rate-limits` and `database-rate-limits`.

use std::collections::BTreeMap;

use super::{Kind, Rates};

/// Returns `None` unless each entry is `NAME=COMMANDS[/BYTES]` with a name of its own.
pub(super) fn parse(text: &str) -> Option<Rates> {
    let mut limits = BTreeMap::new();
    for entry in text.split_whitespace() {
        let (name, rates) = entry.rsplit_once('=').filter(|(name, _)| !name.is_empty())?;
        let (commands, bytes) = rates.split_once('/').unwrap_or((rates, "0"));
        let rates = [commands.parse().ok()?, Kind::Bytes.normalize(bytes).ok()?.parse().ok()?];
        if limits.insert(name.to_owned(), rates).is_some() {
            return None;
        }
    }
    Some(limits)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_limits_are_refused() {
        assert_eq!(parse("app=1000/5mb 0=0/1k a=b=7").unwrap().len(), 3);
        for text in ["app", "=5", "app=", "app=x", "app=1/", "app=-1", "app=1/2/3", "a=1 a=2"] {
            assert!(parse(text).is_none(), "{text}");
        }
    }
}
