//! Follows the feeds of all groups of a database, and passes them to this node's subscribers.
//!
//! A subscriber depends on a feed only while that is open. A subscription waits for the feeds that
//! it needs. Whenever a feed opens or fails, the subscribers that depend on it are cut off, unless
//! it takes the place of another one at a mark.
//!
//! When slots move, the feed of the target waits until that of the source has delivered everything
//! about them. That keeps the events of a key in order.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use strandline_node::platform::clock::Instant;
use strandline_node::platform::task;
use strandline_node::{GroupId, Node, NodeId};
use strandline_redis::clients::{Broker, Notice, NotifyFlags, Topic, may_get_events};
use strandline_redis::encoding::slot::slot_of;
use strandline_replication::cluster::{Database, SlotSet};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::source::{self, CATCH_UP_MAX, Sources, Update};
use super::successor::{self, Successor};
use super::{FeedEnd, MessageFeeds};
use crate::core::Core;
use crate::peers::{Stream, call, while_up};
use crate::sync::lock;

/// The pause before a feed is opened again after a failure.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// The interval at which a database without changes is checked for having lost its subscribers.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// A feed fails if its node has been silent for this long, and is suspected.
const SILENCE_MAX: Duration = Duration::from_secs(2);
/// A feed fails if its replica is not current for this long although another node leads the group,
/// or if it has waited this long for the source of a move.
const LAG_MAX: Duration = Duration::from_secs(5);
/// Feeds stay open this long after their last subscriber, who may be about to subscribe again.
const LINGER: Duration = Duration::from_secs(5);
/// How long a subscription waits for the feeds of events that are turned off.
const OPTIONAL_WAIT: Duration = Duration::from_millis(500);

const UNAVAILABLE: &str = "CLUSTERDOWN no replica can send these messages at present, so the \
     client was not subscribed; try again";
const DROPPED: &str = "ERR the selected database has been dropped";

/// The part of the feeds that a subscription command needs.
#[derive(Debug)]
pub(crate) enum Interest {
    /// Everything in an unsharded database.
    Messages,
    /// These channels of an unsharded database, which get no keyspace events.
    Channels(BTreeSet<Vec<u8>>),
    /// The keyspace events of all groups.
    Events,
    /// The shard channels in these slots.
    Slots(SlotSet),
}

impl Interest {
    /// Returns `None` if the command needs no feed, because its messages are sent to all nodes.
    pub(crate) fn of(is_sharded: bool, topic: Topic, names: &[Vec<u8>]) -> Option<Self> {
        let has_events = || names.iter().any(|name| may_get_events(topic, name));
        match topic {
            _ if !is_sharded && (topic == Topic::Pattern || has_events()) => Some(Self::Messages),
            _ if !is_sharded => Some(Self::Channels(names.iter().cloned().collect())),
            Topic::Shard => Some(Self::Slots(names.iter().map(|name| slot_of(name)).collect())),
            _ => has_events().then_some(Self::Events),
        }
    }
}

/// How far an open feed has been delivered.
#[derive(Clone, Copy, Debug)]
pub(super) struct Progress {
    source: NodeId,
    token: u64,
    /// The number of batches.
    applied: u64,
    /// See [`Notice::Slots`].
    sealed: u64,
}

/// The number of batches that precede a series of subscriptions, for the token of each feed. Only
/// the first command of the series spends round trips on it.
#[derive(Debug, Default)]
pub(crate) struct FeedEnds(Mutex<BTreeMap<u64, u64>>);

/// The open feeds of one database.
type Open = watch::Sender<BTreeMap<GroupId, Progress>>;

/// The databases whose feeds this node follows.
#[derive(Debug, Default)]
pub(crate) struct Followed(Mutex<BTreeMap<String, Weak<Feeds>>>);

impl Followed {
    /// Returns the feeds of a database, which run for [`LINGER`] after the last reference has gone.
    pub(crate) fn feeds_of(&self, core: &Arc<Core>, database: &str) -> Arc<Feeds> {
        let mut all = lock(&self.0);
        all.retain(|_, feeds| feeds.strong_count() > 0);
        if let Some(feeds) = all.get(database).and_then(Weak::upgrade) {
            return feeds;
        }

        let broker = core.broker_of(database);
        let feeds = Arc::new(Feeds {
            database: database.into(),
            broker,
            open: Open::default(),
            unavailable: Mutex::default(),
        });
        all.insert(database.into(), Arc::downgrade(&feeds));
        task::spawn(start(Arc::downgrade(core), Arc::downgrade(&feeds)));
        feeds
    }

