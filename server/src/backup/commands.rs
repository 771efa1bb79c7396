//! `BGSAVE`, `LASTSAVE` and `BACKUP`.

use std::sync::Arc;

use strandline_redis::commands::numbers;
use strandline_redis::commands::object::{help, subcommand_arity, unknown_subcommand};
use strandline_redis::error::CommandError;
use strandline_redis::resp::{Args, Reply};

use crate::backup::state::Backups;
use crate::backup::{self, job};
use crate::clients::{Next, Result, error};

/// A script that trusted a reply without a target would copy a file that was never written.
const NO_TARGET: CommandError = CommandError::other(
    "ERR this server writes no RDB file, and no backup target is configured. Set backup-to, or run \
     `strandline backup create --to URL`. To wait until writes are on disk, use SAVE or WAITAOF",
);

fn start(backups: &Arc<Backups>, url: Option<String>) -> Result<u64> {
    let url = url.or_else(|| backup::configured_url(backups)).ok_or(NO_TARGET)?;
    job::start(backups, url).map_err(error)
}

/// `BGSAVE [SCHEDULE]`: starts a backup to the configured target.
pub(crate) fn bgsave(backups: &Arc<Backups>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    if args.len() > 1 + usize::from(args.is(1, "schedule")) {
        return Err(CommandError::Syntax.into());
    }
    start(backups, None)?;
    reply.simple("Background saving started");
    Ok(Next::Continue)
}

/// `LASTSAVE`: the Unix time of the newest backup, or 0 if none is known.
pub(crate) fn lastsave(backups: &Backups, reply: &mut Reply<'_>) -> Result {
    let last_backup_ms = backup::status(backups).map_or(0, |status| status.last_backup_ms);
    reply.integer((last_backup_ms / 1000).cast_signed());
    Ok(Next::Continue)
}

/// `BACKUP CREATE [url] | STATUS id | HELP`
pub(crate) fn backup(backups: &Arc<Backups>, args: Args<'_>, reply: &mut Reply<'_>) -> Result {
    match (args.at(1).to_ascii_lowercase().as_slice(), args.len()) {
        (b"create", 2 | 3) => {
            let url = args.get(2).map(|url| String::from_utf8(url.to_vec())).transpose();
            let url = url.map_err(|_| CommandError::other("ERR the URL is not valid UTF-8"))?;
            if url.is_none() && backup::configured_url(backups).is_none() {
                return Err(CommandError::other("NOTARGET set backup-to, or name a target").into());
            }
            reply.integer(start(backups, url)?.cast_signed());
        }
        (b"status", 3) => {
            let state = job::state(backups, numbers::integer(args.at(2))?.cast_unsigned());
            let state = state.ok_or(CommandError::other("ERR this node knows no such backup"))?;
            reply.bulk(serde_json::json!(state).to_string().as_bytes());
        }
        (b"help", 2) => help(reply, &["BACKUP <subcommand>", "CREATE [<url>]", "STATUS <id>"]),
        (b"create" | b"status" | b"help", _) => return Err(subcommand_arity(args).into()),
        _ => return Err(unknown_subcommand(args).into()),
    }
    Ok(Next::Continue)
}
