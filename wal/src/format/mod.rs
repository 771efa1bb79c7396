//! On-disk formats: records, groups, segment headers and footers. See `docs/format/log.md`.

pub(crate) mod footer;
pub mod frame;
pub(crate) mod group;
pub mod parts;
pub mod record;
pub(crate) mod segment;
pub(crate) mod watermark;
