//! `strandline backup create`: asks a server for a backup and waits for it.

use clap::Args;
use indicatif::{HumanBytes, ProgressBar};
use strandline_cli_common::error::{Error, Result};
use strandline_cli_common::{outln, progress_bar};
use strandline_client::Reply;
use strandline_client::access::Access;
use strandline_node::backup;
use strandline_server::backup::state::{JobState, Summary};

use super::{TICK, backup_failed, refuse_nested};
use crate::cluster::Target;

/// Take a backup of a running server or cluster now.
#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    #[command(flatten)]
    target: Target,
    /// A directory on the server's machine, or s3://BUCKET/PREFIX. The default is its backup-to.
    #[arg(long, value_name = "URL")]
    to: Option<String>,
}

pub(super) fn run(args: &CreateArgs) -> Result<bool> {
    let Target { node, access, json } = &args.target;
    if let Some(url) = &args.to {
        backup::Target::check_url(url).map_err(backup_failed)?;
        if !url.contains("://") {
            refuse_nested(url.as_ref())?;
        }
    }

    // The server has another working directory.
    let absolute = |url: &String| match std::path::absolute(url) {
        Ok(path) if !url.contains("://") => path.display().to_string(),
        _ => url.clone(),
    };
    let url = args.to.as_ref().map(absolute);
    let bar = progress_bar(*json);
    let groups = take(node, access, url.as_deref(), &bar)?;
    bar.finish_and_clear();
    let uploaded_bytes: u64 = groups.iter().map(|group| group.uploaded_bytes).sum();
    if *json {
        outln!("{}", serde_json::json!({ "uploaded_bytes": uploaded_bytes, "groups": groups }));
        return Ok(true);
    }
    for Summary { group, name, table_bytes, digest, .. } in &groups {
        let size = HumanBytes(*table_bytes);
        outln!("group {group}: backup {name}, {size} of tables, digest {digest}");
    }
    let url = groups.first().map_or("", |group| &group.url);
    outln!("uploaded {} to {url}", HumanBytes(uploaded_bytes));
    Ok(true)
}

/// Makes the server at `address` take a backup, and returns the result for each group.
fn take(
    address: &str,
    access: &Access,
    url: Option<&str>,
    bar: &ProgressBar,
) -> Result<Vec<Summary>> {
    let mut connection = access.connect(address)?;
    let mut ask = |arguments: &[&[u8]]| match connection.ask(arguments) {
        Ok(Reply::Error(text)) if text.starts_with("NOTARGET ") => Err(Error::Usage {
            reason: "the server has no backup-to; name a target with --to".into(),
        }),
        Ok(Reply::Error(text)) => Err(Error::Refused { reason: text.replacen("ERR ", "", 1) }),
        reply => reply.map_err(|source| Error::Connection { address: address.into(), source }),
    };
    let unexpected = |reply| Error::UnexpectedReply { command: "BACKUP", reply };

    let create: Vec<&[u8]> =
        ["BACKUP", "CREATE"].into_iter().chain(url).map(str::as_bytes).collect();
    let id = match ask(&create)? {
        Reply::Integer(id) => id.to_string(),
        reply => return Err(unexpected(format!("{reply:?}"))),
    };

    bar.set_message("backing up");
    loop {
        let reply = ask(&[b"BACKUP", b"STATUS", id.as_bytes()])?;
        let state: JobState = serde_json::from_slice(reply.bytes().unwrap_or_default())
            .map_err(|_| unexpected(format!("{reply:?}")))?;
        if let Some(reason) = state.error {
            return Err(Error::Refused { reason });
        } else if state.is_finished {
            return Ok(state.groups.into_iter().filter_map(|group| group.backup).collect());
        }

        bar.set_length(state.groups.iter().map(|group| group.total_bytes).sum::<u64>().max(1));
        bar.set_position(state.groups.iter().map(|group| group.done_bytes).sum());
        std::thread::sleep(TICK);
    }
}
