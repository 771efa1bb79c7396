//! The three [roles](crate::writer::role) that a store can have.
//!
//! | role | its writes |
//! |---|---|
//! | [`local`] | go to the engine's own WAL |
//! | `replica` | go through a Raft group |
//! | [`reader`] | are refused, because it only reads the files of another process |

pub(crate) mod local;
pub(crate) mod reader;
#[cfg(feature = "replicated")]
pub(crate) mod replica;

use std::any::Any;

use crate::writer::role::Role;

/// For code that exists for one role only. Any other code calls the methods of the trait.
impl dyn Role {
    pub(crate) fn local(&self) -> Option<&local::Local> {
        (self as &dyn Any).downcast_ref()
    }

    #[cfg(feature = "replicated")]
    pub(crate) fn replica(&self) -> Option<&replica::ReplicatedLog> {
        (self as &dyn Any).downcast_ref()
    }

    pub(crate) fn is_local(&self) -> bool {
        self.local().is_some()
    }
}
