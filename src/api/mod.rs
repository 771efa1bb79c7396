//! The public API. `lib.rs` exports its names, and only `open` and `testing` import from here.

#[cfg(feature = "typed")]
pub mod bindings;
pub(crate) mod bulk;
pub(crate) mod changes;
pub(crate) mod db;
pub(crate) mod handles;
pub(crate) mod leadership;
#[cfg(feature = "typed")]
pub(crate) mod machine;
pub(crate) mod operating;
#[cfg(feature = "replicated")]
pub mod replicated;
pub(crate) mod test_scope;
