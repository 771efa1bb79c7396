//! Parsers for the numbers and patterns in arguments.

pub(crate) mod float;
pub mod numbers;
pub mod pattern;
