//! Elections, proposals, reads and message validation.

mod apply;
mod basics;
mod invalid_messages;
mod lag;
mod leases;
mod random;
mod reads;
