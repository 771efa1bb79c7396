//! Finds the settings that must be the same on all nodes of a cluster, but are not.
//!
//! Each node reduces its values to [`Fingerprints`], and swaps them with the other nodes. Only the
//! name of a setting and the ids of the nodes reach the status. A node takes no part in the
//! comparison of a setting that it leaves out, so releases with different lists can be mixed.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use strandline_node::Secret;
use strandline_node::backup::read_key;
use strandline_node::platform::clock::Instant;
use strandline_node::platform::task;
use tokio::time::sleep;

use super::state::{Fingerprints, Monitor};
use super::status::exchange;
use crate::config::Config;
use crate::core::Core;
use crate::core::events::Event;

/// The interval at which a node looks for a change of its own settings or of its peers.
const INTERVAL: Duration = Duration::from_secs(1);
/// Without a change, the swap is repeated after this many seconds, or one for each node if that is
/// more, because a message may have been lost.
const REPEAT_S_MIN: usize = 10;

/// The settings whose values are not secret.
const PLAIN: [&str; 11] = [
    "backup-every",
    "backup-keep",
    "backup-to",
    "election-ms",
    "join",
    "lease-drift-per-mille",
    "leases",
    "notify-events",
    "notify-keyspace-events",
    "notify-script",
    "sentinel-name",
];
/// The others. `aclfile` stands for the users that it and the setting `user` define.
const SECRET: [&str; 5] =
    ["aclfile", "backup-key-file", "notify-webhook", "rename-command", "requirepass"];

/// The value of each setting, as text that is equal if the effect is.
type Values = BTreeMap<&'static str, String>;

/// Keeps [`Observed::differences`](super::state::Observed) up to date. It never returns.
pub(super) async fn watch(monitor: Arc<Monitor>) {
    let mut known = Values::new();
    let mut asked = Vec::new();
    let mut swapped = Instant::now();

    loop {
        sleep(INTERVAL).await;
        let Some(node) = monitor.core.node() else { continue };
        let own = node.id().0;

        let values = read(&monitor.core).await;
        let has_changed = values != known;
        if has_changed {
            known.clone_from(&values);
            let cluster = node.cluster_id().0;
            let hashed = task::spawn_blocking(move || fingerprints(&values, cluster)).await;
            monitor.observed().settings.insert(own, hashed.unwrap_or_default());
        }

        let peers = exchange::peers(node);
        let repeat = Duration::from_secs(REPEAT_S_MIN.max(peers.len()) as u64);
        if has_changed || peers != asked || swapped.elapsed() >= repeat {
            // Forget the nodes that no longer answer. The others are noted again at once.
            monitor.observed().settings.retain(|id, _| *id == own);
            exchange::swap_settings(&monitor, own).await;
            asked = peers;
            swapped = Instant::now();
        }

        let mut observed = monitor.observed();
        observed.differences = differences(&observed.settings);
    }
}

/// Returns the values that this node should share with the others.
async fn read(core: &Core) -> Values {
    let mut values = of_config(&core.config());
    values.insert("aclfile", core.users.file_hash());

    // A password that is stored for the whole cluster replaces those of the nodes.
    if core.users.overrides_requirepass() || core.users.table().password_rule().is_some() {
        values.remove("requirepass");
    }

    if let Some(value) = values.get_mut("backup-key-file").filter(|path| !path.is_empty()) {
        let path = PathBuf::from(&*value);
        let id = task::spawn_blocking(move || read_key(&path).ok().map(|key| key.id())).await;
        *value = id.ok().flatten().unwrap_or_else(|| "unreadable".into());
    }
    values
}

fn of_config(config: &Config) -> Values {
    let names = PLAIN.into_iter().chain(SECRET);
    let mut values: Values = names.map(|name| (name, config.get(name).to_owned())).collect();
    values.insert("requirepass", config.password_rule().unwrap_or_default());
    values.insert("backup-to", config.get("backup-to").trim_end_matches('/').to_owned());

    let mut renames: Vec<_> = config.new_names().iter().map(|one| format!("{one:?}")).collect();
    renames.sort();
    values.insert("rename-command", renames.concat());

    // The first node of a cluster that has grown lists only itself until its next start.
    let mut join: Vec<_> = config.get("join").split(',').map(str::trim).collect();
    join.sort_unstable();
    values.remove("join");
    values.extend((join.len() > 1).then(|| ("join", join.join(","))));

    // A node that takes no backups should not need their key.
    values.retain(|name, _| config.holds_data() || !name.starts_with("backup-"));
    values
}

fn fingerprints(values: &Values, cluster: u64) -> Fingerprints {
    let fingerprint = |name: &str, value: &str| {
        let is_secret = SECRET.contains(&name) && !value.is_empty();
        if is_secret { slow_hash(value, cluster) } else { crc32fast::hash(value.as_bytes()) }
    };
    values.iter().map(|(name, value)| ((*name).to_owned(), fingerprint(name, value))).collect()
}

/// Hashes a secret, salted with the id of the cluster. The secret is the key of an HMAC over 16 MiB,
/// so a guess costs as much as one against PBKDF2 with 131,072 rounds.
fn slow_hash(secret: &str, cluster: u64) -> u32 {
    static PADDING: [u8; 64 << 10] = [0; 64 << 10];

    let salt = cluster.to_le_bytes();
    let mut parts = vec![&b"strandline setting"[..], &salt[..]];
    parts.extend([&PADDING[..]; 256]);

    let tag = Secret::of_password(secret).sign(&parts);
    u32::from_le_bytes(std::array::from_fn(|index| tag[index]))
}

/// Returns an event for each setting that has more than one value on these nodes.
fn differences(nodes: &BTreeMap<u64, Fingerprints>) -> Vec<Event> {
    let mut events = Vec::new();
    for name in SECRET.into_iter().chain(PLAIN) {
        let mut by_value = BTreeMap::<u32, Vec<u64>>::new();
        for (id, value) in nodes.iter().filter_map(|(id, all)| Some((*id, *all.get(name)?))) {
            by_value.entry(value).or_default().push(id);
        }

        if by_value.len() > 1 {
            // The order of the hashes would say something about a secret.
            let mut nodes: Vec<_> = by_value.into_values().collect();
            nodes.sort();
            events.push(Event::SettingDiffers { setting: name.into(), nodes });
        }
    }
    events
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::is_secret;

    #[test]
    fn no_secret_gets_a_fast_or_unsalted_hash() {
        assert!(!PLAIN.into_iter().any(is_secret));

        let values = Values::from([("requirepass", "tide".into())]);
        let [one, again, other] = [1, 1, 2].map(|cluster| fingerprints(&values, cluster));
        assert!(one == again && one != other);
    }

    #[test]
    fn a_setting_that_one_release_does_not_list_is_no_difference() {
        let node = |pairs: &[(&str, u32)]| -> Fingerprints {
            pairs.iter().map(|(name, value)| ((*name).to_owned(), *value)).collect()
        };
        let nodes = [
            (1, node(&[("leases", 7), ("newer", 1)])),
            (2, node(&[("newer", 2)])),
            (3, node(&[("leases", 7)])),
        ];
        assert_eq!(differences(&nodes.into()), []);
    }
}
