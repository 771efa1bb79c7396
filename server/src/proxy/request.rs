//! A request of the proxy, and what is known about its effect.
//!
//! ```text
//!              send            reply, or a refusal that lasts
//! Unexecuted <------> Sent -----------------------------------> Done
//!            farewell  | ^
//!       the lane breaks| |send, with the same stamp
//!                      v |
//!                   Unsettled
//! ```
//!
//! A lane can end in two ways. After a *farewell* message, its unanswered requests are known to be
//! unexecuted. If it just breaks, a write in it may have been executed, and is *unsettled*.
//!
//! A write to another node therefore has a [`Stamp`], which lets the executor recognize a
//! repetition. An unsettled write is sent again with the same stamp, and only to the same group,
//! until an executor has answered it or has found that its slot has moved away. The client gets
//! `UNKNOWN` only if that takes too long.

use std::collections::BTreeSet;
use std::time::Duration;

use strandline_node::GroupId;
use strandline_node::platform::clock::{Instant, Randomness};
use strandline_redis::clients::OwnedArgs;
use strandline_redis::commands::{BlockingRequest, Command};
use strandline_redis::resp::{Args, parse_integer};

use super::lane::{End, Stamp};
use super::numbered::Placeholder;
use super::resp::{encode, encode_error, for_each_request};
use crate::core::CommandId;
use crate::core::routing::{Cause, Miss, UNKNOWN};

pub(super) const NO_LINK: &str =
    "CLUSTERDOWN the leader of the slot cannot be reached; the command was not executed";
pub(super) const REROUTED: &str = "TRYAGAIN the slot is moving; the command was not executed";

/// One or more commands that a group executes together.
#[derive(Debug, Default)]
pub(super) struct Request {
    /// Requests of one slot take effect in their order. It is 0 for the keys of a home.
    pub(super) slot: u16,
    pub(super) bytes: Vec<u8>,
    /// The number of replies before the one for the client, which only an error replaces.
    pub(super) preamble: usize,
    /// Whether executing it twice is harmless.
    pub(super) is_read: bool,
    pub(super) is_blocking: bool,
    /// For `WAIT` and `WAITAOF`, the end of the timeout that is their last argument.
    pub(super) deadline: Option<Instant>,
    /// Whether it is a transaction that must go to the lane with the client's watch.
    pub(super) is_watched: bool,
    /// The only group and stamp with which it may be sent. Other nodes may send it too.
    pub(super) placeholder: Option<Placeholder>,
}

impl Request {
    pub(super) fn write(slot: u16, bytes: Vec<u8>) -> Self {
        Self { slot, bytes, ..Self::default() }
    }

    pub(super) fn read(slot: u16, bytes: Vec<u8>) -> Self {
        Self { is_read: true, ..Self::write(slot, bytes) }
    }

    pub(super) fn of(command: &Command, slot: u16, bytes: Vec<u8>) -> Self {
        Self { is_read: !command.is_write() && !command.is_scripting(), ..Self::write(slot, bytes) }
    }

    /// Takes the time of an earlier attempt off the timeout of a blocking command.
    pub(super) fn resume(&mut self, waited: Duration) {
        let mut resumed = None;
        for_each_request(&self.bytes, |args| {
            if let Some(deadline) = self.deadline {
                resumed = Some(wait_until(args, deadline));
                return;
            }
            let request = BlockingRequest::parse(CommandId::of(args.at(0)).command(), args);
            resumed = request.map(|request| request.resume(args, waited));
        });

        if let Some(command) = resumed {
            self.bytes = encode(command.args().from(0));
        }
    }
}

/// Returns the end of the timeout of a `WAIT` or `WAITAOF` that begins now. There is none for 0,
/// and for an invalid argument, which the lane reports.
pub(super) fn deadline_of_wait(args: Args<'_>) -> Option<Instant> {
    let timeout_ms = parse_integer(args.at(args.len() - 1)).filter(|ms| *ms > 0)?;
    Instant::now().checked_add(Duration::from_millis(timeout_ms.unsigned_abs()))
}

/// Replaces the last argument by the milliseconds until `deadline`.
fn wait_until(args: Args<'_>, deadline: Instant) -> OwnedArgs {
    let left = deadline.saturating_duration_since(Instant::now());
    let left_ms = left.as_micros().div_ceil(1000).max(1).to_string();
    OwnedArgs::new(args.from(0).take(args.len() - 1).chain([left_ms.as_bytes()]))
}

