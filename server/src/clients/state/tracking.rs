//! `CLIENT TRACKING` and its companions.

use std::collections::BTreeSet;
use std::sync::Arc;

use strandline_node::platform::clock::Randomness;
use strandline_redis::acl::User;
use strandline_redis::clients::{Broker, Inbox, Invalidation};
use strandline_redis::commands::numbers;
use strandline_redis::error::{CommandError, Failure};
use strandline_redis::resp::{Args, Reply};

use crate::clients::state::Task;
use crate::clients::state::feeds::{self, FeedRegistry, Feeds};
use crate::clients::{Context, Next, Result, coded_error, error};
use crate::core::client::{TrackingOptions, redirection};
use crate::core::memory::NO_ROOM;
use crate::core::routing::NO_REPLICA;

/// The most prefixes of one client, and their greatest length. Every change is compared with them.
const PREFIXES_MAX: usize = 1024;
const PREFIX_LEN_MAX: usize = 4 << 10;
/// The memory that a prefix takes in addition to its two copies.
const PREFIX_OVERHEAD: usize = 256;

/// The most bytes of keys that are remembered for a transaction. One that reads more invalidates
/// everything.
pub(crate) const QUEUED_LEN_MAX: usize = 8 << 20;

/// The client of `REDIRECT`, if it is connected to another node.
#[derive(Debug)]
pub(crate) struct RemoteTarget {
    pub(crate) id: u64,
    pub(crate) user: String,
    /// Stands in for the inbox of that client.
    pub(crate) inbox: Arc<Inbox>,
    /// Sends on what arrives there.
    pub(crate) _task: Task,
}

/// The tracking of one connection. Dropping it removes the client from the table.
#[derive(Debug)]
pub(crate) struct Tracker {
    pub(crate) broker: Arc<Broker>,
    pub(crate) token: u64,
    pub(crate) options: TrackingOptions,
    /// The user, with the permissions under which the keys in the table were read.
    user: Option<Arc<User>>,
    pub(crate) prefixes: BTreeSet<Vec<u8>>,
    /// The sum of their lengths.
    prefixes_len: usize,
    /// Whether `CLIENT CACHING` applies to the next command or transaction.
    pub(crate) has_exception: bool,
    /// The keys that the open transaction will read, and their size.
    pub(crate) queued: Vec<Vec<u8>>,
    pub(crate) queued_len: usize,
    /// Whether invalidations were sent since the current request began.
    pub(crate) has_sent: bool,
    /// Brings the changes of the groups that have no replica on this node.
    pub(crate) feeds: Option<Arc<Feeds>>,
    pub(crate) remote_target: Option<RemoteTarget>,
}

impl RemoteTarget {
    fn is_same(&self, other: Option<&Self>) -> bool {
        let is_open = self.inbox.redirect(Vec::new());
        is_open && other.is_some_and(|other| other.id == self.id && other.user == self.user)
    }
}

impl Tracker {
    /// Returns whether the client caches the reply to its current command.
    pub(crate) fn caches(&self) -> bool {
        let TrackingOptions { is_broadcast, is_opt_in, .. } = self.options;
        !is_broadcast && is_opt_in == self.has_exception
    }

    /// Returns the token under which the lanes of the client's proxy must report its requests.
    pub(crate) fn token_for_proxy(&self) -> Option<u64> {
        (self.options.ignores_own || !self.options.is_broadcast).then_some(self.token)
    }

    /// Removes what `user` must not learn from the `messages` that were taken from `inbox`.
    pub(crate) fn hide_forbidden_keys(
        &mut self,
        user: &Arc<User>,
        database: &str,
        inbox: &Arc<Inbox>,
        messages: &mut Vec<Invalidation>,
    ) {
        if self.options.is_broadcast {
            return messages.retain_mut(|message| {
                let Invalidation::Keys(keys) = message else { return true };
                keys.retain(|key| user.may_read_key(database, key));
                if keys.iter().all(|key| user.may_read_key_throughout(Some(database), key)) {
                    return !keys.is_empty();
                }
                // A change does not say in which numbered database it has happened.
                *message = Invalidation::All;
                true
            });
        }

        // The client may have lost keys that it has read, so it starts again with an empty cache.
        if self.user.replace(user.clone()).as_ref() != Some(user) {
            let table = self.broker.tracking();
            table.leave(self.token);
            inbox.take_own();
            table.join(self.token, inbox, self.options.ignores_own, &[]);
            *messages = vec![Invalidation::All];
        }
    }

    /// Returns the bytes of the prefixes, of which the table has a copy, and of the queued keys.
    pub(crate) fn held_len(&self) -> usize {
        2 * self.prefixes_len
            + PREFIX_OVERHEAD * self.prefixes.len()
            + self.queued_len.min(QUEUED_LEN_MAX)
    }
}

impl Drop for Tracker {
    fn drop(&mut self) {
        self.broker.tracking().leave(self.token);
    }
}

