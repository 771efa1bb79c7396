//! How a node begins: as a backup, or as a primary with a timeline of its own.
//!
//! The timeline is durable before its first entry. With a full disk it cannot be written down: then the node serves
//! reads, refuses writes, and begins when there is room.

use strandline_engine::{Index, Result};

use super::{ReplicationState, Target, admission_flags, random_id};

impl ReplicationState {
    /// Begins with a log that ends at `last`: a primary begins a timeline. `setting` is what
    /// `replicaof` says in the settings; it counts if it has changed since it was last looked at, else
    /// what was typed last does.
    ///
    /// # Errors
    ///
    /// If that cannot be kept.
    pub fn begin(&self, last: Index, setting: &str, password: &str) -> Result<()> {
        let mut inner = self.lock();
        let Some(file) = &inner.file else { return Ok(()) };
        let mut content = file.get().clone();
        if content.setting != setting && !setting.is_empty() {
            content.follows = Target::parse(setting);
        }
        setting.clone_into(&mut content.setting);
        if !password.is_empty() {
            password.clone_into(&mut content.password);
        }
        content.history.keep_until(last);
        if content.follows.is_none() {
            content.history.begin_after(last, random_id);
        }
        // Who is a backup by the file stays one until that is changed.
        let leads = content.follows.is_none() && inner.follows().is_none();
        match inner.save(content.clone()) {
            Err(error) if leads && error.is_full() => {
                tracing::warn!("the disk is full: reads are served, and writes when there is room");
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

    /// Writes down what could not be written when this node began, if there is anything.
    ///
    /// # Errors
    ///
    /// If that cannot be kept yet.
    pub fn save_deferred(&self) -> Result<()> {
        if self.admission_flags() & admission_flags::NO_TIMELINE == 0 {
            return Ok(());
        }
        let mut inner = self.lock();
        if let Some(content) = inner.unsaved.clone() {
            inner.save(content)?;
            inner.unsaved = None;
            tracing::info!("the disk has room again: writes are taken");
        }
        self.set(admission_flags::NO_TIMELINE, false);
        Ok(())
    }
}
