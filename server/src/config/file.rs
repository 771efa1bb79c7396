//! Parses configuration files in TOML or redis.conf syntax.
//!
//! The first line that is neither empty nor a comment decides the syntax. A TOML file is flat,
//! without sections, and its names may use `_` in place of `-`. In redis.conf, a quoted value is
//! unescaped as Redis does it.

#![allow(clippy::disallowed_methods, reason = "it reads the files of the operator")]

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::ops::RangeInclusive;
use std::path::Path;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::{ConfigError, Result, find};

/// One setting in a file.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Assignment {
    pub(super) name: String,
    pub(super) value: String,
    /// The line number, starting at 1.
    pub(super) line: usize,
}

/// The size limit of a configuration or ACL file. Without it, a wrong path such as `/dev/zero`
/// would use all memory.
const FILE_LEN_MAX: u64 = 16 << 20;

/// Reads a configuration or ACL file. Fails if it is not UTF-8 or exceeds [`FILE_LEN_MAX`] bytes.
pub(super) fn read_text(path: &Path) -> Result<String> {
    let read = || {
        let mut file = File::open(path)?.take(FILE_LEN_MAX + 1);
        let text = io::read_to_string(&mut file)?;
        if file.limit() == 0 {
            let reason = format!("it is larger than {} MiB", FILE_LEN_MAX >> 20);
            return Err(io::Error::new(ErrorKind::FileTooLarge, reason));
        }
        Ok(text)
    };
    read().map_err(|source| ConfigError::Unreadable { path: path.to_path_buf(), source })
}

/// Returns the settings and the syntax errors in `text`, in order. TOML ends at its first error.
pub(super) fn parse(path: &Path, text: &str) -> Vec<Result<Assignment>> {
    if !is_toml(text) {
        return parse_redis(path, text);
    }
    match parse_toml(path, text) {
        Ok(assignments) => assignments.into_iter().map(Ok).collect(),
        Err(error) => vec![Err(error)],
    }
}

fn is_toml(text: &str) -> bool {
    let mut lines = text.lines().map(str::trim);
    let first = lines.find(|line| !line.is_empty() && !line.starts_with('#'));
    first.is_none_or(|line| {
        line.starts_with('[')
            || line.split_once('=').is_some_and(|(name, _)| !name.trim().contains(' '))
    })
}

fn parse_toml(path: &Path, text: &str) -> Result<Vec<Assignment>> {
    let malformed = |offset: usize, reason: String| ConfigError::Malformed {
        path: path.to_path_buf(),
        line: line_of(text, offset),
        reason,
    };
    let table = DeTable::parse(text).map_err(|error| {
        malformed(error.span().map_or(0, |span| span.start), error.message().to_owned())
    })?;

    let mut assignments = Vec::new();
    for (name, value) in table.get_ref() {
        let at = name.span().start;
        let text_of = |value: &Spanned<DeValue<'_>>| match value.get_ref() {
            DeValue::String(text) => Ok(text.to_string()),
            DeValue::Integer(number) => Ok(number.to_string()),
            DeValue::Boolean(is_on) => Ok(if *is_on { "yes" } else { "no" }.to_owned()),
            DeValue::Float(number) => Ok(number.to_string()),
            DeValue::Table(_) => {
                let name = name.get_ref();
                Err(malformed(at, format!("{name} is a section: settings belong at the top level")))
            }
            _ => Err(malformed(at, format!("{} is neither text nor a number", name.get_ref()))),
        };
        let mut values = match value.get_ref() {
            DeValue::Array(items) => items.iter().map(text_of).collect::<Result<Vec<_>>>()?,
            _ => vec![text_of(value)?],
        };

        let name = name.get_ref().replace('_', "-");
        let line = line_of(text, at);
        // TOML cannot repeat a key, so each item of these arrays is its own assignment.
        if !matches!(name.as_str(), "include" | "user" | "rename-command") {
            values = vec![values.join(" ")];
        }
        for value in values {
            assignments.push(Assignment { name: name.clone(), value, line });
        }
    }

    assignments.sort_by_key(|assignment| assignment.line);
    Ok(assignments)
}

/// Settings that redis.conf may repeat. Their values are joined.
const REPEATED: [&str; 2] = ["save", "client-output-buffer-limit"];

fn parse_redis(path: &Path, text: &str) -> Vec<Result<Assignment>> {
    let mut assignments: Vec<Result<Assignment>> = Vec::new();
    for (line, content) in (1..).zip(text.lines().map(str::trim)) {
        if content.is_empty() || content.starts_with('#') {
            continue;
        }
        let parsed = parse_line(content, line).map_err(|reason| ConfigError::Malformed {
            path: path.to_path_buf(),
            line,
            reason,
        });

        if let Ok(Assignment { name, value, .. }) = &parsed
            && REPEATED.contains(&name.as_str())
            && let Some(earlier) = assignments.iter_mut().flatten().find(|one| one.name == *name)
        {
            earlier.value = format!("{} {value}", earlier.value);
        } else {
            assignments.push(parsed);
        }
    }
    assignments
}

fn parse_line(content: &str, line: usize) -> std::result::Result<Assignment, String> {
    let (name, value) = content.split_once(char::is_whitespace).unwrap_or((content, ""));
    let name = name.to_ascii_lowercase();
    let words = unquote(value).ok_or("unbalanced quotes or an invalid escape sequence")?;

    // A comment after a value would otherwise become part of a path or a password. In the rules of
    // `user`, `#` starts a password hash.
    if name != "user" && words.iter().skip(1).any(|word| word.starts_with('#')) {
        return Err("a comment must be on a line of its own".into());
    }
    // The words are split again later, which would turn the rest of a password into rules.
    if name == "user" && words.iter().any(|word| word.contains(char::is_whitespace)) {
        return Err("a rule cannot contain a space; give such a password as its #hash".into());
    }
    // A setting that does not exist is reported as such.
    if find(&name).is_some_and(|setting| !word_counts(setting.name).contains(&words.len())) {
        return Err(format!(
            "wrong number of arguments for {name}; write \"\" for an empty value, and quote one \
             that contains a space"
        ));
    }
    Ok(Assignment { name, value: words.join(" "), line })
}

