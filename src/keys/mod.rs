//! How a program's keys and values become the engine's rows.
//!
//! | module | purpose |
//! |---|---|
//! | `traits` | the traits for the types of keys and values |
//! | `typed` | their encodings through `serde` |
//! | `schema` | what a keyspace records of those types |
//! | `losses` | keeps an older program from losing what a newer one has stored |
//! | `layout` | the properties of a keyspace, and the rows of keys that expire |
//! | `range` | ranges of keys |
//! | `overlay` | uncommitted writes, and reads that include them |
//! | `merge` | the scan of a view and an overlay, which serves every iterator |

pub(crate) mod layout;
#[cfg_attr(not(feature = "typed"), allow(dead_code))]
pub(crate) mod losses;
pub(crate) mod merge;
pub(crate) mod overlay;
pub(crate) mod range;
#[cfg_attr(not(feature = "typed"), allow(dead_code))]
pub(crate) mod schema;
pub(crate) mod temporary;
pub(crate) mod traits;
#[cfg(feature = "typed")]
pub(crate) mod typed;
