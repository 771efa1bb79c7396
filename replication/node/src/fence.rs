//! The cause for which a node has stopped serving, and the file that keeps it from starting again.
//!
//! The file is text for the operator. If the node has one of two histories, the text starts with the
//! words `two histories`. They are part of the format, whatever the description of the cause says.

use std::fmt;
use std::path::Path;

use crate::Error;

/// The start of the file of a [`Fence::Diverged`].
const DIVERGED: &str = "two histories";

/// Why a node is [fenced](crate::Node::fenced). Each variant has the description.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fence {
    /// Its committed log conflicts with that of its group.
    Diverged(String),
    /// Its directory or its program must not be used for another reason.
    Other(String),
}

impl Fence {
    pub(crate) fn encode(&self) -> String {
        match self {
            Fence::Diverged(cause) if !cause.starts_with(DIVERGED) => {
                format!("{DIVERGED}\n{cause}\n")
            }
            _ => format!("{self}\n"),
        }
    }

    /// Decodes the `text` of the file at `path`, which the description then names.
    pub(crate) fn decode(text: &str, path: &Path) -> Fence {
        let text = text.trim();
        let cause = text.strip_prefix(DIVERGED).and_then(|rest| rest.strip_prefix('\n'));
        let cause = format!("{} (see {})", cause.unwrap_or(text), path.display());
        if text.starts_with(DIVERGED) { Fence::Diverged(cause) } else { Fence::Other(cause) }
    }
}

impl fmt::Display for Fence {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Fence::Diverged(cause) | Fence::Other(cause)) = self;
        cause.fmt(out)
    }
}

impl From<Fence> for Error {
    fn from(fence: Fence) -> Error {
        match fence {
            Fence::Diverged(cause) => Error::Diverged(cause),
            Fence::Other(cause) => Error::Fenced(cause),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_keeps_the_kind_of_its_cause() {
        let decode = |text: &str| Fence::decode(text, Path::new("F"));
        for kind in [Fence::Diverged, Fence::Other] {
            assert_eq!(
                decode(&kind("any words".into()).encode()),
                kind("any words (see F)".into())
            );
        }

        let cause = "two histories of group 1 exist";
        assert_eq!(decode(cause), Fence::Diverged(format!("{cause} (see F)")));
    }
}