/// Returns how many words may follow the name of a setting in redis.conf. A missing word is often
/// an empty variable of a template, and a surplus one would become part of a password or a path.
fn word_counts(name: &str) -> RangeInclusive<usize> {
    match name {
        "save" => 0..=usize::MAX,
        "rename-command" => 2..=usize::MAX,
        "bind"
        | "client-output-buffer-limit"
        | "database-rate-limits"
        | "ignore-warnings"
        | "join"
        | "latency-tracking-info-percentiles"
        | "loadmodule"
        | "oom-score-adj-values"
        | "rdma-bind"
        | "replicaof"
        | "shutdown-on-sigint"
        | "shutdown-on-sigterm"
        | "tls-protocols"
        | "user"
        | "user-rate-limits" => 1..=usize::MAX,
        _ => 1..=1,
    }
}

/// Splits a value into words and removes their quotes. Returns `None` if a quote is not closed.
fn unquote(value: &str) -> Option<Vec<String>> {
    let mut words = Vec::new();
    let mut rest = value.chars().peekable();
    while let Some(first) = rest.find(|character| !character.is_whitespace()) {
        let mut word = String::new();
        if first != '"' && first != '\'' {
            word.push(first);
            word.extend(rest.by_ref().take_while(|character| !character.is_whitespace()));
        } else {
            loop {
                match rest.next()? {
                    character if character == first => break,
                    '\\' if first == '"' => word.push(unescape(&mut rest)?),
                    '\\' => word.push(rest.next_if_eq(&'\'').unwrap_or('\\')),
                    character => word.push(character),
                }
            }
            if rest.next().is_some_and(|character| !character.is_whitespace()) {
                return None;
            }
        }
        words.push(word);
    }
    Some(words)
}

/// Reads the part of an escape sequence after the backslash. `\xHH` is limited to ASCII, because
/// settings are text.
fn unescape(rest: &mut impl Iterator<Item = char>) -> Option<char> {
    Some(match rest.next()? {
        'n' => '\n',
        'r' => '\r',
        't' => '\t',
        'x' => char::from_u32(rest.next()?.to_digit(8)? * 16 + rest.next()?.to_digit(16)?)?,
        character => character,
    })
}

fn line_of(text: &str, offset: usize) -> usize {
    text.as_bytes()[..offset.min(text.len())].iter().filter(|byte| **byte == b'\n').count() + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_syntaxes_are_recognized() {
        for (text, expected) in [
            ("", ""),
            (
                "# text\nport = 1\nio_threads = 2\nbind = [\"a\", \"b\"]\ninsecure = true",
                "2 port=1, 3 io-threads=2, 4 bind=a b, 5 insecure=yes",
            ),
            (
                "# text\nport 1\nrequirepass \"a=\\\"b\"\n\nsave 900 1\nsave 300 10\n",
                "2 port=1, 3 requirepass=a=\"b, 5 save=900 1 300 10",
            ),
            ("requirepass #a#\nmasterauth \"a # b\"", "1 requirepass=#a#, 2 masterauth=a # b"),
        ] {
            let show = |Assignment { name, value, line }| format!("{line} {name}={value}");
            let found = parse(Path::new("f"), text).into_iter().map(Result::unwrap).map(show);
            assert_eq!(found.collect::<Vec<_>>().join(", "), expected, "{text}");
        }
    }

    #[test]
    fn open_quote_and_comment_after_a_redis_conf_value_are_refused() {
        for (line, expected) in [
            ("requirepass \"a", "unbalanced quotes"),
            ("dir data # the data", "a line of its own"),
            ("requirepass \"a\" #old", "a line of its own"),
        ] {
            let error = parse(Path::new("f"), line).remove(0).unwrap_err();
            assert!(error.to_string().contains(expected), "{line}: {error}");
        }
    }

    #[test]
    fn a_wrong_number_of_words_in_redis_conf_is_refused() {
        let parse_second = |line| parse(Path::new("f"), &format!("port 1\n{line}")).remove(1);
        for line in [
            "requirepass",
            "requirepass = tide",
            "primaryauth high tide",
            "dir my data",
            "bind",
            "slaveof",
            "include",
            "rename-command flushall",
        ] {
            let error = parse_second(line).unwrap_err().to_string();
            assert!(error.contains("line 2: wrong number") && !error.contains("tide"), "{error}");
        }
        for line in ["requirepass ''", "dir 'my data'", "bind a b", "slaveof a 1", "save"] {
            assert!(parse_second(line).is_ok(), "{line}");
        }
    }

    #[test]
    fn endless_file_is_refused() {
        let error = read_text(Path::new("/dev/zero")).unwrap_err();
        assert!(error.to_string().contains("larger than 16 MiB"), "{error}");
    }

    #[test]
    fn words_are_unquoted_as_in_redis() {
        assert_eq!(unquote(r#""127.0.0.1"  '::1'"#).unwrap(), ["127.0.0.1", "::1"]);
        assert_eq!(unquote(r#""\x41\t" 'a\b\'c'"#).unwrap(), ["A\t", "a\\b'c"]);
        assert_eq!(unquote(r#""a"b"#), None);
    }
}
