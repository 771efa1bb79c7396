//! The state that only a node of a cluster uses. [`cluster`](crate::cluster) does the work.

mod feeds;
mod forming;
mod hints;
pub(crate) mod membership_file;
mod moves;

pub use feeds::FeedRegistry;
pub(crate) use feeds::Feeds;
pub(crate) use forming::Forming;
pub(crate) use hints::Hints;
pub use moves::Moves;
