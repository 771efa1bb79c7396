//! Integration tests that run nodes over real sockets.

mod links;
