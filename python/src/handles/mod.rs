//! The handles through which Python reads and writes a keyspace.
//!
//! | module | purpose |
//! |---|---|
//! | `access` | a keyspace with the state that it reads or writes, and each operation as a future |
//! | `handle` | the base class, and the calls that open keyspaces |
//! | `blocking`, `calls` | the classes that wait for those futures, or hand them to `asyncio` |
//! | `rows` | iterators and cursors |
//! | `unit` | batches and transactions, and their `with` blocks |
//! | `blocks` | finds the transaction whose block covers a plain call |
//! | `retries` | runs a transaction again after a conflict |
//! | `feeds` | follows commits and leaders |

mod access;
mod blocking;
mod blocks;
mod calls;
mod feeds;
mod handle;
mod retries;
mod rows;
mod unit;

pub(crate) use blocking::{Batch, Reader, Writer};
pub(crate) use blocks::prepare as prepare_blocks;
pub(crate) use calls::Calls;
pub(crate) use feeds::{Feed, LeadershipFeed, RawCommit};
pub(crate) use handle::Handle;
pub(crate) use retries::Retries;
pub(crate) use rows::{AsyncRows, Cursor, Rows};
