//! The settings that define users and rename commands: `user`, `rename-command` and `aclfile`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use strandline_disk::text::{check, invisible};
use strandline_redis::acl::{self, RuleError, User};
use strandline_redis::commands::table::{self, Rename};

use super::file::{directives, read_text};
use super::{Config, ConfigError, Kind, Origin, Result, find};

/// The users and names that the repeatable settings have added so far.
#[derive(Clone, Default)]
pub(super) struct Definitions {
    users: BTreeMap<String, User>,
    new_names: Vec<Rename>,
    /// The files in which a user has a password in clear.
    password_files: BTreeSet<PathBuf>,
}

impl Definitions {
    /// Remembers the file if these rules from it contain a password.
    pub(super) fn note_password(&mut self, path: &Path, rules: &str) {
        if rules.split_ascii_whitespace().any(|rule| rule.starts_with('>')) {
            self.password_files.insert(path.to_owned());
        }
    }

    /// Adds `NAME RULE ...`. An error is its description.
    pub(super) fn add_user(&mut self, text: &str) -> std::result::Result<(), String> {
        // It would make the following rules a part of a password. A control character that is not
        // a space is valid in a password or a key pattern.
        let is_valid = |character: char| character.is_control() && character != '\u{85}';
        if let Some(cause) = invisible(&text.replace(is_valid, "")) {
            return Err(cause);
        }

        let mut words = text.split_ascii_whitespace();
        let name = words.next().unwrap_or_default();
        let user = parse_user(name, words.clone()).map_err(|error| match error {
            RuleError::Name => error.to_string(),
            // The invalid rule may be a password without its `>`.
            RuleError::Rule { rule, reason } => match words.position(|word| word == rule) {
                Some(index) => format!("rule {} after the name is invalid: {reason}", index + 1),
                None => format!("a rule is invalid: {reason}"),
            },
        });
        let user = user.map_err(|reason| invisible(text).unwrap_or(reason))?;
        match self.users.insert(name.to_owned(), user) {
            Some(_) => Err(format!("user {name} is defined twice")),
            None => Ok(()),
        }
    }

    /// Adds the value of `rename-command`. An error is its description.
    pub(super) fn add_rename(&mut self, text: &str) -> std::result::Result<(), String> {
        let (name, new_name) = match text.split_ascii_whitespace().collect::<Vec<_>>()[..] {
            // In a flag or in TOML, the quotes are still there.
            [name] | [name, "\"\"" | "''"] => (name, None),
            [name, new_name] => (name, Some(new_name.to_ascii_lowercase())),
            _ => return Err("a command and one word as its new name, or \"\" to disable it".into()),
        };
        let command = table::find(name.as_bytes());
        if command.is_some_and(|command| command.flags.contains(&"no_auth")) {
            return Err("this command cannot be disabled or renamed".into());
        }
        if name.contains(['@', '|']) {
            return Err("only a whole command can be disabled or renamed".into());
        }
        acl::normalize_rule(format!("-{name}").as_bytes())
            .map_err(|_| "there is no such command")?;

        // A command that only Redis has needs no new name here.
        let Some(command) = command else { return Ok(()) };
        if new_name.is_none() && self.new_names.contains(&(command.name, None)) {
            return Ok(());
        }
        if new_name.is_some() && matches!(command.name, "select" | "multi" | "exec") {
            let reason = "this command cannot be renamed, because nodes send it to each other";
            return Err(reason.into());
        }

        let conflicts =
            |(old, new): &Rename| *old == command.name || new.is_some() && *new == new_name;
        let is_taken = table::COMMANDS.iter().any(|other| new_name.as_deref() == Some(other.name))
            || self.new_names.iter().any(conflicts);
        if is_taken {
            return Err("the new name is in use, or the command has already been renamed".into());
        }
        self.new_names.push((command.name, new_name));
        Ok(())
    }
}

fn parse_user<'a>(
    name: &str,
    rules: impl Iterator<Item = &'a str>,
) -> std::result::Result<User, RuleError> {
    let mut user = User::new(acl::normalize_name(name.as_bytes())?, 0);
    user.apply_all(acl::normalize_rules(rules.map(str::as_bytes))?)?;
    Ok(user)
}

impl Config {
    /// Returns the users of the `user` settings and of `aclfile`, which is read now.
    pub(crate) fn read_users(&self) -> Result<BTreeMap<String, User>> {
        let mut definitions = self.definitions.clone();
        let Some(path) = &self.aclfile else { return Ok(definitions.users) };

        let text = read_text(path)?;
        ConfigError::collect(directives(&text).map(|(line, content)| {
            let added = match check(content).map(|content| content.split_once([' ', '\t'])) {
                Ok(Some(("user", rest))) => definitions.add_user(rest),
                Err(error) => Err(error.to_string()),
                _ => Err(invisible(content)
                    .unwrap_or_else(|| "a line must have the form: user NAME RULE ...".into())),
            };
            added.map_err(|reason| ConfigError::Malformed { path: path.into(), line, reason })
        }))?;

        // Such a file is what a failed copy or an empty template leaves.
        if definitions.users.is_empty() && self.own_password_rule().is_none() {
            let reason = "it defines no user, which would let clients in without a password; \
                          restore the file, set requirepass, or remove this setting";
            return Err(self.invalid("aclfile", reason));
        }
        Ok(definitions.users)
    }

    /// Returns the configuration files that contain a password in clear, including `aclfile`.
    pub fn password_files(&self) -> BTreeSet<PathBuf> {
        let mut definitions = self.definitions.clone();
        if let Some(path) = &self.aclfile {
            // Loading the users reports a file that cannot be read.
            definitions.note_password(path, &read_text(path).unwrap_or_default());
        }

        for (name, (value, origin)) in &self.texts {
            if let Origin::File { path, .. } = origin
                && find(name).is_some_and(|setting| matches!(setting.kind, Kind::Secret))
                && !value.is_empty()
            {
                definitions.password_files.insert(path.clone());
            }
        }
        definitions.password_files
    }

    /// Returns the commands that `rename-command` has renamed or disabled.
    pub(crate) fn new_names(&self) -> &[Rename] {
        &self.definitions.new_names
    }
}
