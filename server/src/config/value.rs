//! The types of setting values, and their conversion to a normal form.

use strandline_redis::clients::NotifyFlags;

use super::{Rates, Target, backup_url};

/// The values that a setting accepts.
#[derive(Clone, Copy, Debug)]
pub enum Kind {
    /// An integer between two inclusive bounds.
    Number(i64, i64),
    /// A size in bytes, with an optional suffix `k`, `kb`, `m`, `mb`, `g` or `gb`.
    Bytes,
    /// A size in bytes, or a percentage of the memory budget.
    BytesOrPercent,
    /// `yes` or `no`.
    Switch,
    /// One of the given words.
    Choice(&'static [&'static str]),
    /// Any text.
    Text,
    /// The path of a file or directory.
    Path,
    /// A password, which is never printed or logged.
    Secret,
    /// Permission bits in octal.
    Mode,
    /// `HOST:PORT`, or empty.
    Address,
    /// `HOST PORT`. `no one` means empty.
    Primary,
    /// Letters that select keyspace events.
    Events,
    /// A time of at least a second, such as `90`, `15m` or `1d`.
    Interval,
    /// A directory, `s3://BUCKET/PREFIX`, or empty.
    BackupUrl,
    /// `NAME=COMMANDS[/BYTES] ...`
    RateLimits,
}

impl Kind {
    /// Returns the normal form of `value`.
    ///
    /// # Errors
    ///
    /// Returns a description of the expected value, in Redis's words where it has them.
    pub(crate) fn normalize(self, value: &str) -> Result<String, String> {
        match self {
            Kind::Path if value.starts_with('~') => {
                Err("only a shell expands ~, so write the whole path, or start it with ./".into())
            }
            Kind::Text | Kind::Path | Kind::Secret => Ok(value.to_owned()),
            Kind::Primary | Kind::Address if value.trim().is_empty() => Ok(String::new()),
            Kind::Primary if value.trim().eq_ignore_ascii_case("no one") => Ok(String::new()),
            Kind::Primary => Target::parse(value)
                .map(|target| target.as_words())
                .ok_or_else(|| "argument must be a host and a port, such as 'db1 6379'".into()),
            Kind::Address => split_address(value)
                .map(|_| value.to_owned())
                .ok_or_else(|| "argument must be HOST:PORT, such as 127.0.0.1:6379".into()),
            Kind::Number(min, max) => match value.parse::<i64>() {
                Ok(number) if (min..=max).contains(&number) => Ok(number.to_string()),
                Ok(_) => Err(format!("argument must be between {min} and {max} inclusive")),
                Err(_) => Err("argument couldn't be parsed into an integer".into()),
            },
            Kind::Events => NotifyFlags::parse(value)
                .map(|flags| flags.to_string())
                .ok_or_else(|| "Invalid event class character. Use 'Ag$lshzxeKEtdn'.".into()),
            Kind::Interval => parse_interval(value)
                .map(|_| value.to_owned())
                .ok_or_else(|| "argument must be a time such as 90s, 15m, 6h or 1d".into()),
            Kind::BackupUrl if value.is_empty() => Ok(String::new()),
            Kind::BackupUrl => backup_url::check(value).map(|()| value.to_owned()),
            Kind::RateLimits => parse_rates(value).map(|_| value.to_owned()).ok_or_else(|| {
                "expected NAME=COMMANDS[/BYTES] once for each name, as in 'app=1000/5mb'".into()
            }),
            Kind::Mode => match u32::from_str_radix(value, 8) {
                Ok(mode @ ..=0o777) => Ok(format!("{mode:o}")),
                _ => Err("argument must be octal permission bits, such as 770".into()),
            },
            Kind::Bytes => parse_bytes(value)
                .map(|bytes| bytes.to_string())
                .ok_or_else(|| "argument must be a memory value".into()),
            Kind::BytesOrPercent => match value.strip_suffix('%').map(str::parse::<u8>) {
                Some(Ok(percent)) if percent <= 100 => Ok(format!("{percent}%")),
                Some(_) => Err("percentage argument must be less or equal to 100".into()),
                None => Kind::Bytes.normalize(value),
            },
            Kind::Switch => match value.to_ascii_lowercase().as_str() {
                "yes" | "true" | "1" => Ok("yes".into()),
                "no" | "false" | "0" => Ok("no".into()),
                _ => Err("argument must be 'yes' or 'no'".into()),
            },
            Kind::Choice(words) => {
                let found = words.iter().find(|word| word.eq_ignore_ascii_case(value));
                found.map(|word| (*word).to_owned()).ok_or_else(|| {
                    format!("argument must be one of the following: {}", words.join(", "))
                })
            }
        }
    }
}

