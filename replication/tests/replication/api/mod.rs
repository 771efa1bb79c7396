//! Elections, proposals, reads and message validation.

mod apply;
mod basics;
mod flow_control;
mod invalid_messages;
mod lag;
mod leases;
mod random;
mod reads;
