//! This package only selects features. See its `Cargo.toml`.
