//! The secret, the certificates and the passwords with which the nodes authenticate each other.

use std::path::Path;
use std::sync::Arc;

use strandline_node::{NodeOptions, PasswordSource, Passwords, Secret};
use strandline_redis::acl::{DEFAULT_USER, Selected, User};
use strandline_redis::clients::OwnedArgs;
use strandline_redis::commands::table;
use strandline_replication::cluster::ClusterMap;

use super::users;
use crate::config::Config;
use crate::core::Core;
use crate::core::auth::Users;
use crate::error::{Error, Result};

const TLS_SETTINGS: [&str; 3] = ["cluster-tls-cert", "cluster-tls-key", "cluster-tls-ca"];

/// Adds the cluster name and the credentials to the options of a node.
pub(crate) fn add(mut options: NodeOptions, config: &Config) -> Result<NodeOptions> {
    options.security.cluster_name.clone_from(&config.cluster_name);
    options.security.secret = config.cluster_secret()?;
    options.has_passwords = true;

    #[cfg_attr(not(feature = "tls"), allow(unused_variables))]
    let files = tls_files(config)?;
    #[cfg(feature = "tls")]
    if let Some(files) = files {
        options.security.tls = Some(load_tls(files)?.in_stage(config.cluster_tls_stage));
    }
    Ok(options)
}

/// Returns the passwords that admit a node if there is neither a secret nor TLS. The server must
/// have loaded the users of its settings, and not yet those of its cluster.
pub(crate) fn password_source(core: &Arc<Core>) -> PasswordSource {
    let configured = passwords_of(&core.users);
    let core = Arc::downgrade(core);
    let current = move |map: Option<&ClusterMap>| {
        let core = core.upgrade()?;
        map.is_none_or(|map| users::take(&core, map)).then(|| passwords_of(&core.users))
    };
    PasswordSource { configured, current: Box::new(current) }
}

/// A new node gets all data, so it must know what a client would need for that: the password of a
/// user who may run `SYNC`. It may also have the same `requirepass` or the same users in its
/// settings as this node, because it then gives nobody more rights.
fn passwords_of(users: &Users) -> Passwords {
    let default = users.get(DEFAULT_USER).filter(|user| user.is_enabled());
    let valid = default.as_deref().and_then(User::passwords).unwrap_or_default();
    let own_rule = users.requirepass_rule();
    let own = own_rule.as_deref().and_then(|rule| rule.strip_prefix('#'));
    let own = valid.iter().find(|hash| Some(hash.as_str()) == own);
    let file = Some(users.file_hash()).filter(|hash| !hash.is_empty());

    let all = users.all();
    let copiers = all.iter().filter(|user| may_copy_all(user));
    let of_copiers = copiers.flat_map(|user| user.passwords().unwrap_or_default());
    let hashes = own.into_iter().chain(&file).chain(of_copiers);
    Passwords {
        keys: hashes.map(|hash| Secret::of_password(hash)).collect(),
        is_required: !users.anonymous().is_some_and(|user| may_copy_all(&user)),
    }
}

fn may_copy_all(user: &User) -> bool {
    let sync = table::find(b"sync").expect("it is a command");
    let args = OwnedArgs::new([&b"sync"[..]]);
    let has_all_databases = user.database_rule().is_none();
    user.is_enabled() && has_all_databases && user.check(sync, args.args(), Selected::FIRST).is_ok()
}

/// Returns the certificate, its key and the authority, if TLS between the nodes is configured.
fn tls_files(config: &Config) -> Result<Option<[&Path; 3]>> {
    let files = [&config.cluster_tls_cert, &config.cluster_tls_key, &config.cluster_tls_ca];
    let files = files.map(Option::as_deref);
    if files == [None; 3] {
        return Ok(None);
    }

    let [Some(certificate), Some(key), Some(authority)] = files else {
        let missing = TLS_SETTINGS[files.iter().take_while(|file| file.is_some()).count()];
        return Err(Error::Tls(format!(
            "TLS between the nodes needs a certificate, its key and the authority: set --{missing} \
             too; `strandline cluster certificates` creates all three"
        )));
    };
    if cfg!(not(feature = "tls")) {
        let reason = "this program was built without TLS: use --cluster-secret-file";
        return Err(Error::Tls(reason.into()));
    }
    Ok(Some([certificate, key, authority]))
}

#[cfg(feature = "tls")]
fn load_tls([certificate, key, authority]: [&Path; 3]) -> Result<strandline_node::Tls> {
    let tls = strandline_node::Tls::load(certificate, key, authority);
    tls.map_err(|error| Error::Tls(error.to_string()))
}