/// `CLIENT TRACKING ON|OFF [REDIRECT id] [PREFIX prefix ...] [BCAST] [OPTIN] [OPTOUT] [NOLOOP]`
pub(crate) fn tracking(
    registry: &FeedRegistry,
    context: &mut Context<'_>,
    args: Args<'_>,
    remote_target: Option<RemoteTarget>,
    reply: &mut Reply<'_>,
) -> Result {
    let (options, prefixes) = parse(context, args, remote_target.as_ref())?;
    if args.is(2, "off") {
        if let Some(proxy) = &mut context.state.proxy {
            proxy.set_tracking(None);
        }
        context.state.session.tracker = None;
        context.state.session.report(context.client);
        reply.ok();
        return Ok(Next::Continue);
    }
    if !args.is(2, "on") {
        return Err(CommandError::Syntax.into());
    }
    let core = context.core;
    let state = &mut *context.state;
    let prefixes = check(options, prefixes, state.session.tracker.as_deref())?;
    let len: usize = prefixes.iter().map(|prefix| 2 * prefix.len() + PREFIX_OVERHEAD).sum();
    if len > 0 && !state.may_keep(core, context.client, len) {
        return Err(coded_error(NO_ROOM));
    }

    // The changes must come from the other nodes, or from a store that has the whole database.
    let needs_feeds = state.is_forward_port || !state.route.is_sharded();
    let feeds =
        needs_feeds.then(|| feeds::subscribe(core, registry, state.route.database())).flatten();
    if needs_feeds && feeds.is_none() && state.route.get().is_none_or(|store| store.is_sharded()) {
        return Err(coded_error(NO_REPLICA));
    }

    let is_new = state.session.tracker.is_none();
    let tracker = state.session.tracker.get_or_insert_with(|| {
        Box::new(Tracker {
            broker: state.route.broker(core).clone(),
            token: Randomness::new().draw().max(1),
            options,
            user: state.login.user().cloned(),
            prefixes: BTreeSet::new(),
            prefixes_len: 0,
            has_exception: false,
            queued: Vec::new(),
            queued_len: 0,
            has_sent: false,
            feeds,
            remote_target: None,
        })
    });
    tracker.options = options;
    // The task for the same client stays, because it may have invalidations to send.
    if tracker.remote_target.as_ref().is_none_or(|old| !old.is_same(remote_target.as_ref())) {
        tracker.remote_target = remote_target;
    }

    let table = tracker.broker.tracking();
    table.join(tracker.token, &context.client.inbox, options.ignores_own, &prefixes);
    tracker.prefixes_len += prefixes.iter().map(Vec::len).sum::<usize>();
    tracker.prefixes.extend(prefixes);
    let token = tracker.token_for_proxy();
    if let Some(proxy) = &mut state.proxy {
        proxy.set_tracking(token);
    }
    let feeds = tracker.feeds.clone();
    state.session.report(context.client);
    if is_new {
        return Ok(start(feeds, context.client.inbox.clone()));
    }
    reply.ok();
    Ok(Next::Continue)
}

/// Ends the `CLIENT TRACKING ON` that has created the tracker. A feed begins by invalidating
/// everything, which this client need not hear because it has cached nothing yet.
fn start(feeds: Option<Arc<Feeds>>, inbox: Arc<Inbox>) -> Next {
    Next::ok_later(async move {
        if let Some(feeds) = feeds {
            feeds::wait_until_open(&feeds).await;
        }
        inbox.take_own();
        Ok(())
    })
}

/// Returns the error for a `REDIRECT` to a client that may not see the keys.
pub(crate) fn other_user() -> Failure {
    coded_error("NOPERM the client to redirect to has another user")
}

/// Returns the argument of the first `REDIRECT`.
pub(crate) fn redirect_argument(args: Args<'_>) -> Option<&[u8]> {
    let mut at = 3;
    while at < args.len() && !args.is(at, "redirect") {
        at += if args.is(at, "prefix") { 2 } else { 1 };
    }
    args.get(at + 1)
}

fn parse(
    context: &Context<'_>,
    args: Args<'_>,
    remote_target: Option<&RemoteTarget>,
) -> Result<(TrackingOptions, Vec<Vec<u8>>)> {
    let mut options = TrackingOptions::default();
    let mut prefixes = Vec::new();
    let mut words = args.from(3);
    while let Some(word) = words.next() {
        match &word.to_ascii_lowercase()[..] {
            b"bcast" => options.is_broadcast = true,
            b"optin" => options.is_opt_in = true,
            b"optout" => options.is_opt_out = true,
            b"noloop" => options.ignores_own = true,
            b"prefix" => prefixes.push(words.next().ok_or(CommandError::Syntax)?.to_vec()),
            b"redirect" => {
                let id = words.next().ok_or(CommandError::Syntax)?;
                if options.redirect.is_some() {
                    return Err(error("A client can only redirect to a single other client"));
                }
                if let Some(target) = remote_target {
                    options.redirect = Some(target.id);
                    continue;
                }

                let id = u64::try_from(numbers::integer(id)?).ok();
                let missing = || error("The client ID you want redirect to does not exist");
                let target = id.and_then(|id| context.core.clients.get(id)).ok_or_else(missing)?;
                if !context.state.login.user().is_some_and(|user| target.is_logged_in_as(user)) {
                    return Err(other_user());
                }
                options.redirect = Some(target.id);
            }
            _ => return Err(CommandError::Syntax.into()),
        }
    }
    Ok((options, prefixes))
}

