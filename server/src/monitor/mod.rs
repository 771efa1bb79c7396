//! Tells operators how the server and its cluster are doing.

pub mod events;
