//! Keeps two promises that one group keeps by itself, for a client whose requests use several.
//!
//! - **No job without its data.** What makes a group refuse a write, such as a full disk, also makes
//!   it refuse the rest of the pipeline. Another group would go on. A command that can hand over a
//!   job is therefore refused after such a failure in its pipeline.
//! - **Messages arrive in order.** Each group has its own feed to the subscribers, and one feed can
//!   overtake another. A request that can publish therefore waits until the subscribers' nodes have
//!   delivered the messages that the client has published through other slots. Only the executor
//!   knows whether a script has published, so it reports that with its replies.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use strandline_node::{GroupId, NodeId};

use super::resp::encode_error;
use crate::core::Core;
use crate::core::routing::Slots;
use crate::peers::{call_within, requests, until_suspected};

/// The codes of the errors that concern a group or a node. After an error of the command itself,
/// such as `WRONGTYPE`, a pipeline goes on as in Redis.
const FAILURES: [&str; 10] = [
    "BUSY",
    "CLUSTERDOWN",
    "CROSSSLOT",
    "MISCONF",
    "NOREPLICAS",
    "OOM",
    "READONLY",
    "THROTTLED",
    "TRYAGAIN",
    "UNKNOWN",
];

/// A failure stops the jobs among at most this many further requests. A connection that many tasks
/// share may always have a backlog, and one failure must not stop its jobs for ever.
const REFUSED_REQUESTS_MAX: usize = 100_000;

const SKIPPED: &str = "an earlier command of the pipeline has failed, so this one was not executed";

requests! {
    /// Waits until the node has passed the earlier messages of this group to its subscribers.
    pub(crate) struct AwaitMessages { pub(crate) group: u64 } -> ();
}

/// Returns the reply to a command that must not run after a request has got `reply`, if that is a
/// failure.
pub(super) fn refusal_after(reply: &[u8]) -> Option<Vec<u8>> {
    let text = str::from_utf8(reply.strip_prefix(b"-")?).ok()?.trim_end();
    let code = text.split(' ').next().filter(|code| FAILURES.contains(code))?;

    let start = match code {
        // A refusal that counted as a new failure could keep a busy connection refused for ever.
        _ if text.ends_with(SKIPPED) => return None,
        // The client needs the delay.
        "THROTTLED" => format!("{};", text.split(';').next()?),
        // The outcome of the refused command is known.
        "UNKNOWN" => "TRYAGAIN".to_owned(),
        _ => code.to_owned(),
    };
    Some(encode_error(&format!("{start} {SKIPPED}")))
}

/// The requests that one read of a client's socket has returned.
#[derive(Clone, Copy, Debug)]
pub struct SocketRead {
    /// The number of complete requests.
    pub requests: usize,
    /// Whether the read has filled its buffer, or has ended inside a request.
    pub is_cut_off: bool,
}

/// The writes of a client's present pipeline.
#[derive(Debug, Default)]
pub(super) struct Pipeline {
    written: Slots,
    /// The [`refusal_after`] its last failure.
    refusal: Option<Vec<u8>>,
    /// The number of requests since the read of the client's socket that had that failure.
    later_requests: Option<usize>,
}

impl Pipeline {
    /// Returns the slots that it may have written.
    pub(super) fn written(&self) -> Slots {
        self.written
    }

    pub(super) fn refusal(&self) -> Option<&[u8]> {
        self.refusal.as_deref()
    }

    pub(super) fn note_write(&mut self, slots: Slots) {
        self.written = self.written.and(slots);
    }

    /// Takes a [`refusal_after`] a reply. No job depends on the reads before the first write.
    pub(super) fn note_failure(&mut self, refusal: Option<Vec<u8>>) {
        if refusal.is_some() && self.written.first.is_some() {
            self.refusal = refusal;
            self.later_requests = None;
        }
    }

    /// Notes that the requests of a read have their replies. The protocol does not mark the end of a
    /// pipeline, so a failure also counts for the next read if:
    ///
    /// - this read was cut off, or
    /// - this read had the failure, and the client `has_more` on their way. It has sent those
    ///   without knowing of the failure.
    pub(super) fn end(&mut self, read: SocketRead, has_more: impl FnOnce() -> bool) {
        let later = self.later_requests.map_or(0, |earlier| earlier + read.requests);
        let goes_on = || read.is_cut_off || self.later_requests.is_none() && has_more();
        if self.refusal.is_some() && later < REFUSED_REQUESTS_MAX && goes_on() {
            self.later_requests = Some(later);
        } else {
            *self = Self::default();
        }
    }
}

/// Waits until the nodes with subscribers have delivered the messages of these groups so far. A node
/// that is suspected or takes longer than the write timeout is not waited for.
pub(super) async fn await_messages(core: &Core, database: &str, groups: BTreeSet<GroupId>) {
    let Some(node) = core.node() else { return };
    let broker = core.broker_of(database);
    let own = broker.has_subscribers().then(|| node.id());
    let peers = broker.subscribed_nodes().into_iter().map(NodeId).chain(own);

    let pairs = peers.flat_map(|peer| groups.iter().map(move |group| (peer, group.0)));
    let waits = pairs.map(|(peer, group)| async move {
        let request = AwaitMessages { group };
        tokio::select! {
            biased;
            () = until_suspected(node, peer) => {}
            _ = call_within(node, peer, &request, core.write_timeout()) => {}
        }
    });
    join_all(waits).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_failure_of_a_group_stops_a_job() {
        for (reply, start) in [
            ("-OOM no room", Some("-OOM an earlier")),
            ("-UNKNOWN the write", Some("-TRYAGAIN an earlier")),
            ("-THROTTLED retry_in_ms=7; no", Some("-THROTTLED retry_in_ms=7; an earlier")),
            ("-BUSYKEY it exists", None),
            ("-WRONGTYPE no list", None),
            ("+OOM", None),
        ] {
            let refusal = refusal_after(format!("{reply}\r\n").as_bytes());
            assert_eq!(refusal.is_some(), start.is_some(), "{reply}");
            if let Some((refusal, start)) = refusal.zip(start) {
                assert!(refusal.starts_with(start.as_bytes()), "{reply}");
                assert_eq!(refusal_after(&refusal), None);
            }
        }
    }

    #[test]
    fn a_failure_counts_for_the_next_read_and_then_until_the_end_of_a_long_pipeline() {
        let read = |requests, is_cut_off| SocketRead { requests, is_cut_off };
        let half = read(REFUSED_REQUESTS_MAX / 2, true);
        for (reads, has_more, is_refused) in [
            (vec![read(1, false)], false, false),
            (vec![read(1, false)], true, true),
            (vec![read(1, false); 2], true, false),
            (vec![read(1, true); 9], false, true),
            (vec![half; 2], true, true),
            (vec![half; 3], true, false),
        ] {
            let mut pipeline = Pipeline::default();
            pipeline.note_write(Slots::of(1));
            pipeline.note_failure(refusal_after(b"-OOM no room\r\n"));

            for read in &reads {
                pipeline.end(*read, || has_more);
            }
            assert_eq!(pipeline.refusal().is_some(), is_refused, "{reads:?}, {has_more}");
        }
    }
}
