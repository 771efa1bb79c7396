//! The settings of scheduled backups.

use std::time::Duration;

use strandline_backup::{Retention, Target};

use crate::Result;

/// The arguments of `Options::backups`.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub target: Target,
    pub retention: Retention,
}

impl Plan {
    pub(crate) fn validate(&self) -> Result<()> {
        let reason = if self.retention.every < Duration::from_secs(1) {
            "the interval between backups must be at least 1 second"
        } else if self.retention.keep == 0 {
            "at least one backup must be kept"
        } else {
            return Ok(());
        };
        Err(crate::Error::InvalidArgument(reason.into()))
    }
}