/// The final outcome of a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Outcome {
    /// The reply is its result.
    #[default]
    Answered,
    /// It has had no effect.
    NotExecuted,
    /// It may have had an effect. If a group is given, that may still have the receipt of this stamp.
    Unknown(Option<(GroupId, Stamp)>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// No attempt has had an effect.
    Unexecuted,
    /// An attempt is in the lane of this group. If the stamp is repeated, the request was unsettled.
    Sent(GroupId, Option<Stamp>),
    /// This group may have executed it.
    Unsettled(GroupId, Stamp),
    /// No further attempt is made.
    Done(Outcome),
}

/// A request, and what has become of it so far.
#[derive(Debug)]
pub(super) struct Call {
    pub(super) request: Request,
    /// Whether it must not simply be executed again. That includes a read with a later write in
    /// its slot, whose effect it could then see.
    is_once_only: bool,
    state: State,
    /// The reply, or the error of the last attempt.
    reply: Vec<u8>,
}

impl Call {
    pub(super) fn all(requests: Vec<Request>) -> Vec<Self> {
        let new = |request: Request| {
            let bound = request
                .placeholder
                .map(|placeholder| State::Unsettled(placeholder.group, placeholder.stamp));
            let state = bound.unwrap_or(State::Unexecuted);
            Self { request, is_once_only: false, state, reply: Vec::new() }
        };
        let mut calls: Vec<_> = requests.into_iter().map(new).collect();

        let mut written = BTreeSet::new();
        for Self { request, is_once_only, .. } in calls.iter_mut().rev() {
            if !request.is_read {
                written.insert(request.slot);
            }
            *is_once_only = written.contains(&request.slot);
        }
        calls
    }

    /// Returns how many calls are not done, and how many of those are unsettled.
    pub(super) fn count_open(calls: &[Self]) -> (usize, usize) {
        let open = calls.iter().filter(|call| !call.is_done());
        (open.clone().count(), open.filter_map(Self::unsettled_in).count())
    }

    pub(super) fn is_done(&self) -> bool {
        matches!(self.state, State::Done(_))
    }

    pub(super) fn sent_to(&self) -> Option<GroupId> {
        if let State::Sent(group, _) = self.state { Some(group) } else { None }
    }

    pub(super) fn unsettled_in(&self) -> Option<GroupId> {
        if let State::Unsettled(group, _) = self.state { Some(group) } else { None }
    }

    pub(super) fn reply_len(&self) -> usize {
        self.reply.len()
    }

    /// Begins an attempt, and returns its stamp. A local lane needs none, because its replica learns
    /// the outcome itself.
    pub(super) fn send(
        &mut self,
        group: GroupId,
        is_remote: bool,
        now_ms: u64,
        randomness: &mut Randomness,
    ) -> Option<Stamp> {
        let stamp = match self.state {
            State::Unexecuted => (is_remote && self.is_once_only).then(|| Stamp {
                id: randomness.draw().max(1),
                sent_ms: now_ms,
                is_repeated: false,
                is_watched: self.request.is_watched,
            }),
            State::Unsettled(earlier, stamp) => {
                assert_eq!(earlier, group, "no other group has the receipt");
                Some(Stamp { is_repeated: true, ..stamp })
            }
            State::Sent(..) | State::Done(_) => unreachable!("it needs no attempt"),
        };

        self.state = State::Sent(group, stamp);
        stamp
    }

    pub(super) fn answer(&mut self, reply: Vec<u8>) {
        assert!(matches!(self.state, State::Unexecuted | State::Sent(..)), "it awaits no reply");
        self.reply = reply;
        self.state = State::Done(Outcome::Answered);
    }

    /// Records that no attempt could be made. That says nothing about the earlier ones.
    pub(super) fn refuse(&mut self, miss: &Miss) {
        self.reply = encode_error(&miss.text);
        if self.state == State::Unexecuted && !miss.is_transient {
            self.state = State::Done(Outcome::NotExecuted);
        }
    }

