//! A minimal etcd client for `compare cluster`: unary gRPC calls over HTTP/2 without TLS.
//!
//! Only two calls are needed, so their messages are encoded by field number instead of from
//! generated code. The numbers come from etcd's `rpc.proto`.

use anyhow::{Context, Result, bail};
use bytes::{BufMut, Bytes, BytesMut};
use h2::client::SendRequest;
use http::{Request, Uri};
use protobuf::well_known_types::Empty;
use protobuf::{CodedOutputStream, Message};
use tokio::net::TcpStream;

use crate::workloads::network::Client;

/// A gRPC message follows a compression flag and a four-byte length.
const PREFIX_LEN: usize = 5;

const PUT_KEY: u32 = 1;
const PUT_VALUE: u32 = 2;
const STATUS_HEADER: u32 = 1;
const STATUS_LEADER: u32 = 4;
const HEADER_MEMBER_ID: u32 = 2;

/// One connection to an etcd member.
pub(super) struct Etcd {
    sender: SendRequest<Bytes>,
    put: Uri,
}

impl Etcd {
    /// Sends one request message and returns the response message.
    async fn call(&mut self, method: Uri, message: &[u8]) -> Result<Vec<u8>> {
        let request = Request::post(method)
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(())?;
        let mut frame = BytesMut::with_capacity(PREFIX_LEN + message.len());
        frame.put_u8(0);
        frame.put_u32(u32::try_from(message.len())?);
        frame.put_slice(message);

        std::future::poll_fn(|context| self.sender.poll_ready(context)).await?;

        // The bools say whether the stream ends: not with the headers, but with the message.
        let (response, mut stream) = self.sender.send_request(request, false)?;
        stream.send_data(frame.freeze(), true)?;

        let (head, mut body) = response.await?.into_parts();
        let mut reply = Vec::new();
        while let Some(chunk) = body.data().await.transpose()? {
            body.flow_control().release_capacity(chunk.len())?;
            reply.extend_from_slice(&chunk);
        }
        // A call that fails at once has its status in the headers and no trailers.
        let trailers = body.trailers().await?.unwrap_or(head.headers);
        let is_ok = trailers.get("grpc-status").is_some_and(|status| status == "0");
        if !is_ok || reply.len() < PREFIX_LEN {
            bail!("the gRPC call failed: {trailers:?}");
        }
        Ok(reply.split_off(PREFIX_LEN))
    }
}

impl Client for Etcd {
    async fn new(stream: TcpStream) -> Result<Self> {
        let (sender, connection) = h2::client::handshake(stream).await?;
        // An error of the connection also fails the call in progress, which reports it.
        tokio::task::spawn_local(connection);
        Ok(Etcd { sender, put: Uri::from_static("http://localhost/etcdserverpb.KV/Put") })
    }

    async fn check_leader(mut self) -> Result<bool> {
        let method = Uri::from_static("http://localhost/etcdserverpb.Maintenance/Status");
        reports_itself_as_leader(&self.call(method, &[]).await?)
    }

    async fn put(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        let mut message = Vec::with_capacity(key.len() + value.len() + 8);
        let mut encoder = CodedOutputStream::vec(&mut message);
        encoder.write_bytes(PUT_KEY, key)?;
        encoder.write_bytes(PUT_VALUE, value)?;
        encoder.flush()?;
        drop(encoder);
        self.call(self.put.clone(), &message).await.map(drop)
    }
}

/// Returns true if a `StatusResponse` names its sender as the leader.
fn reports_itself_as_leader(status: &[u8]) -> Result<bool> {
    // Parsing a message as `Empty` exposes all of its fields by number.
    let number =
        |message: &Empty, field| message.unknown_fields.get(field)?.varint.first().copied();
    let status = Empty::parse_from_bytes(status)?;
    let header = status.unknown_fields.get(STATUS_HEADER).and_then(|f| f.length_delimited.first());
    let header = Empty::parse_from_bytes(header.context("the status has no header")?)?;
    let member = number(&header, HEADER_MEMBER_ID);
    Ok(member.is_some() && member == number(&status, STATUS_LEADER))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_leader_is_recognized_from_its_status() {
        // A protobuf tag is `field << 3 | wire type`. Field 1 is a header of 2 bytes, whose field 2
        // is the member's id. Field 4 is the leader's id.
        let status = |member, leader| [1 << 3 | 2, 2, 2 << 3, member, 4 << 3, leader];
        assert!(reports_itself_as_leader(&status(7, 7)).unwrap());
        assert!(!reports_itself_as_leader(&status(7, 8)).unwrap());
        assert!(reports_itself_as_leader(&status(7, 7)[..3]).is_err());
    }
}
