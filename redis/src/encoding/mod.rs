//! How Redis keys, values and databases are stored in the engine.

pub mod databases;
pub mod key;
pub mod slot;
pub mod value;