    /// Records that the lane has ended before the reply. `is_first` says that it has answered all
    /// earlier requests, so that the reason of a farewell concerns this one.
    pub(super) fn interrupt(&mut self, end: &End, is_first: bool) {
        let State::Sent(group, stamp) = self.state else { unreachable!("it is in no lane") };
        let End::Farewell(Miss { cause, text, .. }) = end else {
            self.reply = encode_error(NO_LINK);
            self.state = match stamp {
                Some(stamp) => State::Unsettled(group, stamp),
                None if self.is_once_only => State::Done(Outcome::Unknown(None)),
                None => State::Unexecuted,
            };
            return;
        };

        self.reply = encode_error(if *cause == Cause::Moved { REROUTED } else { text });
        self.state = match (stamp.filter(|stamp| stamp.is_repeated), cause) {
            // The rest of a throttled pipeline would only be sent back one by one.
            (None, Cause::Throttled) => State::Done(Outcome::NotExecuted),
            (None, _) if is_first && !cause.passes() => State::Done(Outcome::NotExecuted),
            (None, _) => State::Unexecuted,

            // The client of a session knows that a refusal says nothing about its other attempts.
            (Some(stamp), _) if self.request.placeholder.is_some() => {
                if cause.passes() {
                    State::Unsettled(group, stamp)
                } else {
                    State::Done(Outcome::NotExecuted)
                }
            }

            // The executor has looked for the receipt and found none.
            (Some(_), Cause::Moved | Cause::Withdrawn) if is_first => State::Unexecuted,
            // No later attempt can do better, and the requests behind this one must get their turn.
            (Some(_), Cause::Impossible) if is_first => State::Done(Outcome::NotExecuted),
            (Some(_), Cause::Denied) if is_first => State::Done(Outcome::Unknown(None)),
            (Some(stamp), _) => State::Unsettled(group, stamp),
        };
    }

    /// Ends the attempts, and returns the outcome with the reply for the client.
    pub(super) fn conclude(self) -> (Outcome, Vec<u8>) {
        let outcome = match self.state {
            State::Unexecuted => Outcome::NotExecuted,
            State::Unsettled(group, stamp) => Outcome::Unknown(Some((group, stamp))),
            State::Done(outcome) => outcome,
            State::Sent(..) => unreachable!("an attempt ends with a reply or with its lane"),
        };

        match outcome {
            Outcome::Unknown(_) if self.request.is_read => (Outcome::NotExecuted, self.reply),
            Outcome::Unknown(_) => (outcome, encode_error(UNKNOWN)),
            _ => (outcome, self.reply),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: GroupId = GroupId(1);

    fn write() -> Call {
        Call::all(vec![Request::write(1, Vec::new())]).remove(0)
    }

    /// Makes an attempt whose lane ends for `cause`, or else breaks. Returns its stamp.
    fn fail(
        call: &mut Call,
        is_remote: bool,
        cause: Option<Cause>,
        is_first: bool,
    ) -> Option<Stamp> {
        let stamp = call.send(GROUP, is_remote, 1, &mut Randomness::new());
        let farewell = cause.map(|cause| End::Farewell(Miss::new(cause, "MOVED 1 only-text")));
        call.interrupt(&farewell.unwrap_or(End::Broken), is_first);
        stamp
    }

    #[test]
    fn a_read_is_not_simply_repeated_if_it_could_see_a_later_write() {
        let request = |(slot, is_read)| Request { is_read, ..Request::write(slot, Vec::new()) };
        let calls = Call::all([(1, true), (2, true), (1, false), (1, true)].map(request).into());
        let flags: Vec<_> = calls.iter().map(|call| call.is_once_only).collect();
        assert_eq!(flags, [true, false, true, false]);
    }

    #[test]
    fn a_write_stays_unsettled_until_an_executor_has_looked_for_its_receipt() {
        let mut call = write();
        let first = fail(&mut call, true, None, true).unwrap();

        for (cause, is_first) in
            [(Cause::Unavailable, true), (Cause::Degraded, true), (Cause::Moved, false)]
        {
            let repeated = fail(&mut call, false, Some(cause), is_first);
            assert_eq!(repeated, Some(Stamp { is_repeated: true, ..first }));
            assert_eq!(call.unsettled_in(), Some(GROUP), "{cause:?}");
        }

        fail(&mut call, true, Some(Cause::Moved), true);
        assert_eq!(call.state, State::Unexecuted);
        assert_ne!(fail(&mut call, true, None, true).unwrap().id, first.id);
    }

    #[test]
    fn an_unsettled_request_that_is_always_refused_does_not_hold_up_the_others() {
        for (cause, outcome) in
            [(Cause::Impossible, Outcome::NotExecuted), (Cause::Denied, Outcome::Unknown(None))]
        {
            let mut call = write();
            fail(&mut call, true, None, true);
            fail(&mut call, true, Some(cause), true);
            assert_eq!(call.state, State::Done(outcome));
        }
    }

    #[test]
    fn a_write_without_a_stamp_is_repeated_only_after_a_farewell() {
        let mut call = write();
        fail(&mut call, false, Some(Cause::Unavailable), true);
        assert!(!call.is_done());

        fail(&mut call, false, None, true);
        assert!(call.is_done());
        assert_eq!(call.conclude(), (Outcome::Unknown(None), encode_error(UNKNOWN)));
    }
}
