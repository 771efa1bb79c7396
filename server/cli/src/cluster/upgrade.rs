//! `strandline cluster upgrade`: raises the cluster version at the end of a rolling upgrade.

use strandline_cli_common::error::Result;
use strandline_cli_common::outln;

use super::Target;

pub(super) fn run(target: &Target) -> Result<bool> {
    let before = target.member_snapshot()?.cluster_version.unwrap_or_default().active;
    target.order_plain("MEMBER UPGRADE")?;
    let after = target.member_snapshot()?.cluster_version.unwrap_or_default().active;

    if target.json {
        outln!("{}", serde_json::json!({ "before": before, "cluster_version": after }));
    } else if after == before {
        outln!("the cluster version is {after}, and no running node supports a newer one");
    } else {
        outln!("raised the cluster version from {before} to {after}");
    }
    Ok(true)
}
