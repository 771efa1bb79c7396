//! Establishes a node's role at startup.
//!
//! A primary must record its new timeline before it appends. If the disk is full, it serves reads
//! and refuses writes until the timeline can be saved.

use std::time::Duration;

use strandline_engine::{Index, Result};
use strandline_node::platform::clock::Instant;

use super::{Content, ReplicationState, Target, admission_flags, random_id};
use crate::sync::lock;

/// How long a restarted primary waits for one of its replicas before it deletes expired keys.
const REPLICA_WAIT: Duration = Duration::from_secs(30);

impl ReplicationState {
    /// Starts with a log that ends at `last`. A primary begins a new timeline. The `replicaof`
    /// setting applies only if it has changed since the last start; otherwise the last `REPLICAOF`
    /// command does.
    ///
    /// # Errors
    ///
    /// If the state file cannot be saved.
    pub fn begin(&self, last: Index, setting: &str, user: &str, password: &str) -> Result<()> {
        let mut inner = lock(&self.inner);
        let mut content = inner.file.get().clone();
        if content.setting != setting && !setting.is_empty() {
            content.follows = Target::parse(setting);
            content.hands_over = false;
        }
        setting.clone_into(&mut content.setting);

        // A new password without a user is meant for the user `default`.
        if !user.is_empty() || !password.is_empty() && password != content.password {
            user.clone_into(&mut content.user);
        }
        if !password.is_empty() {
            password.clone_into(&mut content.password);
        }

        content.history.keep_until(last);
        if content.follows.is_none() {
            content.history.begin_after(last, random_id);
        }

        // A node that the file calls a replica stays one until the file has been changed.
        let leads = content.follows.is_none() && inner.follows().is_none();
        inner.awaits_replica_until =
            (leads && content.had_replica).then(|| Instant::now() + REPLICA_WAIT);
        match inner.save(content.clone()) {
            Err(error) if leads && error.is_full() => {
                tracing::warn!("the disk is full: writes are refused until there is room");
                inner.unsaved = Some(content);
                self.set(admission_flags::NO_TIMELINE, true);
            }
            saved => saved?,
        }

        self.set(admission_flags::READ_ONLY, inner.follows().is_some());
        if let Some(target) = inner.follows() {
            tracing::info!(primary = %target, "this node is a replica");
        }
        Ok(())
    }

    /// Whether this primary has just restarted, and none of its former replicas has returned. One
    /// of them may have been promoted meanwhile.
    pub fn awaits_replica(&self) -> bool {
        lock(&self.inner).awaits_replica_until.is_some_and(|until| Instant::now() < until)
    }

    /// Records that a replica follows this node. Only the first call ever waits for the disk.
    ///
    /// # Errors
    ///
    /// If the state file cannot be saved.
    pub fn note_replica(&self) -> Result<()> {
        let mut inner = lock(&self.inner);
        inner.awaits_replica_until = None;
        if inner.file.get().had_replica || inner.is_staged() {
            return Ok(());
        }

        let content = Content { had_replica: true, ..inner.file.get().clone() };
        inner.save(content)
    }

    /// Saves the timeline that a full disk kept from being saved at startup, if any.
    ///
    /// # Errors
    ///
    /// If it still cannot be saved.
    pub fn save_deferred(&self) -> Result<()> {
        if self.admission_flags() & admission_flags::NO_TIMELINE == 0 {
            return Ok(());
        }
        let mut inner = lock(&self.inner);
        if let Some(content) = inner.unsaved.clone() {
            inner.save(content)?;
            inner.unsaved = None;
            tracing::info!("the disk has room again: writes are accepted");
        }
        self.set(admission_flags::NO_TIMELINE, false);
        Ok(())
    }
}
