//! [`CommandId`]: a row of the command table.

use strandline_redis::commands::{Command, table};

/// Identifies a command by its row in the command table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CommandId(usize);

impl CommandId {
    /// Looks up a name that a client has sent, which `rename-command` may have changed or disabled.
    pub(crate) fn for_client(name: &[u8]) -> Option<Self> {
        table::index_for_client(name).map(Self)
    }

    /// Looks up the name of a command that has been admitted before.
    pub(crate) fn of(name: &[u8]) -> Self {
        Self(table::index_of(name).expect("the command was found before"))
    }

    pub(crate) fn command(self) -> &'static Command {
        &table::COMMANDS[self.0]
    }

    /// Returns the position of the row, which also indexes the statistics and the handlers.
    pub(crate) fn index(self) -> usize {
        self.0
    }
}
