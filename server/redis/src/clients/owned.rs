//! A request that outlives the buffer from which it was parsed.

use crate::resp::{Args, Span};

/// A copy of the arguments of a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OwnedArgs {
    bytes: Vec<u8>,
    spans: Vec<Span>,
}

impl OwnedArgs {
    /// Copies the arguments, of which the first is the command's name.
    pub fn new<'a>(arguments: impl IntoIterator<Item = &'a [u8]>) -> Self {
        let mut owned = Self::default();
        for argument in arguments {
            let start = owned.bytes.len();
            owned.bytes.extend_from_slice(argument);
            owned.spans.push(Span { start, end: owned.bytes.len() });
        }
        owned
    }

    /// Returns the arguments.
    pub fn args(&self) -> Args<'_> {
        Args::new(&self.bytes, &self.spans)
    }

    /// Returns the approximate memory use in bytes, which exceeds the size in a request.
    pub fn size(&self) -> usize {
        size_of::<Self>() + self.bytes.len() + size_of_val(&self.spans[..])
    }
}
