//! [`Joining`]: takes a node from any directory to a running member of a cluster.
//!
//! A directory with a cluster map opens at once. Without one, the node is *waiting*. Its `joining`
//! thread then calls the *listed* nodes, which are those in the setting `join`, and answers their
//! calls on the peer port. A call is one request and one answer. The thread ends when the node has
//! founded a cluster or has been admitted to one, and hands the port to the [`Node`].
//!
//! The module `cluster::joining` of the replication crate has the rules.

mod directory;
mod single_servers;
mod waiting;

use std::convert::Infallible;
use std::net::IpAddr;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use strandline_replication::cluster::joining::{Answer, Applicant, Purpose, Standing, Verdict};
use strandline_replication::cluster::{ClusterVersion, NodeEntry, SlotSet};
use tokio::sync::oneshot;

use self::directory::Directory;
use self::single_servers::SingleServers;
use self::waiting::{Outcome, Request, Setback, Waiting};
use crate::introduction::{ADMISSION_TIMEOUT, Caller, LOOK_TIMEOUT};
use crate::platform::channel::{self, Receiver};
use crate::platform::clock::{Instant, Randomness};
use crate::platform::net::Port;
use crate::platform::task::Runtime;
use crate::platform::thread::{self, JoinHandle};
use crate::sync::{join, lock};
use crate::transport::peers::answer_calls;
use crate::{Error, Node, NodeOptions, Result};

/// How long [`Joining::meet`] keeps trying while one of the nodes is busy.
const MEET_TIMEOUT: Duration = Duration::from_secs(30);

/// A node on its way into a cluster, which it may already have reached.
///
/// ```
/// use std::time::Duration;
/// use strandline_node::{Joining, NodeOptions};
///
/// # let dir = tempfile::tempdir()?;
/// # let address = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string();
/// let joining = Joining::start(dir.path(), NodeOptions::new(&address, &address)?)?;
/// assert!(joining.wait(Duration::ZERO).is_err(), "a node never serves alone by itself");
/// assert_eq!(joining.init()?.id().0, 1);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct Joining {
    caller: Arc<Caller>,
    result: Arc<StartResult>,
    /// `None` if the directory had a map from the start.
    waiting: Option<Arc<Waiting>>,
    /// Dropping the sender stops the thread.
    thread: Mutex<Option<(JoinHandle<()>, oneshot::Sender<()>)>>,
}

/// The node once it is open, or why it could not be opened.
#[derive(Debug)]
struct StartResult {
    node: Mutex<Option<std::result::Result<Node, String>>>,
    /// Disconnects once `node` is set.
    filled: Receiver<()>,
}

impl Joining {
    /// Loads the secret, binds the port for peers, and starts to call them. The port number is used
    /// for both TCP and UDP.
    ///
    /// # Errors
    ///
    /// [`Error::Secret`], [`Error::Unauthenticated`], [`Error::Listen`], [`Error::Fenced`],
    /// [`Error::WrongDirectory`], [`Error::System`], or a storage error.
    pub fn start(dir: impl AsRef<Path>, options: NodeOptions) -> Result<Joining> {
        options.validate()?;
        let caller = Arc::new(Caller::new(&options, options.load_security()?));
        let address = options.listen.clone().unwrap_or_else(|| options.entry.peer_address.clone());
        let listener = Port::bind(&address).map_err(|source| Error::Listen { address, source })?;

        let directory = Directory::open(dir.as_ref())?;
        let (filling, filled) = channel::bounded(1);
        let result = Arc::new(StartResult { node: Mutex::default(), filled });
        if let Some(controller) = directory.resume()? {
            let node =
                Node::start(directory.path(), &options, caller.clone(), listener, controller)?;
            *lock(&result.node) = Some(Ok(node));
            return Ok(Joining { caller, result, waiting: None, thread: Mutex::default() });
        }

        let contents = directory.examine(options.local_data.is_some(), !options.join.is_empty())?;
        caller.update(|entry| entry.directory = Some(contents.id));
        let applicant = Applicant {
            settings: options.settings,
            supported: ClusterVersion::NEWEST,
            has_data: contents.has_data,
            part: contents.part,
            replaces: contents.former,
            slots: options.slots.clone(),
            reason: String::new(),
        };
        let servers = SingleServers::new(options.servers.clone());
        let (waiting, requests) = Waiting::new(caller.clone(), applicant, servers);

        let (stop, stopped) = oneshot::channel();
        let open = {
            let waiting = waiting.clone();
            let caller = caller.clone();
            move || {
                let decided = waiting.clone().run(requests, options.must_init);
                // The port stays bound until the node takes it over, so no other program can get
                // it.
                let answering = listener.try_clone().map_err(Error::System)?;
                let answering = answer_calls(answering, caller.security().clone(), waiting);
                let outcome = wait_for_outcome(decided, answering, stopped)?;

                let controller =
                    directory.save_map(contents, outcome, options.local_data.as_ref())?;
                Node::start(directory.path(), &options, caller, listener, controller)
            }
        };

        let shared = result.clone();
        let thread = thread::spawn("joining", move || {
            let node = open();
            *lock(&shared.node) = Some(node.map_err(|error| error.to_string()));
            // This wakes `wait`, which must find the result.
            drop(filling);
        });
        let thread = Mutex::new(Some((thread.map_err(Error::System)?, stop)));
        Ok(Joining { caller, result, waiting: Some(waiting), thread })
    }

