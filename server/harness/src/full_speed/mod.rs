//! The loads that saturate the nodes, for the demos and the soak test.

pub(crate) mod steady_state;
pub(crate) mod unique_keys;
