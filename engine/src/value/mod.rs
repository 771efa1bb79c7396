//! Large values: kept in value files, so that compaction does not write them again.
//!
//! ```text
//!   memtable --flush--> table       key, index, pointer  --compact--> ... the pointer is dropped
//!                   \                      |                                      |
//!                    -> value file  key, index, value    <--rewrite-- its bytes count as garbage
//! ```
//!
//! A flush [separates](separation) them: the value goes to a value file, and a [pointer](pointer) into the table. A
//! [value file](file) is a table itself, of the large values that a range of entries wrote. A pointer does not name it: key
//! and index of its own cell find the value in whichever file has that index now. So a [rewrite](rewrite), which leaves
//! [garbage](garbage) out, changes the manifest and no table.
//!
//! Invariant: each pointer in the tables of a version has its value in the value files of the same version. A view holds
//! a version, so it needs nothing else; a checkpoint has both kinds of files.
//!
//! Keys apart from values are from Lu and others, *WiscKey*, FAST 2016, section 3.2. What this differs in from a
//! value log, and why: `docs/decisions/0058-value-files.md`.

pub(crate) mod file;
pub(crate) mod garbage;
pub(crate) mod pointer;
pub(crate) mod separation;
