//! Fuzzes the RESP request parser.
//!
//! An input starts with choices for the limits, the split points and a filler that makes lines
//! exceed their limit. The rest is the stream. Parsing it whole and in pieces must give the same
//! requests and the same error. An independent parser must agree on every accepted request.

use std::fmt;

use redis_protocol::resp2::decode::decode;
use redis_protocol::resp2::types::OwnedFrame;
use strandline_fuzz::Choices;
use strandline_redis::resp::{Limits, Parsed, Parser, ProtocolError};

/// Limits that short inputs can reach.
const LIMITS_SMALL: Limits =
    Limits { args_max: 8, bulk_len_max: 200, request_len_max: 400, before_auth: false };

/// A request's arguments.
type Request = Vec<Vec<u8>>;

/// The result of parsing a stream: the requests, the bytes consumed and the final error.
#[derive(PartialEq, Eq)]
struct Found {
    requests: Vec<Request>,
    taken: usize,
    error: Option<ProtocolError>,
}

impl fmt::Display for Found {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Found { requests, taken, error } = self;
        write!(out, "{} requests in {taken} bytes and {error:?}", requests.len())
    }
}

/// Runs the `request` target on one input.
pub(crate) fn run(input: &[u8]) {
    let mut choices = Choices::new(input);
    let limits = choices.pick(&[Limits::AFTER_AUTH, Limits::BEFORE_AUTH, LIMITS_SMALL]);
    let mut cuts = [0; 4].map(|_| usize::from(choices.any::<u8>()));
    let stretch = if choices.once_in(8) { choices.below(70_000) } else { 0 };
    let at = choices.any::<u8>();
    let mut stream = choices.rest().to_vec();
    let at = usize::from(at).min(stream.len());
    stream.splice(at..at, std::iter::repeat_n(b'7', stretch));

    let whole = parse(&stream, &[], &limits);
    // Split near both ends of the stream, where lengths and line endings are.
    let end = stream.len();
    for cut in &mut cuts[2..] {
        *cut = end.saturating_sub(*cut);
    }
    cuts.sort_unstable();
    let every: Vec<_> = (0..end).step_by(1 + end / 256).collect();
    for cuts in [&cuts[..], &every] {
        let pieces = parse(&stream, cuts, &limits);
        assert!(pieces == whole, "got {} instead of {} when split at {cuts:?}", pieces, whole);
    }
    for request in &whole.requests {
        check_with_peer(request, &limits);
    }
}

fn parse(bytes: &[u8], cuts: &[usize], limits: &Limits) -> Found {
    let mut parser = Parser::new();
    let mut found = Found { requests: Vec::new(), taken: 0, error: None };
    for end in cuts.iter().map(|cut| (*cut).min(bytes.len())).chain([bytes.len()]) {
        loop {
            // The parser expects all bytes received so far for the current request.
            let buffer = &bytes[found.taken..end.max(found.taken)];
            let taken = match parser.parse(buffer, limits) {
                Ok(Parsed::Incomplete) => break,
                Ok(Parsed::Nothing(taken)) => taken,
                Ok(Parsed::Request(taken)) => {
                    let args = parser.args(buffer);
                    assert!(!args.is_empty() && taken <= buffer.len(), "a request has a name");
                    found.requests.push(args.from(0).map(<[u8]>::to_vec).collect());
                    taken
                }
                Err(error) => {
                    assert!(!error.to_string().is_empty(), "the error has no message");
                    found.error = Some(error);
                    return found;
                }
            };
            assert!(taken > 0, "the parser made no progress");
            found.taken += taken;
            parser.reset();
        }
    }
    found
}

/// Encodes a request as an array and checks that both parsers read it back.
fn check_with_peer(request: &Request, limits: &Limits) {
    let mut bytes = format!("*{}\r\n", request.len()).into_bytes();
    for argument in request {
        bytes.extend(format!("${}\r\n", argument.len()).into_bytes());
        bytes.extend_from_slice(argument);
        bytes.extend_from_slice(b"\r\n");
    }
    let frames = request.iter().map(|argument| OwnedFrame::BulkString(argument.clone()));
    let expected = Some((OwnedFrame::Array(frames.collect()), bytes.len()));
    assert_eq!(decode(&bytes).expect("an array of bulk strings"), expected);
    let is_within = request.len() <= limits.args_max
        && bytes.len() <= limits.request_len_max
        && request.iter().all(|argument| argument.len() <= limits.bulk_len_max);
    if is_within {
        let again = parse(&bytes, &[], limits);
        assert_eq!((&again.requests[..], again.taken), (&[request.clone()][..], bytes.len()));
    }
}
