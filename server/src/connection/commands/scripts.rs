//! Fetches the scripts that a request needs from the other nodes, before it is executed.

use strandline_redis::commands::{Command, Trait};

use crate::connection::{Connection, Step};
use crate::fanout::scripts;

/// The state of the search for the scripts of the current request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::connection) enum Search {
    /// No script has been found to be missing.
    #[default]
    NotNeeded,
    /// No node has the scripts that are still missing.
    Complete,
    /// A node that has not answered may have them.
    Incomplete,
}

/// Returns a step if the current request, or the transaction that it commits, names scripts that
/// this node must ask the others for.
pub(in crate::connection) fn check(connection: &mut Connection, command: &Command) -> Option<Step> {
    if connection.script_search != Search::NotNeeded {
        return None;
    }

    let core = &connection.server;
    let missing = if command.has(Trait::Commits) {
        let queue = connection.state.session.queue.as_ref().filter(|queue| queue.has_scripts)?;
        queue.commands().flat_map(|(command, args)| scripts::missing(core, command, args)).collect()
    } else {
        scripts::missing(core, command, connection.input.args())
    };
    if missing.is_empty() {
        return None;
    }

    connection.script_search = Search::Complete;
    core.routing().has_several_nodes().then_some(Step::FetchScripts(missing))
}

/// Asks the other nodes for scripts. The batch stays open, so the pipeline still shares one sync.
pub(in crate::connection) async fn fetch(connection: &mut Connection, digests: Vec<Vec<u8>>) {
    connection.gate.skip_timing();
    connection.reads.release_view();
    // The batch remembers positions in the output.
    if !connection.is_collecting() {
        connection.send_what_fits();
    }

    if !scripts::fetch(&connection.server, digests).await {
        connection.script_search = Search::Incomplete;
    }
    connection.forget_state();
}

/// Returns whether a single Redis might have had a script that the current request lacks.
pub(super) fn may_be_lost(connection: &Connection) -> bool {
    connection.script_search == Search::Incomplete || connection.server.scripts.has_evicted()
}