    /// Returns the record of failed logins, which the owner's other ports share.
    #[doc(hidden)]
    pub fn logins(&self) -> Arc<crate::logins::Logins> {
        self.caller.security().logins.clone()
    }

    /// Supplies the passwords that [`NodeOptions::has_passwords`] has announced.
    ///
    /// # Panics
    ///
    /// If it has been called before.
    pub fn set_passwords(&self, source: crate::PasswordSource) {
        self.caller.set_passwords(source);
    }

    /// Returns the node, after waiting for at most `timeout` until it belongs to a cluster.
    ///
    /// # Errors
    ///
    /// [`Error::Waiting`] says for whom or for what the node is still waiting. After
    /// [`Error::NotJoined`], it never will belong to one.
    pub fn wait(&self, timeout: Duration) -> Result<Node> {
        let StartResult { node, filled } = &*self.result;
        if !timeout.is_zero() {
            let _ = filled.recv_timeout(timeout);
        }

        match (&*lock(node), &self.waiting) {
            (Some(result), _) => result.clone().map_err(Error::NotJoined),
            (None, Some(waiting)) => Err(Error::Waiting(waiting.reason())),
            (None, None) => unreachable!("a node that does not wait is open"),
        }
    }

    /// The addresses, role and name that the node announces.
    pub fn entry(&self) -> NodeEntry {
        self.caller.entry()
    }

    /// Gives a node that has no cluster another name.
    pub fn rename(&self, name: String) {
        self.caller.update(|entry| entry.name = name);
    }

    /// Tells a node with an [unknown host](NodeOptions::is_host_unknown) at which of its addresses
    /// an operator has reached it.
    pub fn note_address(&self, local: IpAddr) {
        self.caller.learn_host(local.to_canonical());
    }

    /// Founds a cluster with this node as its only member, and blocks until it is open. A node that
    /// belongs to a cluster, or finds one in its list, returns that membership instead.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidInput`] if a cluster exists that does not admit this node, or if another
    /// listed node has data, or is running but does not complete a call. That includes a single
    /// server.
    pub fn init(&self) -> Result<Node> {
        match self.ask(Request::Init) {
            Some(Setback::Busy(reason) | Setback::Refused(reason)) => {
                Err(Error::InvalidInput(format!("no cluster was founded: {reason}")))
            }
            None => self.wait(Duration::MAX),
        }
    }

    /// Sets the slots that the node brings into the cluster that it [meets](Self::meet). A node
    /// with all slots founds a cluster. Returns false if it has joined one, or is doing so.
    pub fn claim_slots(&self, slots: SlotSet) -> bool {
        self.waiting.as_ref().is_some_and(|waiting| waiting.claim(slots))
    }

