//! Parses configuration files in TOML or redis.conf syntax.
//!
//! The first line that is neither empty nor a comment decides the syntax. A TOML file is flat,
//! without sections, and its names may use `_` in place of `-`. A line of redis.conf is split and
//! unescaped like an inline request, as in Redis.

#![allow(clippy::disallowed_methods, reason = "it reads the files of the operator")]

use std::fs::File;
use std::io;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use strandline_disk::text;
use strandline_redis::resp::split_words;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::{ConfigError, Kind, Origin, Result, Setting, find};

/// One setting in a file.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Assignment {
    pub(super) name: String,
    pub(super) value: String,
    /// The line number, starting at 1.
    pub(super) line: usize,
}

/// Reads a configuration or ACL file.
pub(super) fn read_text(path: &Path) -> Result<String> {
    File::open(path).and_then(text::read).map_err(|source| unreadable(path, source))
}

/// Returns the files that `include` names. As in Redis, a pattern need not match any file.
pub(super) fn included(pattern: &str) -> Result<Vec<PathBuf>> {
    let path = Path::new(pattern);
    if !pattern.contains(['*', '?', '[']) || path.exists() {
        return Ok(vec![path.into()]);
    }

    // This skips hidden files, such as the swap files of editors.
    let options =
        glob::MatchOptions { require_literal_leading_dot: true, ..glob::MatchOptions::new() };
    let paths = glob::glob_with(pattern, options).map_err(io::Error::other);
    let paths = paths.and_then(|paths| paths.map(|path| path.map_err(io::Error::other)).collect());
    paths.map_err(|source| unreadable(path, source))
}

fn unreadable(path: &Path, source: io::Error) -> ConfigError {
    ConfigError::Unreadable { path: path.into(), source }
}

/// Returns the lines that are neither empty nor comments, with their numbers.
pub(super) fn directives(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let lines = (1..).zip(text.lines().map(str::trim_ascii));
    lines.filter(|(_, content)| !content.is_empty() && !content.starts_with('#'))
}

/// Returns the settings and the syntax errors in `text`, in order. TOML ends at its first error.
pub(super) fn parse(path: &Path, text: &str) -> Vec<Result<Assignment>> {
    if !is_toml(text) {
        // A file of any name may have redis.conf syntax, so the name only selects the error.
        let assignments = parse_redis(path, text);
        let is_named_toml = path.extension().is_some_and(|extension| extension == "toml");
        if !is_named_toml || assignments.iter().all(Result::is_ok) {
            return assignments;
        }
    }
    match parse_toml(path, text) {
        Ok(assignments) => assignments.into_iter().map(Ok).collect(),
        Err(error) => vec![Err(error)],
    }
}

/// Adds the likely cause to an `error` about a line of `text` that has an invisible character.
pub(super) fn name_invisible(mut error: ConfigError, path: &Path, text: &str) -> ConfigError {
    use ConfigError::{Invalid, Malformed, Unknown};

    // The error may be about an included file.
    let cause = |file: &Path, line: usize| {
        text::invisible(text.lines().nth(line - 1).filter(|_| file == path)?)
    };
    match &mut error {
        Unknown { origin: Origin::File { path, line }, .. } => {
            if let Some(reason) = cause(path, *line) {
                return Malformed { path: path.clone(), line: *line, reason };
            }
        }
        Malformed { path, line, reason }
        | Invalid { origin: Origin::File { path, line }, expected: reason, .. } => {
            if let Some(cause) = cause(path, *line).filter(|cause| !reason.contains(cause)) {
                *reason = format!("{reason}; {cause}");
            }
        }
        _ => {}
    }
    error
}

