//! Windows has no `fork`, and a child does not inherit the handles of a store.

use std::io;
use std::ops::{Deref, DerefMut};

/// Returns a number that never changes.
#[inline]
pub fn count() -> u64 {
    0
}

/// A file or socket, which needs no protection.
#[derive(Debug)]
pub struct NotInherited<T>(T);

#[derive(Debug)]
pub(crate) struct Registration;

impl<T> NotInherited<T> {
    /// Calls `open`.
    pub fn open(open: impl FnOnce() -> io::Result<T>) -> io::Result<Self> {
        open().map(Self)
    }

    /// Passes the handle to an owner of another type.
    pub fn convert<U>(
        self,
        convert: impl FnOnce(T) -> io::Result<U>,
    ) -> io::Result<NotInherited<U>> {
        convert(self.0).map(NotInherited)
    }

    pub(crate) fn into_parts(self) -> (Registration, T) {
        (Registration, self.0)
    }
}

impl<T> Deref for NotInherited<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T> DerefMut for NotInherited<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.0
    }
}
