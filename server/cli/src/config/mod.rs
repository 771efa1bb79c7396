//! `strandline config`: checks or shows the settings that `serve` would use.

pub(super) mod flags;

use clap::Subcommand;
use strandline_cli_common::error::Result;
use strandline_cli_common::outln;
use strandline_server::config::{self, Config, Kind};
use strandline_server::runtime::start;

use super::server_error::explain;
use flags::SettingFlags;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Check that a server could start with these settings.
    Check {
        /// Print one JSON object.
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        settings: SettingFlags,
    },
    /// Show the value of every setting.
    Show {
        /// Show the source of each value.
        #[arg(long)]
        origin: bool,
        /// Print one JSON object.
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        settings: SettingFlags,
    },
}

pub(super) fn run(command: &Command) -> Result<()> {
    match command {
        Command::Check { settings, json } => check(&settings.load().map_err(explain)?, *json)?,
        Command::Show { settings, origin, json } => {
            show(&settings.load().map_err(explain)?, *origin, *json)
        }
    }
    Ok(())
}

fn check(config: &Config, json: bool) -> Result<()> {
    start::check(config).map_err(explain)?;
    let mut ignored = config.without_effect();
    ignored.extend(config.unused().map(|(name, _)| name));
    if json {
        outln!("{}", serde_json::json!({ "valid": true, "without_effect": ignored }));
    } else if ignored.is_empty() {
        outln!("the settings are valid");
    } else {
        outln!("the settings are valid; these have no effect: {}", ignored.join(", "));
    }
    Ok(())
}

fn show(config: &Config, with_origin: bool, json: bool) {
    let mut object = serde_json::Map::new();
    for (name, value, origin) in config.all() {
        let setting = config::find(name).expect("the name is from the table");
        let is_secret = matches!(setting.kind, Kind::Secret) && !value.is_empty();
        let value = if is_secret { "(set)".to_owned() } else { value };
        if json {
            let shown = if with_origin {
                serde_json::json!({ "value": value, "origin": origin.to_string() })
            } else {
                value.into()
            };
            object.insert(name.to_owned(), shown);
        } else if with_origin {
            outln!("{name} = {}  # {origin}", toml::Value::String(value));
        } else {
            outln!("{name} = {}  # {}", toml::Value::String(value), setting.help);
        }
    }
    if json {
        outln!("{}", serde_json::Value::Object(object));
    }
}
