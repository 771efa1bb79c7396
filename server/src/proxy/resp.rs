//! Builds and takes apart encoded requests and replies.
//!
//! The proxy uses these functions to merge the replies of several groups, and so does a node that
//! leads several.

use strandline_client::{split_array, split_replies};
use strandline_disk::canary;
use strandline_redis::commands::functions::LIBRARY_NOT_FOUND;
use strandline_redis::encoding::key::{CURSOR_MAX, cursor_of_slot};
use strandline_redis::encoding::slot::slot_of;
use strandline_redis::resp::{Args, Protocol, Reply, Span, parse_integer, parse_unsigned};

/// The reply to a change of `FUNCTION` that has succeeded in each group, but not with the same
/// result.
const LIBRARIES_DIFFER: &str = "UNKNOWN the shards have different libraries, as after two changes \
                                at once; repeat the change that should prevail";
const LIBRARIES_UNCHECKED: &str =
    "UNKNOWN the change was made, but the libraries of the shards could not be compared; repeat it";

/// Stands for all libraries. No library can have this name.
pub(crate) const ALL_LIBRARIES: &[u8] = b"*";

pub(crate) const OK: &[u8] = b"+OK\r\n";

/// Encodes a value that is the same in both protocols.
pub(super) fn written(write: impl FnOnce(&mut Reply<'_>)) -> Vec<u8> {
    let mut bytes = Vec::new();
    write(&mut Reply::new(&mut bytes, Protocol::Resp2));
    bytes
}

/// Encodes a request.
pub(super) fn encode<'a>(words: impl IntoIterator<Item = &'a [u8], IntoIter: Clone>) -> Vec<u8> {
    let words = words.into_iter();
    written(|request| {
        request.array(words.clone().count());
        for word in words {
            request.bulk(word);
        }
    })
}

/// Passes each of the requests that [`encode`] has written one after another to `visit`.
pub(super) fn for_each_request(bytes: &[u8], mut visit: impl FnMut(Args<'_>)) {
    // Returns the number in the header at `at`, and the offset after that line.
    let header = |at: usize| {
        let end = at + bytes[at..].iter().position(|byte| *byte == b'\r')?;
        Some((usize::try_from(parse_unsigned(&bytes[at + 1..end])?).ok()?, end + 2))
    };

    let mut spans = Vec::new();
    let mut next = 0;
    while let Some((count, first)) = header(next) {
        next = first;
        spans.clear();
        for _ in 0..count {
            let (len, start) = header(next).expect("the proxy has encoded the request");
            spans.push(Span { start, end: start + len });
            next = start + len + 2;
        }
        visit(Args::new(bytes, &spans));
    }
}

/// Encodes an error reply.
pub(crate) fn encode_error(text: &str) -> Vec<u8> {
    written(|reply| reply.error(text))
}

/// Encodes an array of encoded elements.
pub(crate) fn array<'a>(elements: impl IntoIterator<Item = &'a [u8]>) -> Vec<u8> {
    let elements = Vec::from_iter(elements);
    written(|reply| {
        reply.array(elements.len());
        for element in elements {
            reply.raw(element);
        }
    })
}

/// Decodes an integer reply.
pub(super) fn integer(reply: &[u8]) -> Option<i64> {
    parse_integer(reply.strip_prefix(b":")?.trim_ascii_end())
}

/// Adds up integer replies.
pub(super) fn sum(replies: &[Vec<u8>]) -> Vec<u8> {
    written(|reply| reply.integer(replies.iter().filter_map(|one| integer(one)).sum()))
}

/// Returns the content of a bulk string.
pub(super) fn bulk(reply: &[u8]) -> Option<&[u8]> {
    let start = reply.strip_prefix(b"$")?.iter().position(|byte| *byte == b'\n')? + 2;
    reply.get(start..)?.strip_suffix(b"\r\n")
}

/// Cuts a page of `SCAN` off before the slot `end`, where the next page then begins. Returns `None`
/// for any other reply.
pub(crate) fn scan_page(reply: &[u8], end: u16) -> Option<Vec<u8>> {
    let [next, keys] = <[_; 2]>::try_from(split_array(reply)?).ok()?;
    let limit = cursor_of_slot(end);
    let next = bulk(next).and_then(parse_unsigned).filter(|next| (1..limit).contains(next));
    let next = next.unwrap_or(limit) % (CURSOR_MAX + 1);

    let mut keys = split_array(keys).unwrap_or_default();
    keys.retain(|key| bulk(key).is_some_and(|key| slot_of(key) < end));
    Some(written(|reply| {
        reply.array(2);
        reply.bulk(next.to_string().as_bytes());
        reply.raw(&array(keys));
    }))
}

/// Returns the command that reads the last entry of a stream. `xread` is the name of `XREAD`, which
/// the client is known to be allowed.
pub(crate) fn last_entry_request<'a>(xread: &'a [u8], key: &'a [u8]) -> [&'a [u8]; 4] {
    [xread, b"streams", key, b"+"]
}

/// Returns the id in the reply to a [`last_entry_request`], unless that is an error.
pub(crate) fn last_entry_id(reply: &[u8]) -> Option<&[u8]> {
    let stream = match reply.strip_prefix(b"%1\r\n") {
        Some(pair) => split_replies(pair, 2)?,
        None if matches!(reply, b"*-1\r\n" | b"_\r\n") => return Some(b"0-0"),
        None => split_array(split_array(reply)?.first()?)?,
    };

    let entries = split_array(stream.get(1)?)?;
    bulk(split_array(entries.first()?)?.first()?)
}

/// Returns the reply to a change of `FUNCTION` that several groups have answered, which is the
/// first error if there is one. A deletion also succeeds if an earlier attempt has already reached
/// some groups.
pub(crate) fn combine_function_replies(replies: Vec<Vec<u8>>) -> Vec<u8> {
    let rank = |reply: &Vec<u8>| match reply.strip_prefix(b"-") {
        Some(text) if text.starts_with(LIBRARY_NOT_FOUND.as_bytes()) => 2,
        Some(_) => 0,
        None => 1,
    };
    replies.into_iter().min_by_key(rank).expect("at least one group has answered")
}

/// Returns the library that a change of `FUNCTION` has affected, unless its `reply` is an error.
pub(crate) fn changed_library<'a>(args: Args<'a>, reply: &'a [u8]) -> Option<&'a [u8]> {
    if reply.starts_with(b"-") {
        None
    } else if args.is(1, "load") {
        bulk(reply)
    } else if args.is(1, "delete") {
        Some(args.at(2))
    } else {
        Some(ALL_LIBRARIES)
    }
}

/// Returns `reply` if all groups have the same digest after a change of `FUNCTION`.
///
/// Two changes can reach the groups in different orders. Each compares the groups after its last
/// write, so the one that ends later finds the difference.
pub(crate) fn confirm_libraries(reply: Vec<u8>, digests: Option<Vec<Vec<u8>>>) -> Vec<u8> {
    let Some(digests) = digests else { return encode_error(LIBRARIES_UNCHECKED) };
    let are_equal = digests.iter().all(|digest| *digest == digests[0]);
    if are_equal || canary!("server/libraries-not-compared") {
        return reply;
    }

    tracing::warn!("the shards of a database have different function libraries");
    encode_error(LIBRARIES_DIFFER)
}
