//! Merges the replies of several groups to `FUNCTION`.

use strandline_redis::commands::functions::LIBRARY_NOT_FOUND;

/// Returns the reply to a change that several groups have answered, which is the first error if
/// there is one. A deletion also succeeds if an earlier attempt has already reached some groups.
pub(crate) fn combine(replies: Vec<Vec<u8>>) -> Vec<u8> {
    let rank = |reply: &Vec<u8>| match reply.strip_prefix(b"-") {
        Some(text) if text.starts_with(LIBRARY_NOT_FOUND.as_bytes()) => 2,
        Some(_) => 0,
        None => 1,
    };
    replies.into_iter().min_by_key(rank).expect("at least one group has answered")
}
