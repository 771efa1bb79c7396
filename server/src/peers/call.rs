//! A typed request to another node, and its response.
//!
//! The type of a request decides its service and the type of its response, so a caller and a
//! handler cannot disagree. Both are encoded with postcard. The handlers of a node are called in the
//! order in which a peer has sent its requests.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
use strandline_node::{GroupId, Node, NodeId, RequestError};
use tokio::time::timeout;

use super::Service;

/// A message for another node. [`requests`] declares one.
pub(crate) trait Request: Serialize + DeserializeOwned + 'static {
    const SERVICE: Service;
    type Response: Serialize + DeserializeOwned + Send;
}

/// Declares structs that are requests, each with its response. [`Service`] must have their names.
macro_rules! requests {
    ($($(#[$doc:meta])* $vis:vis struct $name:ident $fields:tt -> $response:ty;)+) => {$(
        $(#[$doc])*
        #[derive(serde::Serialize, serde::Deserialize)]
        $vis struct $name $fields

        impl $crate::peers::Request for $name {
            const SERVICE: $crate::peers::Service = $crate::peers::Service::$name;
            type Response = $response;
        }
    )+};
}
pub(crate) use requests;

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("a message is plain data")
}

/// A malformed response says nothing about what `peer` has done.
fn decode<T: DeserializeOwned>(peer: NodeId, response: &[u8]) -> Result<T, RequestError> {
    postcard::from_bytes(response).map_err(|_| RequestError::Unknown(peer))
}

/// Sends a request once, and waits up to ten seconds for the response. `peer` may be this node.
pub(crate) async fn call<R: Request>(
    node: &Node,
    peer: NodeId,
    request: &R,
) -> Result<R::Response, RequestError> {
    decode(peer, &node.request(peer, R::SERVICE as u8, encode(request)).await?)
}

/// Like [`call`], but the request arrives after the messages that `group` has sent so far.
pub(crate) async fn call_behind<R: Request>(
    node: &Node,
    group: GroupId,
    peer: NodeId,
    request: &R,
) -> Result<R::Response, RequestError> {
    decode(peer, &node.request_behind(group, peer, R::SERVICE as u8, encode(request)).await?)
}

/// Like [`call`], for a caller that can do without the response after `limit`.
pub(crate) async fn call_within<R: Request>(
    node: &Node,
    peer: NodeId,
    request: &R,
    limit: Duration,
) -> Option<R::Response> {
    timeout(limit, call(node, peer, request)).await.ok()?.ok()
}

/// Sends a request that gets no response. Returns false if the link is down or full, but the request
/// can be lost in any case.
pub(crate) fn notify<R: Request>(node: &Node, peer: NodeId, request: &R) -> bool {
    node.notify(peer, R::SERVICE as u8, encode(request))
}

/// Answers the requests of one type for as long as `state` exists. `handler` also gets the sender.
pub(crate) fn serve<S: Send + Sync + 'static, R: Request>(
    node: &Node,
    state: &Arc<S>,
    handler: impl Fn(&Arc<S>, NodeId, R) -> R::Response + Send + Sync + 'static,
) {
    serve_async(node, state, move |state, from, request| {
        std::future::ready(Ok(handler(&state, from, request)))
    });
}

/// Like [`serve`], for a handler that waits. Its error becomes [`RequestError::Failed`].
pub(crate) fn serve_async<S: Send + Sync + 'static, R: Request, F>(
    node: &Node,
    state: &Arc<S>,
    handler: impl Fn(Arc<S>, NodeId, R) -> F + Send + Sync + 'static,
) where
    F: Future<Output = Result<R::Response, String>> + Send + 'static,
{
    // The server owns the node, so a strong reference would keep both alive.
    let state = Arc::downgrade(state);
    node.serve(R::SERVICE as u8, move |from, bytes| {
        let handling = match (state.upgrade(), postcard::from_bytes(&bytes)) {
            (Some(state), Ok(request)) => Ok(handler(state, from, request)),
            (None, _) => Err("the server has stopped".to_owned()),
            (_, Err(error)) => Err(format!("the request is malformed: {error}")),
        };
        async move { Ok(encode(&handling?.await?)) }
    });
}

/// The responses of several nodes.
pub(crate) struct Answers<T> {
    pub(crate) received: Vec<(NodeId, T)>,
    /// A node that was asked and has not answered.
    pub(crate) silent: Option<NodeId>,
}

impl<T> Answers<T> {
    /// Asks all `peers` at once.
    pub(crate) async fn gather<F: Future<Output = Option<T>>>(
        peers: Vec<NodeId>,
        ask: impl Fn(NodeId) -> F,
    ) -> Self {
        let responses = join_all(peers.iter().copied().map(ask)).await;

        let mut answers = Self { received: Vec::new(), silent: None };
        for (peer, response) in peers.into_iter().zip(responses) {
            match response {
                Some(response) => answers.received.push((peer, response)),
                None => answers.silent = Some(peer),
            }
        }
        answers
    }

    pub(crate) fn into_values(self) -> Vec<T> {
        self.received.into_iter().map(|(_, response)| response).collect()
    }
}

/// A field that is copied at once. Serde would visit each byte of a `Vec<u8>`.
pub(crate) struct Bytes(pub(crate) Vec<u8>);

impl Serialize for Bytes {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for Bytes {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        Ok(Self(<&[u8]>::deserialize(input)?.to_vec()))
    }
}

/// A field with a document that users get as JSON. Postcard cannot express its optional fields.
pub(crate) struct Json<T>(pub(crate) T);

impl<T: Serialize> Serialize for Json<T> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.serialize_bytes(&serde_json::to_vec(&self.0).map_err(ser::Error::custom)?)
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for Json<T> {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        serde_json::from_slice(<&[u8]>::deserialize(input)?).map(Self).map_err(de::Error::custom)
    }
}