    /// Returns the feeds that bring the messages of spread keys to clients which have subscribed
    /// before there was a rule.
    pub(crate) fn for_spread_keys(&self, core: &Arc<Core>) -> Vec<Arc<Feeds>> {
        let routing = core.routing();
        let mut brokers = core.brokers();
        brokers.retain(|(name, broker)| {
            (routing.division(name).is_spreading() || broker.is_handed_over())
                && broker.has_subscribers()
        });
        brokers.iter().map(|(name, _)| self.feeds_of(core, name)).collect()
    }

    /// Returns the progress of the feeds of a group's database, if this node follows them.
    pub(super) fn progress_of(
        &self,
        core: &Core,
        group: GroupId,
    ) -> Option<watch::Receiver<BTreeMap<GroupId, Progress>>> {
        let routing = core.routing();
        let plan = routing.map()?.groups.get(&group)?;
        let feeds = lock(&self.0).get(&plan.database)?.upgrade()?;
        Some(feeds.open.subscribe())
    }

    /// Returns whether this node's subscribers will get all that a group delivers from now on.
    pub(super) fn is_ready_for(&self, core: &Core, group: GroupId) -> bool {
        let routing = core.routing();
        let Some(plan) = routing.map().and_then(|map| map.groups.get(&group)) else { return false };

        let feeds = lock(&self.0).get(&plan.database).and_then(Weak::upgrade);
        feeds.map_or_else(
            || !core.broker_of(&plan.database).has_subscribers(),
            |feeds| feeds.open.borrow().contains_key(&group),
        )
    }
}

/// The feeds of one database.
#[derive(Debug)]
pub(crate) struct Feeds {
    database: String,
    broker: Arc<Broker>,
    open: Open,
    /// The groups whose feeds have stayed closed since a subscription has waited for them in vain,
    /// and the longest limit of the subscriptions that need not wait again.
    unavailable: Mutex<BTreeMap<GroupId, Duration>>,
}

impl Drop for Feeds {
    fn drop(&mut self) {
        self.broker.end_handover();
    }
}

impl Feeds {
    /// Waits until the feeds of `interest` are open, and have delivered what was published before.
    ///
    /// # Errors
    ///
    /// The reply to the client, if that takes longer than the write timeout.
    pub(crate) async fn catch_up(
        &self,
        core: &Core,
        MessageFeeds { sources, .. }: &MessageFeeds,
        interest: &Interest,
        ends: &FeedEnds,
    ) -> Result<(), &'static str> {
        // A group that is down must not refuse a pattern such as `*` while there are no events. If
        // they are turned on, the subscriber is cut off.
        let is_optional =
            matches!(interest, Interest::Events) && self.broker.flags() == NotifyFlags::default();
        let limit = if is_optional { OPTIONAL_WAIT } else { core.write_timeout() };
        let late = if is_optional { Ok(()) } else { Err(UNAVAILABLE) };

        // Writes wait for a subscription, so clients that keep trying must not keep them waiting.
        let mut needed = self.groups_of(core, interest)?.unwrap_or_default();
        if needed.iter().any(|group| lock(&self.unavailable).get(group) >= Some(&limit)) {
            return late;
        }

        let caught_up = timeout(limit, async {
            while !core.shutdown.is_asked() {
                if let Some((node, groups)) = core.node().zip(self.groups_of(core, interest)?) {
                    let home = core.routing().database(&self.database).and_then(Database::home);
                    let feeds = groups.into_iter().map(|group| async move {
                        let feed = self.opened(group).await?;
                        if matches!(interest, Interest::Channels(_)) && home != Some(group) {
                            return Some(());
                        }
                        self.catch_up_with(node, sources, interest, (group, feed), ends).await
                    });
                    if join_all(feeds).await.iter().all(Option::is_some) {
                        return Ok(());
                    }
                }
                sleep(RETRY_PAUSE).await;
            }
            Err(UNAVAILABLE)
        });
        if let Ok(result) = caught_up.await {
            return result;
        }

