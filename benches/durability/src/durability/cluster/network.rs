//! Measures the link between two nodes with plain TCP, on the port that a replica will use.
//!
//! The node that dials sends single bytes, which the other returns. It then asks for a stream of
//! data, and counts what arrives in the second half of its time, after TCP's slow start.

use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use strandline::replicated::Secret;

use super::join;
use super::link::{Connection, Role};
use crate::measure::median;

const PING: u8 = 0;
const SEND_DATA: u8 = 1;
const PINGS_MIN: usize = 3;
const PINGS_MAX: usize = 200;
const CHUNK_BYTES: usize = 256 << 10;
/// The data flows for at least this many round trips, because slow start needs about ten.
const DATA_ROUND_TRIPS: u32 = 30;
const DATA_TIME_MAX: Duration = Duration::from_secs(10);

/// The speed of a link without a store. The field names are those of the JSON.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct LinkSpeed {
    /// The median.
    pub round_trip_us: f64,
    /// The rate of one connection, from the node that listens to the one that dials.
    pub bytes_per_s: f64,
}

/// Serves the first caller that knows the secret, until it hangs up.
pub(super) fn serve(listener: &TcpListener, secret: &Secret) {
    let greet = |stream| Connection::greet(stream, secret, Role::Listener, &Value::Null).ok();
    if let Some((connection, _)) = listener.incoming().flatten().find_map(greet) {
        // The caller ends the stream by closing it, and reports any earlier error.
        let _ = answer(connection.into_stream());
    }
}

fn answer(mut stream: TcpStream) -> io::Result<()> {
    let mut request = [PING];
    while request != [SEND_DATA] {
        stream.read_exact(&mut request)?;
        stream.write_all(&request)?;
    }

    // A link could compress zeros.
    let chunk = crate::noise(CHUNK_BYTES as u64);
    loop {
        stream.write_all(&chunk)?;
    }
}

/// Measures the link to a node that [`serve`]s, for about `time`.
pub(super) fn measure(address: &str, secret: &Secret, time: Duration) -> io::Result<LinkSpeed> {
    let stream = join::connect(address)?;
    let mut stream =
        Connection::greet(stream, secret, Role::Dialler, &Value::Null)?.0.into_stream();

    let mut round_trips = Vec::new();
    let start = Instant::now();
    while round_trips.len() < if start.elapsed() < time / 2 { PINGS_MAX } else { PINGS_MIN } {
        let sent = Instant::now();
        stream.write_all(&[PING])?;
        stream.read_exact(&mut [0])?;
        round_trips.push(sent.elapsed().as_secs_f64());
    }
    let round_trip = Duration::from_secs_f64(median(&round_trips));

    let half = time.max(round_trip * DATA_ROUND_TRIPS).min(DATA_TIME_MAX) / 2;
    stream.write_all(&[SEND_DATA])?;
    receive_rate(&mut stream, half)?;
    let bytes_per_s = receive_rate(&mut stream, half)?;
    Ok(LinkSpeed { round_trip_us: round_trip.as_secs_f64() * 1e6, bytes_per_s })
}

/// Reads for at least `time`, and returns the bytes per second.
fn receive_rate(stream: &mut TcpStream, time: Duration) -> io::Result<f64> {
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut bytes = 0;
    let start = Instant::now();
    while bytes == 0 || start.elapsed() < time {
        match stream.read(&mut chunk)? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            len => bytes += len,
        }
    }
    Ok(bytes as f64 / start.elapsed().as_secs_f64())
}
