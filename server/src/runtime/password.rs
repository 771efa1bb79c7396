//! Lets a new `requirepass` of a standalone server replace the passwords that commands have set.
//!
//! The server applies it to its own clients from the start. As soon as it is a primary that may
//! write, it also changes the table of users, so that the old passwords leave its replicas and its
//! later backups.

use strandline_engine::{EntryHeader, EntryKind};
use strandline_redis::acl::{DEFAULT_USER, OPCODE_SET_USER};
use strandline_redis::request::{self, Envelope};

use crate::config::protection::LastPassword;
use crate::config::{Edit, SavedSettings};
use crate::connection::Server;
use crate::error::Result;

/// Compares the configured password with the last one, before the server accepts clients.
pub(super) fn load(server: &Server) -> Result<()> {
    let store = server.main_store().expect("a standalone server has a store");
    let (disk, dir) = store.location();
    let last = SavedSettings::read(&**disk, dir)?.password;

    let record = LastPassword::at_start(last.as_ref(), &server.config(), &server.users.table());
    if record.replaces.is_some() {
        tracing::warn!("the new requirepass replaces the passwords of ACL SETUSER default");
    }
    server.users.set_last_password(record.clone());
    if last.as_ref() != Some(&record) {
        save(server, record);
    }
    Ok(())
}

/// A server must run on a full disk, so a failure is only logged. The next start tries again.
fn save(server: &Server, record: LastPassword) {
    if let Err(error) = server.save_config(&Edit::Password(record)) {
        tracing::warn!(%error, "cannot record the present requirepass");
    }
}

/// Removes the replaced passwords from the table of users, and then from the record.
#[derive(Default)]
pub(super) struct PasswordWatch {
    is_pending: bool,
}

impl PasswordWatch {
    pub(super) fn check(&mut self, server: &Server) {
        let record = server.users.last_password();
        let Some(store) = server.main_store() else { return };
        let was_pending = std::mem::replace(&mut self.is_pending, record.replaces.is_some());

        if let Some(replaced) = &record.replaces {
            // Unlike `resetpass`, these rules keep a password that a client sets meanwhile.
            let [_, new] = record.rules();
            let removals = replaced.iter().map(|hash| format!("!{hash}"));
            let words: Vec<_> =
                [DEFAULT_USER.to_owned(), new].into_iter().chain(removals).collect();

            let header = EntryHeader::of_kind(EntryKind::COMMAND);
            let envelope = Envelope::internal(OPCODE_SET_USER);
            let mut bytes = Vec::new();
            request::encode(&mut bytes, &header, envelope, words.iter().map(String::as_bytes));
            if !server.is_paused(true)
                && let Some(proposed) = store.propose_housekeeping([&bytes[..]].into_iter())
            {
                proposed.wait();
            }
        } else if was_pending && store.engine().log().sync().is_ok() {
            // Without the sync, a power cut could bring the old passwords back.
            save(server, record);
        }
    }
}
