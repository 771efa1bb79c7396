//! The size limits of requests, before and after authentication.
//!
//! An unauthenticated client gets the small limits of Redis, so it cannot make the server buffer
//! more than about 160 KiB.

use strandline_engine::VALUE_LEN_MAX;

/// The limits for one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The maximum number of arguments, including the name.
    pub args_max: usize,
    /// The maximum length of an argument in bytes.
    pub bulk_len_max: usize,
    /// The maximum length of a request in bytes.
    pub request_len_max: usize,
    /// Whether the client is unauthenticated, which selects different error messages.
    pub before_auth: bool,
}

/// The maximum length in bytes of an inline request, or of the header of an array or bulk string.
/// Redis has the same limit.
pub(super) const LINE_LEN_MAX: usize = 64 << 10;

impl Limits {
    /// The limits for a client that must still authenticate.
    pub const BEFORE_AUTH: Limits = Limits {
        args_max: 10,
        bulk_len_max: 16 << 10,
        request_len_max: 1 << 20,
        before_auth: true,
    };

    /// The limits for all other clients. An argument can be as long as the largest value in the
    /// store. A request can be longer than the largest log entry, so that one which is only
    /// slightly too large gets an error reply and does not close the connection.
    pub const AFTER_AUTH: Limits = Limits {
        args_max: 1 << 20,
        bulk_len_max: VALUE_LEN_MAX,
        request_len_max: 96 << 20,
        before_auth: false,
    };
}