fn is_toml(text: &str) -> bool {
    directives(text).next().is_none_or(|(_, line)| {
        line.starts_with('[')
            || line.split_once('=').is_some_and(|(name, _)| !name.trim().contains([' ', '\t']))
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
        let setting = find(&name.get_ref().replace('_', "-"));
        // A number or a boolean is converted, which would change a password or a path.
        let converted = |value: &Spanned<DeValue<'_>>, converted: String| {
            let typed = &text[value.span()];
            match setting.map(|setting| setting.kind) {
                Some(Kind::Secret) => Ok(typed.to_owned()),
                Some(Kind::Path | Kind::BackupUrl) if typed != converted => Err(malformed(
                    at,
                    format!("a path needs quotes; this one reads as {converted}"),
                )),
                _ => Ok(converted),
            }
        };
        let text_of = |value: &Spanned<DeValue<'_>>| match value.get_ref() {
            DeValue::String(string) => text::check(string)
                .map(str::to_owned)
                .map_err(|error| malformed(at, error.to_string())),
            DeValue::Integer(number) => converted(value, number.to_string()),
            DeValue::Boolean(is_on) => converted(value, if *is_on { "yes" } else { "no" }.into()),
            DeValue::Float(number) => converted(value, number.to_string()),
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
            let is_single = |setting: &Setting| *word_counts(setting.name).end() == 1;
            if values.len() != 1 && setting.is_some_and(is_single) {
                return Err(malformed(at, format!("{name} takes a single value, not an array")));
            }
            values = vec![values.join(if name == "join" { "," } else { " " })];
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
    for (line, content) in directives(text) {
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
    let content = text::check(content).map_err(|error| error.to_string())?;
    let words = split_words(content.as_bytes()).ok_or("unbalanced quotes")?;
    let mut words = words
        .into_iter()
        .map(|word| String::from_utf8(word).map_err(|_| "the escaped bytes are not valid UTF-8"));
    let name = words.next().transpose()?.unwrap_or_default().to_ascii_lowercase();
    let words = words.collect::<std::result::Result<Vec<_>, _>>()?;

    // A comment after a value would otherwise become part of a path or a password. In the rules of
    // `user`, `#` starts a password hash.
    if name != "user" && words.iter().skip(1).any(|word| word.starts_with('#')) {
        return Err("a comment must be on a line of its own".into());
    }
    // The words are split again later, which would turn the rest of a password into rules.
    if name == "user"
        && words.iter().any(|word| word.bytes().any(|byte| byte.is_ascii_whitespace()))
    {
        return Err("a rule cannot contain a space; give such a password as its #hash".into());
    }
    // A single word may be a password that has slipped onto the next line.
    if words.is_empty() && find(&name).is_none() {
        return Err("a line must have the form: SETTING VALUE".into());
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
    fn a_malformed_file_named_toml_gets_the_error_of_toml() {
        let path = Path::new("s.toml");
        let found = parse(path, "```toml\ndir = \"data\"\nport = 1\n```\n");
        assert!(matches!(found[..], [Err(ConfigError::Malformed { line: 1, .. })]), "{found:?}");
        assert!(matches!(parse(path, "dir data\nport 1")[..], [Ok(_), Ok(_)]));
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
    fn a_line_of_redis_conf_is_split_and_unescaped_as_bytes() {
        for (line, expected) in [
            (r#"bind "127.0.0.1"  '::1'"#, Ok("127.0.0.1 ::1")),
            (r#"dir "/cr\xc3\xa8me""#, Ok("/crème")),
            (r#""dir" a"\b\xz""#, Ok("a\u{8}xz")),
            (r"dir 'a\b\'c'", Ok(r"a\b'c")),
            ("dir \u{a0}a\u{2003}b\u{a0}", Ok("\u{a0}a\u{2003}b\u{a0}")),
            ("requirepass\tYQ==", Ok("YQ==")),
            (r#"dir "a"b"#, Err("unbalanced quotes")),
            (r#"dir "cr\xe8me""#, Err("not valid UTF-8")),
        ] {
            match (parse(Path::new("f"), line).remove(0), expected) {
                (Ok(found), Ok(value)) => assert_eq!(found.value, value),
                (Err(error), Err(cause)) => assert!(error.to_string().contains(cause), "{error}"),
                (found, _) => panic!("{line}: {found:?}"),
            }
        }
    }

    #[test]
    fn only_a_comment_may_be_in_another_encoding() {
        for (bytes, is_valid) in [
            (&b"# cr\xe8me\ndir a"[..], true),
            (b"# cr\xe8me\ndir = 'a'", true),
            (b"dir cr\xe8me", false),
            (b"dir = 'cr\xe8me'", false),
        ] {
            let found = parse(Path::new("f"), &text::read(bytes).unwrap()).remove(0);
            assert_eq!(found.is_ok(), is_valid, "{found:?}");
        }
    }

    #[test]
    fn only_a_list_can_be_an_array_in_toml() {
        let value = |text| parse(Path::new("f"), text).remove(0).map(|found| found.value);
        assert_eq!(value("join = ['a:1', 'b:2']").unwrap(), "a:1,b:2");
        assert_eq!(value("user-rate-limits = ['a=1', 'b=2']").unwrap(), "a=1 b=2");
        for text in ["requirepass = []", "dir = ['a', 'b']"] {
            assert!(value(text).unwrap_err().to_string().contains("a single value"), "{text}");
        }
    }

    #[test]
    fn a_pattern_includes_the_visible_files_in_order() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["b.conf", "a.conf", "._a.conf", "c.txt"] {
            std::fs::write(dir.path().join(name), "").unwrap();
        }
        let included = |name| included(&format!("{}/{name}", dir.path().display())).unwrap();

        assert_eq!(included("*.conf"), ["a.conf", "b.conf"].map(|name| dir.path().join(name)));
        assert!(included("none/*.conf").is_empty());
        assert_eq!(included("missing"), [dir.path().join("missing")]);
    }
}