        // The lock on `open` keeps a feed from opening in between.
        let open = self.open.borrow();
        needed.retain(|group| !open.contains_key(group));
        let waited = if is_optional { limit } else { Duration::MAX };
        lock(&self.unavailable).extend(needed.into_iter().map(|group| (group, waited)));
        late
    }

    /// Returns the groups that `interest` concerns, or `None` if this node has no map yet.
    fn groups_of(
        &self,
        core: &Core,
        interest: &Interest,
    ) -> Result<Option<BTreeSet<GroupId>>, &'static str> {
        let routing = core.routing();
        let Some(map) = routing.map() else { return Ok(None) };
        let database = map.databases.get(&self.database).ok_or(DROPPED)?;

        let is_wanted = |slots: &SlotSet| match interest {
            Interest::Slots(wanted) => !wanted.is_disjoint(slots),
            Interest::Messages | Interest::Channels(_) | Interest::Events => true,
        };
        let owners = database.slots.ranges().map(|(slots, group)| (SlotSet::range(slots), group));
        let targets = database.moves.iter().map(|one| (one.slots.clone(), one.to));
        let wanted = owners.chain(targets).filter(|(slots, _)| is_wanted(slots));
        Ok(Some(wanted.map(|(_, group)| group).collect()))
    }

    /// Returns the feed of a group, unless it does not open soon.
    async fn opened(&self, group: GroupId) -> Option<Progress> {
        let mut open = self.open.subscribe();
        let opened = timeout(CHECK_INTERVAL, open.wait_for(|open| open.contains_key(&group)));
        Some(opened.await.ok()?.ok()?[&group])
    }

    /// Returns `None` if the feed fails meanwhile.
    async fn catch_up_with(
        &self,
        node: &Node,
        sources: &Sources,
        interest: &Interest,
        (group, feed): (GroupId, Progress),
        ends: &FeedEnds,
    ) -> Option<()> {
        let mut open = self.open.subscribe();
        let Progress { source, token, .. } = feed;

        let applied_of = |open: &BTreeMap<GroupId, Progress>| {
            open.get(&group).filter(|feed| feed.token == token).map(|feed| feed.applied)
        };
        let known = lock(&ends.0).get(&token).copied();
        let asking = async {
            match known {
                Some(end) => Some(end),
                None if source == node.id() => sources.end(token, CATCH_UP_MAX).await,
                None => call(node, source, &FeedEnd { token }).await.ok(),
            }
        };
        let end = tokio::select! {
            biased;
            end = asking => end?,
            _ = open.wait_for(|open| applied_of(open).is_none()) => return None,
        };
        lock(&ends.0).insert(token, end);

        // Writes wait for a subscription, so it does not wait for the messages of other channels.
        if matches!(interest, Interest::Channels(names) if sources.is_clear_of(token, names)) {
            return Some(());
        }

        let reached = open.wait_for(|open| applied_of(open).is_none_or(|applied| applied >= end));
        applied_of(&*reached.await.ok()?).map(drop)
    }
}

/// Waits until the feed of a group has delivered what was published before, or has failed, which
/// disconnects the subscribers. This node's replica gets `limit` to catch up.
pub(super) async fn await_delivery(
    node: &Node,
    sources: &Sources,
    mut open: watch::Receiver<BTreeMap<GroupId, Progress>>,
    group: GroupId,
    limit: Duration,
) {
    // A successor has its own count of batches, so the wait starts again for each.
    let mut asked = None;
    loop {
        let feed = open.borrow().get(&group).copied();
        let Some(Progress { source, token, .. }) = feed.filter(|feed| Some(feed.token) != asked)
        else {
            return;
        };
        asked = Some(token);

        let end = if source == node.id() {
            sources.end(token, limit).await
        } else {
            call(node, source, &FeedEnd { token }).await.ok()
        };
        if let Some(end) = end {
            let is_done = |feed: &Progress| feed.token != token || feed.applied >= end;
            let _ = open.wait_for(|open| open.get(&group).is_none_or(is_done)).await;
        }
    }
}

