//! Key-value separation: large values are kept in value files so that compaction does not rewrite
//! them.
//!
//! ```text
//!   memtable --flush--> table       key, index, pointer  --compact--> ... the pointer is dropped
//!                   \                      |                                      |
//!                    -> value file  key, index, value    <--rewrite-- its bytes count as garbage
//! ```
//!
//! A flush separates each large value: the value goes to a [value file](mod@file), and a pointer
//! goes to the table. A value file is itself a table that holds the large values of a range of
//! entries. A pointer does not name a file. Its key and index identify the value in whichever file
//! covers that index. A [rewrite](crate::compaction::rewrite) that removes [`garbage`] therefore
//! changes only the manifest and no table.
//!
//! Only flushes separate values, so each value file starts with the index range of one memtable. A
//! value that is stored inline stays inline even if the options change.
//!
//! Invariant: every pointer in a version's tables has its value in the same version's value files.
//! Views and checkpoints hold a version, so they need nothing else.
//!
//! The idea is from Lu et al., *WiscKey*, FAST 2016, section 3.2.
//! `docs/internals/decisions.md` explains how this design differs from a value log.

pub(crate) mod file;
pub(crate) mod garbage;