/// Checks that options fit each other and the `current` ones. Returns the prefixes that are new.
fn check(
    options: TrackingOptions,
    mut prefixes: Vec<Vec<u8>>,
    current: Option<&Tracker>,
) -> Result<Vec<Vec<u8>>> {
    const SWITCH: &str = "before disabling tracking for this client, and then re-enabling it with \
                          a different mode.";
    let TrackingOptions { is_broadcast, is_opt_in, is_opt_out, .. } = options;
    let before = current.map_or(options, |tracker| tracker.options);
    if !is_broadcast && !prefixes.is_empty() {
        return Err(error("PREFIX option requires BCAST mode to be enabled"));
    } else if before.is_broadcast != is_broadcast {
        return Err(error(format_args!("You can't switch BCAST mode on/off {SWITCH}")));
    } else if is_broadcast && (is_opt_in || is_opt_out) {
        return Err(error("OPTIN and OPTOUT are not compatible with BCAST"));
    } else if is_opt_in && is_opt_out {
        return Err(error("You can't specify both OPTIN mode and OPTOUT mode"));
    } else if is_opt_in && before.is_opt_out || is_opt_out && before.is_opt_in {
        return Err(error(format_args!("You can't switch OPTIN/OPTOUT mode {SWITCH}")));
    }

    let existing: Vec<_> = current.iter().flat_map(|tracker| &tracker.prefixes).collect();
    if existing.len() + prefixes.len() > PREFIXES_MAX
        || prefixes.iter().any(|prefix| prefix.len() > PREFIX_LEN_MAX)
    {
        let limit = format!("{PREFIXES_MAX} prefixes of {PREFIX_LEN_MAX} bytes each");
        return Err(error(format_args!("a client can have at most {limit}")));
    }
    for (at, prefix) in prefixes.iter().enumerate() {
        let earlier = existing.iter().map(|other| ("an existing", *other));
        let later = prefixes[at + 1..].iter().map(|other| ("another provided", other));
        let overlaps = |other: &Vec<u8>| other.starts_with(prefix) || prefix.starts_with(other);
        if let Some((kind, other)) = earlier.chain(later).find(|(_, other)| overlaps(other)) {
            return Err(error(format_args!(
                "Prefix '{}' overlaps with {kind} prefix '{}'. Prefixes for a single client must \
                 not overlap.",
                prefix.escape_ascii(),
                other.escape_ascii()
            )));
        }
    }
    if is_broadcast && prefixes.is_empty() && !existing.iter().any(|prefix| prefix.is_empty()) {
        prefixes.push(Vec::new());
    }
    Ok(prefixes)
}

/// `CLIENT CACHING YES|NO`
pub(crate) fn caching(context: &mut Context<'_>, args: Args<'_>) -> Result<()> {
    let tracker = context.state.session.tracker.as_mut().ok_or(CommandError::other(
        "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or \
         OPTOUT mode enabled",
    ))?;
    let (word, mode, is_valid) = if args.is(2, "yes") {
        ("YES", "OPTIN", tracker.options.is_opt_in)
    } else if args.is(2, "no") {
        ("NO", "OPTOUT", tracker.options.is_opt_out)
    } else {
        return Err(CommandError::Syntax.into());
    };
    if !is_valid {
        let rule = format!("is only valid when tracking is enabled in {mode} mode.");
        return Err(error(format_args!("CLIENT CACHING {word} {rule}")));
    }
    tracker.has_exception = true;
    Ok(())
}

/// `CLIENT TRACKINGINFO`
pub(crate) fn describe(context: &Context<'_>, reply: &mut Reply<'_>) {
    let tracker = context.state.session.tracker.as_deref();
    let options = tracker.map(|tracker| tracker.options).unwrap_or_default();
    let has_exception = tracker.is_some_and(|tracker| tracker.has_exception);
    let flags = [
        (true, if tracker.is_some() { "on" } else { "off" }),
        (options.is_broadcast, "bcast"),
        (options.is_opt_in, "optin"),
        (options.is_opt_in && has_exception, "caching-yes"),
        (options.is_opt_out, "optout"),
        (options.is_opt_out && has_exception, "caching-no"),
        (options.ignores_own, "noloop"),
        (options.is_broken, "broken_redirect"),
    ];
    let flags = flags.iter().filter(|(is_set, _)| *is_set);
    let prefixes = tracker.map(|tracker| tracker.prefixes.iter()).unwrap_or_default();

    reply.map(3);
    reply.field("flags").set(flags.clone().count());
    for (_, name) in flags {
        reply.bulk(name.as_bytes());
    }
    reply.field("redirect").integer(redirection(tracker.map(|tracker| tracker.options)));
    reply.field("prefixes").bulks(prefixes);
}