/// Waits until the server is part of a cluster, and then follows the feeds on the node's thread.
async fn start(core: Weak<Core>, feeds: Weak<Feeds>) {
    while let Some(node) = core.upgrade().map(|core| core.node().cloned())
        && feeds.strong_count() > 0
    {
        if let Some(node) = node {
            return node.spawn(follow_all(core, node.clone(), feeds));
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Follows each group of the database from when it enters the map.
async fn follow_all(core: Weak<Core>, node: Node, owner: Weak<Feeds>) {
    let mut maps = node.watch_map();
    let mut followed = BTreeSet::new();
    let mut lingering = owner.upgrade().map(|feeds| (feeds, Instant::now()));

    while let Some(feeds) = owner.upgrade() {
        let map = maps.borrow_and_update().clone();
        let home = map.as_ref().and_then(|map| map.databases.get(&feeds.database)?.home());
        for (group, plan) in map.iter().flat_map(|map| &map.groups) {
            if plan.database == feeds.database && followed.insert(*group) {
                let follower = Follower {
                    core: core.clone(),
                    node: node.clone(),
                    owner: owner.clone(),
                    open: feeds.open.clone(),
                    group: *group,
                    is_spread: home.is_some_and(|home| home != *group),
                    slots: SlotSet::default(),
                    has_lagged: false,
                };
                task::spawn(follower.run());
            }
        }

        // This task's own references do not count as a use.
        lingering = lingering.filter(|(_, used)| used.elapsed() < LINGER);
        if Arc::strong_count(&feeds) > 1 + usize::from(lingering.is_some()) {
            lingering = Some((feeds.clone(), Instant::now()));
        }

        drop(feeds);
        if matches!(timeout(CHECK_INTERVAL, maps.changed()).await, Ok(Err(_))) {
            return;
        }
    }
}

fn position_of_mark(notices: &[Notice<'_>], token: u64) -> Option<usize> {
    notices.iter().position(|notice| *notice == Notice::Mark(token))
}

/// The task that follows one group. It ends with its [`Feeds`] or with the group.
struct Follower {
    core: Weak<Core>,
    node: Node,
    owner: Weak<Feeds>,
    open: Open,
    group: GroupId,
    /// Whether the group has only spread keys. All subscribers then depend on its feed.
    is_spread: bool,
    /// The slots that the feed has last shown as open.
    slots: SlotSet,
    /// Whether the last feed has failed because its replica was behind.
    has_lagged: bool,
}

impl Follower {
    async fn run(mut self) {
        while self.owner.strong_count() > 0 {
            if let Some(source) = self.choose_source() {
                self.follow(source).await;
                self.abandon_mark();
            }

            // The target of a move may go on once the subscribers have been cut off.
            self.cut_off();
            self.slots = SlotSet::default();
            self.open.send_if_modified(|open| open.remove(&self.group).is_some());

            if !self.node.map().is_some_and(|map| map.groups.contains_key(&self.group)) {
                return;
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    fn choose_source(&mut self) -> Option<NodeId> {
        let core = self.core.upgrade()?;
        let own = core.store(self.group).filter(|own| successor::will_last(own));
        let prefers_own = !std::mem::take(&mut self.has_lagged) && own.is_some();
        if prefers_own { Some(self.node.id()) } else { core.routing().leader(self.group) }
    }

    /// Opens a feed, and delivers it and its successors until one fails. It never returns `Some`.
    async fn follow(&mut self, source: NodeId) -> Option<()> {
        let opening = source::open(&self.core, self.group, source);
        let (mut stream, token) = while_up(&self.node, source, SILENCE_MAX, opening).await?;
        let mut progress = Progress { source, token, applied: 0, sealed: 0 };
        loop {
            let next = OnceLock::new();
            let core = self.core.clone();
            let preparing =
                successor::prepare(core, self.node.clone(), self.group, progress.source, &next);
            progress = tokio::select! {
                biased;
                continued = self.follow_to_mark(&stream, progress, &next) => continued?,
                never = preparing => match never {},
            };
            stream = next.into_inner().expect("the mark was that of the successor").stream;
            self.abandon_mark();
        }
    }

    /// Notes that a feed has ended. Only that of a home can have the mark of a handover.
    fn abandon_mark(&self) {
        if let Some(feeds) = self.owner.upgrade()
            && !self.is_spread
        {
            feeds.broker.abandon_mark();
        }
    }

    /// Delivers a feed up to the mark of the `next` one, and returns where that one begins.
    async fn follow_to_mark(
        &mut self,
        stream: &Stream,
        mut progress: Progress,
        next: &OnceLock<Successor>,
    ) -> Option<Progress> {
        let source = progress.source;
        // A successor is open already, and repeats what has been delivered up to its mark.
        let mut is_repeating = progress.applied > 0;
        let mut last_current = Instant::now();
        loop {
            let message = while_up(&self.node, source, SILENCE_MAX, stream.receive()).await?;
            let Update { is_current, end, batches } = Update::decode(&message)?;
            let notices = Notice::decode(batches)?;

            let leader = self.core.upgrade()?.routing().leader(self.group);
            if is_current || leader.is_none_or(|leader| leader == source) {
                last_current = Instant::now();
            } else if last_current.elapsed() > LAG_MAX {
                self.has_lagged = true;
                return None;
            }

            if progress.applied == 0 {
                self.begin(notices.first());
            }

            let mut new = &notices[..];
            if is_repeating {
                let mark = position_of_mark(new, progress.token);
                is_repeating = mark.is_none();
                new = mark.map_or(&[], |at| &notices[at + 1..]);
            }

            if let Some(&Successor { ref stream, token, skipped }) = next.get()
                && let Some(at) = position_of_mark(new, token)
            {
                self.deliver(&new[..at], &mut progress).await?;
                return Some(Progress {
                    source: stream.peer(),
                    token,
                    applied: skipped,
                    ..progress
                });
            }

            self.deliver(new, &mut progress).await?;
            progress.applied = end;
            self.report(progress);

            if source == self.node.id() && !is_repeating {
                successor::take_subscribers(&*self.core.upgrade()?, self.group);
            }
        }
    }

    /// Cuts off the subscribers that have missed the time before the feed's `first` notice.
    fn begin(&mut self, first: Option<&Notice<'_>>) {
        if let Some(Notice::Slots { open, sealed }) = first {
            // The feed of a new group misses nothing if it opens before the first slots do.
            if open.is_empty() && *sealed == 0 {
                return;
            }
            self.slots = open.clone();
        }
        self.cut_off();
    }

    async fn deliver(&mut self, notices: &[Notice<'_>], progress: &mut Progress) -> Option<()> {
        let is_about_slots =
            |notice: &Notice<'_>| matches!(notice, Notice::Opened { .. } | Notice::Slots { .. });
        for part in notices.split_inclusive(is_about_slots) {
            self.owner.upgrade()?.broker.deliver_from_feed(part, self.is_spread);
            match part.last() {
                Some(Notice::Opened { source, id }) => self.wait_for_seal(*source, *id).await?,
                Some(Notice::Slots { sealed, open }) => {
                    self.slots = open.clone();
                    progress.sealed = *sealed;
                    self.report(*progress);
                }
                _ => {}
            }
        }
        (self.owner.strong_count() > 0).then_some(())
    }

    /// Waits until the source of a move has delivered everything about its slots, or has failed.
    async fn wait_for_seal(&self, source: u64, id: u64) -> Option<()> {
        let mut open = self.open.subscribe();
        let sealed =
            open.wait_for(|open| open.get(&GroupId(source)).is_none_or(|feed| feed.sealed >= id));
        timeout(LAG_MAX, sealed).await.ok()?.ok().map(drop)
    }

    fn report(&self, progress: Progress) {
        self.open.send_modify(|open| _ = open.insert(self.group, progress));
        if let Some(feeds) = self.owner.upgrade() {
            lock(&feeds.unavailable).remove(&self.group);
        }
    }

    /// Cuts off the subscribers that depend on this feed.
    fn cut_off(&self) {
        let Some((feeds, map)) = self.owner.upgrade().zip(self.node.map()) else { return };
        let database = map.databases.get(&feeds.database);
        let Some(database) = database.filter(|one| one.is_sharded || self.is_spread) else {
            return feeds.broker.cut_off_from_feed(None);
        };

        // The feed can be behind the map or ahead of it.
        let slots = database.slots.slots_of(self.group).union(&self.slots);
        if database.is_sharded {
            feeds.broker.cut_off_from_feed(Some(&slots));
        } else if !slots.is_empty() {
            // A transaction or a script on spread keys can publish on any channel.
            feeds.broker.cut_off_from_groups();
        }
    }
}
