//! The settings that define users and deny commands: `user`, `rename-command` and `aclfile`.

use std::collections::BTreeMap;

use strandline_redis::acl::{self, RuleError, User};
use strandline_redis::commands::table;

use super::file::read_text;
use super::{Config, ConfigError, Result};

/// The users and rules that the repeatable settings have added so far.
#[derive(Clone, Default)]
pub(super) struct Definitions {
    users: BTreeMap<String, User>,
    denials: Vec<String>,
}

impl Definitions {
    /// Adds `NAME RULE ...`. An error is its description.
    pub(super) fn add_user(&mut self, text: &str) -> std::result::Result<(), String> {
        let mut words = text.split_whitespace();
        let name = words.next().unwrap_or_default();
        let user = parse_user(name, words).map_err(|error| error.to_string())?;
        match self.users.insert(name.to_owned(), user) {
            Some(_) => Err(format!("user {name} is defined twice")),
            None => Ok(()),
        }
    }

    /// Adds the value of `rename-command`. An error is its description.
    pub(super) fn add_denial(&mut self, text: &str) -> std::result::Result<(), String> {
        // In a flag or in TOML, the quotes are still there.
        let ([name] | [name, "\"\"" | "''"]) = text.split_whitespace().collect::<Vec<_>>()[..]
        else {
            return Err(
                "a command can only be disabled, with the new name \"\"; to restrict it to \
                        some users, use ACL rules"
                    .into(),
            );
        };
        if table::find(name.as_bytes()).is_some_and(|command| command.flags.contains(&"no_auth")) {
            return Err("this command cannot be disabled".into());
        }

        let rule = acl::normalize_rule(format!("-{name}").as_bytes());
        self.denials.push(rule.map_err(|_| "there is no such command")?);
        Ok(())
    }
}

fn parse_user<'a>(
    name: &str,
    mut rules: impl Iterator<Item = &'a str>,
) -> std::result::Result<User, RuleError> {
    let mut user = User::new(acl::normalize_name(name.as_bytes())?, 0);
    rules.try_for_each(|rule| user.apply(&acl::normalize_rule(rule.as_bytes())?))?;
    Ok(user)
}

impl Config {
    /// Returns the users of the `user` settings and of `aclfile`, which is read now.
    pub(crate) fn read_users(&self) -> Result<BTreeMap<String, User>> {
        let mut definitions = self.definitions.clone();
        let Some(path) = self.path("aclfile") else { return Ok(definitions.users) };

        let text = read_text(path)?;
        let lines = (1..).zip(text.lines().map(str::trim));
        let lines = lines.filter(|(_, content)| !content.is_empty() && !content.starts_with('#'));
        ConfigError::collect(lines.map(|(line, content)| {
            let added = match content.split_once(char::is_whitespace) {
                Some(("user", rest)) => definitions.add_user(rest),
                _ => Err("a line must have the form: user NAME RULE ...".into()),
            };
            added.map_err(|reason| ConfigError::Malformed { path: path.into(), line, reason })
        }))?;
        Ok(definitions.users)
    }

    /// Returns the ACL rules that `rename-command` adds to every user.
    pub(crate) fn denials(&self) -> &[String] {
        &self.definitions.denials
    }
}
