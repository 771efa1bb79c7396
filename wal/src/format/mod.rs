//! On-disk formats: records, groups, segment headers and footers.
//!
//! ```text
//! 0            4096                                               len - 4096   len
//! +------------+-----------------+----------+--------+------------+------------+
//! | header     | group           | group    | group  | zeros, or  | footer     |
//! | (1 block)  | (whole blocks)  |          |        | old groups | (1 block)  |
//! +------------+-----------------+----------+--------+------------+------------+
//!
//! segment header  | SLSG | version (2) | state (2) | log id | sequence | first | chain | len |
//!                 | trimmed | back (4) | crc32 (4) |
//! group header    | SLGR | version (2) | flags (2) | sequence | offset | first | count (4) |
//!                 | body len (4) | durable | chain | body crc (4) | crc32 (4) |
//! footer          | SLSF | version (2) | count (2) | log id | sequence | first | end | chain |
//!                 | closing (4) | 0 | crc32 (4) | index entries |
//! watermark       | SLWM | version (2) | 0 (2) | log id | sequence | durable | crc32 (4) |
//! ```
//!
//! Numbers are little-endian, and have 8 bytes unless a size is given. Each checksum covers the
//! bytes before it. That of a group header covers the log id first, and that of a footer also the
//! rest of its block. The magic bytes, the version and the checksum keep their places in all
//! versions, so that a newer format is not mistaken for corruption.
//!
//! The format assumes that a crash can leave any subset of the 512-byte sectors of the writes in
//! flight, that a rename is atomic, and that a file name persists once its directory is synced.

pub(crate) mod footer;
pub mod frame;
pub(crate) mod group;
pub mod parts;
pub mod record;
pub(crate) mod segment;
pub(crate) mod watermark;