/// Splits `HOST:PORT`, removing the brackets around an IPv6 address.
pub fn split_address(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    let host = host.trim_start_matches('[').trim_end_matches(']');
    (!host.is_empty()).then_some((host, port.parse().ok()?))
}

/// Returns whether a host name or an IP address can contain this character.
pub(crate) fn is_in_host(character: char) -> bool {
    character.is_ascii_alphanumeric() || "-_.:".contains(character)
}

/// Parses a time between a second and a year. A number without a unit counts seconds.
pub fn parse_interval(value: &str) -> Option<std::time::Duration> {
    let seconds = value.parse().map(std::time::Duration::from_secs).ok();
    let interval = seconds.or_else(|| humantime::parse_duration(value).ok())?;
    (1..=366 * 24 * 3600).contains(&interval.as_secs()).then_some(interval)
}

/// Returns `None` unless each entry is `NAME=COMMANDS[/BYTES]` with a name of its own.
pub(super) fn parse_rates(text: &str) -> Option<Rates> {
    let mut limits = Rates::new();
    for entry in text.split_whitespace() {
        let (name, rates) = entry.rsplit_once('=').filter(|(name, _)| !name.is_empty())?;
        let (commands, bytes) = rates.split_once('/').unwrap_or((rates, "0"));
        let rates = [commands.parse().ok()?, parse_bytes(bytes)?.unsigned_abs()];
        if limits.insert(name.to_owned(), rates).is_some() {
            return None;
        }
    }
    Some(limits)
}

pub(super) fn parse_bytes(value: &str) -> Option<i64> {
    let value = value.to_ascii_lowercase();
    let digits = value.trim_end_matches(|character: char| character.is_ascii_alphabetic());
    let factor: i64 = match &value[digits.len()..] {
        "" | "b" => 1,
        "k" => 1000,
        "kb" => 1 << 10,
        "m" => 1_000_000,
        "mb" => 1 << 20,
        "g" => 1_000_000_000,
        "gb" => 1 << 30,
        _ => return None,
    };
    digits.parse::<i64>().ok().filter(|count| *count >= 0)?.checked_mul(factor)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_percentage_is_at_most_100() {
        let normal = |value: &str| Kind::BytesOrPercent.normalize(value).ok();
        assert_eq!(normal("1mb"), Some("1048576".into()));
        assert_eq!(normal("100%"), Some("100%".into()));
        for value in ["101%", "200%", "%", "-1%", "x"] {
            assert_eq!(normal(value), None, "{value}");
        }
    }

    #[test]
    fn malformed_rate_limits_are_refused() {
        assert_eq!(parse_rates("app=1000/5mb 0=0/1k a=b=7").unwrap().len(), 3);
        for text in ["app", "=5", "app=", "app=x", "app=1/", "app=-1", "app=1/2/3", "a=1 a=2"] {
            assert!(parse_rates(text).is_none(), "{text}");
        }
    }

    #[test]
    fn sizes_have_units() {
        for (text, expected) in [("1", 1), ("2kb", 2048), ("3MB", 3 << 20), ("1k", 1000)] {
            assert_eq!(parse_bytes(text), Some(expected), "{text}");
        }
        for text in ["", "x", "1tb", "-", "9999999999gb"] {
            assert_eq!(parse_bytes(text), None, "{text}");
        }
    }
}
