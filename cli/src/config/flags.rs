//! Turns every setting into a flag, written as for redis-server: `--name value ...`.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;

use clap::{Arg, ArgAction, ArgMatches, Command, ValueHint, value_parser};
use strandline_server::config::{
    self, Config, ConfigError, Kind, OLD_NAMES, Origin, SECTIONS, Setting,
};

use crate::error::{Error, Result};
use crate::harness::process::program;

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
    others, and docs/reference/configuration.md is their reference.";

/// Flags whose value is a password, and the environment variable that replaces each.
const SECRET_FLAGS: [(&str, &str); 5] = [
    ("--notify-webhook", "STRANDLINE_NOTIFY_WEBHOOK"),
    ("--requirepass", "STRANDLINE_REQUIREPASS"),
    ("--masterauth", "STRANDLINE_MASTERAUTH"),
    ("--primaryauth", "STRANDLINE_MASTERAUTH"),
    ("--password", "STRANDLINE_REQUIREPASS"),
];

/// Holds an argument that is a URL with a password, followed by the number of that argument. The
/// prefix of settings is avoided, because the server would reject the name.
const HIDDEN_URL: &str = "_STRANDLINE_ARGUMENT_";
/// Takes the place of the credentials in such an argument.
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

/// Returns the environment variables that are valid UTF-8.
pub(crate) fn environment() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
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
    if !arguments.get(1).is_some_and(|name| name == "serve" || name == "config" || name == "notify")
    {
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

/// Returns an argument without its credentials, if it is or ends with a URL that has any.
fn without_credentials(argument: &str) -> Option<String> {
    let (start, rest) = argument.split_once("://")?;
    // A password that is not percent-encoded can contain any character.
    let (credentials, host) = rest.rsplit_once('@')?;
    (credentials != HIDDEN).then(|| format!("{start}://{HIDDEN}@{host}"))
}

/// If the arguments contain a password, executes this program again with the password in the
/// environment instead. Every user can read a process's arguments, but not its environment.
///
/// Returns only if there is no password or the program cannot be executed. The result has the URLs
/// again that an earlier call has hidden.
pub(crate) fn hide_secrets(arguments: &[OsString]) -> Result<Vec<OsString>> {
    let mut public = Vec::new();
    let mut secrets = Vec::new();
    let mut rest = arguments.iter().skip(1).peekable();
    while let Some(argument) = rest.next() {
        let text = argument.to_str().unwrap_or_default();
        let (flag, inline) = text.split_once('=').map_or((text, None), |(a, b)| (a, Some(b)));
        let Some((_, variable)) = SECRET_FLAGS.iter().find(|(name, _)| *name == flag) else {
            let hidden = without_credentials(text).map(OsString::from);
            if hidden.is_some() {
                secrets.push((format!("{HIDDEN_URL}{}", public.len() + 1), text));
            }
            public.push(hidden.unwrap_or_else(|| argument.clone()));
            continue;
        };

        // A missing or invalid value is left for the argument parser to report.
        let is_value = |word: &&OsString| word.to_str().is_some_and(|word| !word.starts_with("--"));
        match inline.or_else(|| rest.next_if(is_value)?.to_str()) {
            Some(password) => secrets.push(((*variable).to_owned(), password)),
            None => public.push(argument.clone()),
        }
    }
    if secrets.is_empty() {
        return Ok(arguments.iter().enumerate().map(reveal).collect());
    }

    let program = program()?;
    let mut command = std::process::Command::new(&program);
    let source = command.arg0(&arguments[0]).args(public).envs(secrets).exec();
    Err(Error::Spawn { program, source })
}

/// Returns the URL that an argument stands for, or else the argument.
fn reveal((number, argument): (usize, &OsString)) -> OsString {
    let url = std::env::var(format!("{HIDDEN_URL}{number}")).ok();
    let url = url.filter(|url| without_credentials(url).is_some_and(|hidden| *argument == *hidden));
    url.map_or_else(|| argument.clone(), OsString::from)
}