    /// Puts this node and the one at the peer address `address` into one cluster, as `CLUSTER MEET`
    /// does. It blocks, and returns the [name](crate::cluster::NodeEntry::name) of the other node.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidInput`] if that node does not answer, or both belong to different clusters.
    pub fn meet(&self, address: &str) -> Result<String> {
        let deadline = Instant::now() + MEET_TIMEOUT;
        loop {
            let setback = match self.ask(|responder| Request::Meet(address.to_owned(), responder)) {
                Some(setback) => setback,
                None => match invite(&self.wait(Duration::MAX)?, address) {
                    Ok(name) => return Ok(name),
                    Err(setback) => setback,
                },
            };

            match setback {
                // Two nodes that meet each other at the same time must not keep colliding.
                Setback::Busy(_) if Instant::now() < deadline => {
                    thread::sleep(Duration::from_millis(10 + Randomness::new().draw() % 50));
                }
                Setback::Busy(reason) | Setback::Refused(reason) => {
                    return Err(Error::InvalidInput(format!("cannot meet {address}: {reason}")));
                }
            }
        }
    }

    /// Passes a request to the `joining` thread, and returns why it has failed. Returns `None` if
    /// the node is no longer waiting, because it has a map or has been stopped.
    fn ask(&self, request: impl FnOnce(oneshot::Sender<Setback>) -> Request) -> Option<Setback> {
        let (responder, setback) = oneshot::channel();
        if let Err(setback) = self.waiting.as_ref()?.submit(request(responder)) {
            return Some(setback);
        }
        thread::block_on(setback).ok()
    }

    /// Stops waiting, or [closes](Node::close) the node.
    ///
    /// # Errors
    ///
    /// As for [`Node::close`].
    pub fn close(&self) -> Result<()> {
        self.stop_waiting()?;
        self.wait(Duration::ZERO).map_or(Ok(()), |node| node.close())
    }

    fn stop_waiting(&self) -> Result<()> {
        let Some((thread, stop)) = lock(&self.thread).take() else { return Ok(()) };
        drop(stop);
        join(thread)
    }
}

impl Drop for Joining {
    fn drop(&mut self) {
        if let Err(error) = self.stop_waiting() {
            tracing::error!(%error, "the node did not stop waiting cleanly");
        }
    }
}

/// One attempt of a member to bring the node at `address` into its cluster.
fn invite(node: &Node, address: &str) -> std::result::Result<String, Setback> {
    let call = |purpose, within| {
        let answer = node.call(address, purpose, within);
        let answer = answer.ok_or_else(|| Setback::Refused("this node is stopping".into()))?;
        answer.map_err(|error| Setback::of(&error))
    };

    let Answer { from, .. } = call(Purpose::Look, LOOK_TIMEOUT)?;
    match from.standing {
        Standing::Member(member) if member.cluster == node.cluster_id() => Ok(from.entry.name),
        Standing::Waiting(_) => Err(match call(Purpose::Meet, ADMISSION_TIMEOUT)?.verdict {
            Verdict::Refused(reason) => Setback::Refused(reason),
            _ => Setback::Busy(format!("it has not joined yet: {}", from.label())),
        }),
        _ => Err(Setback::Refused(format!(
            "it belongs to another cluster, and clusters are never merged; to add it without its data, \
             restart it with an empty directory, and keep the old one (node {})",
            from.entry.name
        ))),
    }
}

/// Answers calls on this thread until the node has `decided` on its first map, or is stopped.
fn wait_for_outcome(
    decided: impl Future<Output = Outcome>,
    answering: impl Future<Output = std::io::Result<Infallible>>,
    stopped: oneshot::Receiver<()>,
) -> Result<Outcome> {
    let runtime = Runtime::new("joining").map_err(Error::System)?;
    let outcome = runtime.block_on(async {
        tokio::select! {
            outcome = decided => Ok(outcome),
            Err(error) = answering => Err(Error::System(error)),
            _ = stopped => Err(crate::Refusal::Closed.into()),
        }
    });

    // A pending DNS lookup must not delay the start or the shutdown.
    runtime.shutdown_background();
    outcome
}
