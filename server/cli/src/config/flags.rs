//! Turns every setting into a flag, written as for redis-server: `--name value ...`.

use std::ffi::{OsStr, OsString};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;

use clap::{Arg, ArgAction, ArgMatches, Command, ValueHint, value_parser};
use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::program;
use strandline_server::config::{
    self, Config, ConfigError, Kind, OLD_NAMES, Origin, SECTIONS, Setting,
};

/// The settings that `--help` shows.
const COMMON_SETTINGS: [&str; 12] = [
    "listen",
    "port",
    "requirepass",
    "tls-port",
    "dir",
    "durability",
    "maxmemory",
    "http",
    "join",
    "cluster-secret-file",
    "cluster-enabled",
    "backup-to",
];
const OTHER_SETTINGS: &str = "These are the common settings. `strandline config show` lists the \
    others, and docs/server/reference/configuration.md is their reference.";

/// Holds an argument that contains a secret, followed by the number of that argument. The prefix
/// of settings is avoided, because the server would reject the name.
const HIDDEN_ARGUMENT: &str = "_STRANDLINE_ARGUMENT_";
/// Takes the place of the secret in such an argument.
const HIDDEN: &str = "***";

/// The configuration file and the settings named on the command line.
#[derive(Clone, Debug)]
pub(crate) struct SettingFlags {
    file: Option<PathBuf>,
    /// The names and values, in command-line order.
    values: Vec<(&'static str, String)>,
}

impl SettingFlags {
    /// Reads the file, the environment and the flags.
    pub(crate) fn load(&self) -> std::result::Result<Config, ConfigError> {
        let mut config = Config::load(self.file.as_deref(), environment())?;
        let flags = self.values.iter();
        ConfigError::collect(
            flags.map(|(name, value)| config.set(name, value, Origin::Flag(name))),
        )?;
        Ok(config)
    }
}

/// Returns the environment variables. Bytes that are not UTF-8 become U+FFFD.
pub(crate) fn environment() -> impl Iterator<Item = (String, String)> {
    let text = |word: OsString| word.to_string_lossy().into_owned();
    std::env::vars_os().map(move |(name, value)| (text(name), text(value)))
}

impl clap::Args for SettingFlags {
    fn augment_args(command: Command) -> Command {
        let path = |id| Arg::new(id).value_name("FILE").value_parser(value_parser!(PathBuf));
        let help = "The configuration file, in TOML or redis.conf syntax";
        let file = path("file").help("The same as --config");
        let config = path("config").long("config").env("STRANDLINE_CONFIG").help(help);
        let flags = SECTIONS.iter().flat_map(|section| {
            section.settings.iter().map(|setting| flag(setting).help_heading(section.title))
        });
        command.arg(file).arg(config).args(flags).after_help(OTHER_SETTINGS)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl clap::FromArgMatches for SettingFlags {
    fn from_arg_matches(matches: &ArgMatches) -> std::result::Result<Self, clap::Error> {
        let mut found = Vec::new();
        for Setting { name, .. } in config::settings() {
            let positions = matches.indices_of(name).into_iter().flatten();
            let values = matches.get_many::<String>(name).into_iter().flatten();
            found.extend(positions.zip(values).map(|(at, value)| (at, (*name, value.clone()))));
        }
        found.sort();
        let file = matches.get_one("file").or(matches.get_one("config")).cloned();
        Ok(Self { file, values: found.into_iter().map(|(_, value)| value).collect() })
    }

    fn update_from_arg_matches(
        &mut self,
        matches: &ArgMatches,
    ) -> std::result::Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

fn flag(setting: &Setting) -> Arg {
    let mut help = setting.help.to_owned();
    if !setting.default.is_empty() {
        help += &format!(" [default: {}]", setting.default);
    }
    let old_names = OLD_NAMES.iter().filter(|(_, name)| *name == setting.name);
    let flag = Arg::new(setting.name)
        .long(setting.name)
        .aliases(old_names.map(|(old, _)| *old))
        .action(ArgAction::Append)
        .hide(!COMMON_SETTINGS.contains(&setting.name))
        .help(help);
    match setting.kind {
        Kind::Switch => flag.value_name("yes|no").num_args(0..=1).default_missing_value("yes"),
        Kind::Choice(words) => {
            flag.value_name("WORD").value_parser(words.to_vec()).ignore_case(true)
        }
        Kind::Path => flag.value_name("PATH").value_hint(ValueHint::AnyPath),
        Kind::Number(..) => flag.value_name("NUMBER"),
        Kind::Bytes | Kind::BytesOrPercent => flag.value_name("SIZE"),
        Kind::Interval => flag.value_name("TIME"),
        Kind::BackupUrl => flag.value_name("URL"),
        Kind::Secret if setting.name == "notify-webhook" => flag.value_name("URL"),
        Kind::Secret => flag.value_name("PASSWORD"),
        Kind::Address => flag.value_name("HOST:PORT"),
        Kind::Primary => flag.value_name("HOST PORT"),
        Kind::Text | Kind::Mode | Kind::Events | Kind::RateLimits => flag.value_name("VALUE"),
    }
}

/// Rewrites `--name word ...` as `--name=word ...` for the subcommands that take settings.
///
/// As in redis-server, a value extends to the next `--`, and its words may start with a single
/// hyphen, as in `--bind * -::*`. Clap cannot express that.
pub(crate) fn join_values(arguments: Vec<OsString>) -> Vec<OsString> {
    if !takes_settings(&arguments) {
        return arguments;
    }
    let is_value = |word: &OsString| !word.as_encoded_bytes().starts_with(b"--");
    let mut joined = Vec::new();
    let mut rest = arguments.into_iter().peekable();
    while let Some(mut argument) = rest.next() {
        let name = argument.to_str().and_then(|flag| flag.strip_prefix("--"));
        let words_max = match name.and_then(config::find).map(|setting| setting.kind) {
            Some(Kind::Text | Kind::Primary | Kind::RateLimits) => usize::MAX,
            Some(_) => 1,
            None => 0,
        };
        let words = std::iter::from_fn(|| rest.next_if(is_value)).take(words_max);
        for (index, word) in words.enumerate() {
            argument.push(if index == 0 { "=" } else { " " });
            argument.push(word);
        }
        joined.push(argument);
    }
    joined
}

fn takes_settings(arguments: &[OsString]) -> bool {
    arguments.get(1).is_some_and(|name| name == "serve" || name == "config" || name == "notify")
}

/// Returns `argument` without its secret, if it has one. It comes after the `earlier` arguments.
fn without_secret(earlier: &[OsString], argument: &OsStr) -> Option<OsString> {
    // Outside the settings, `--user` is only a name.
    let is_secret = |flag: &str| {
        let name = flag.strip_prefix("--").unwrap_or_default();
        name == "password" || takes_settings(earlier) && config::is_secret(name)
    };

    let text = argument.to_string_lossy();
    let public = if earlier.last().is_some_and(|flag| flag == "--password") {
        HIDDEN.to_owned()
    } else if let Some((flag, _)) = text.split_once('=').filter(|(flag, _)| is_secret(flag)) {
        format!("{flag}={HIDDEN}")
    } else {
        let (start, rest) = text.split_once("://")?;
        // A password that is not percent-encoded can contain any character.
        let (_, host) = rest.rsplit_once('@')?;
        format!("{start}://{HIDDEN}@{host}")
    };
    (public != text).then(|| public.into())
}

/// If the arguments, after [`join_values`], contain secrets, executes this program again with those
/// in the environment instead. Every user can read a process's arguments, but not its environment.
///
/// Returns only if there is no secret or the program cannot be executed. The result has the secrets
/// again that an earlier call has hidden.
pub(crate) fn hide_secrets(arguments: &[OsString]) -> Result<Vec<OsString>> {
    let mut public = arguments.to_vec();
    let mut revealed = arguments.to_vec();
    let mut secrets = Vec::new();
    for (number, argument) in arguments.iter().enumerate().skip(1) {
        let variable = format!("{HIDDEN_ARGUMENT}{number}");
        let hide = |argument: &OsStr| without_secret(&arguments[..number], argument);
        if let Some(hidden) = hide(argument) {
            public[number] = hidden;
            secrets.push((variable, argument));
        } else if let Some(secret) = std::env::var_os(variable)
            && hide(&secret).as_ref() == Some(argument)
        {
            revealed[number] = secret;
        }
    }
    if secrets.is_empty() {
        return Ok(revealed);
    }

    let program = program()?;
    let mut command = std::process::Command::new(&program);
    let source = command.arg0(&arguments[0]).args(&public[1..]).envs(secrets).exec();
    Err(Error::Spawn { program, source })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listed(line: &str) -> String {
        let words = join_values(line.split(' ').map(OsString::from).collect());
        let public =
            |at: usize| without_secret(&words[..at], &words[at]).unwrap_or(words[at].clone());
        (0..words.len()).map(public).collect::<Vec<_>>().join(" ".as_ref()).into_string().unwrap()
    }

    #[test]
    fn no_secret_stays_in_the_arguments() {
        let names = config::settings().map(|setting| setting.name);
        let names = names.chain(OLD_NAMES.map(|(old, _)| old));
        for name in names.filter(|name| config::is_secret(name) || name.ends_with("pass")) {
            for line in [format!("s serve --{name} tide"), format!("s serve --{name}=tide")] {
                assert_eq!(listed(&line), format!("s serve --{name}=***"));
            }
        }

        for (line, expected) in [
            ("s serve --user ann on >tide +@all --port 1", "s serve --user=*** --port=1"),
            ("s config check --rename-command config tide", "s config check --rename-command=***"),
            ("s export a --user ann --password -tide", "s export a --user ann --password ***"),
            ("s export a --user=ann --password=tide", "s export a --user=ann --password=***"),
            ("s import rediss://ann:ti@de@db:1", "s import rediss://***@db:1"),
        ] {
            assert_eq!(listed(line), expected);
            assert_eq!(listed(expected), expected, "the program would execute itself for ever");
        }
    }
}
