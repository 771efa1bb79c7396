//! Tests of whole table files.

mod corruption;
mod crash;
mod golden;
mod model;
