//! Reads one range of a file, or several ranges concurrently.
//!
//! A read that fails with a media error is retried once before the data is treated as lost. The
//! function `twice` explains why.

use super::File;
use crate::Result;

/// A range of a file to read.
#[derive(Clone, Copy, Debug)]
pub struct ReadRequest<'a> {
    /// The file.
    pub file: &'a dyn File,
    /// The offset of the first byte.
    pub offset: u64,
    /// The number of bytes.
    pub len: usize,
}

impl ReadRequest<'_> {
    /// Returns the bytes of the range, or fewer if the file ends within it.
    ///
    /// # Errors
    ///
    /// If the read fails [twice].
    pub fn read(&self) -> Result<Vec<u8>> {
        let mut bytes = vec![0; self.len];
        let count = twice(|| self.file.read_at(&mut bytes, self.offset))?;
        bytes.truncate(count);
        Ok(bytes)
    }
}

/// Calls `read`, and calls it again if the data was [unreadable](crate::Error::is_unreadable).
///
/// The device and the kernel have already retried for seconds, so more attempts would not help. The
/// one retry covers a path to the device that was briefly lost, for example during a controller
/// reset. Treating that as corruption could discard a whole database. Opening an existing file
/// counts as a read. Writes and syncs are never retried, because their effect after a failure is
/// unknown.
///
/// # Errors
///
/// Returns the error of the second attempt, or any other error of the first.
pub fn twice<T>(mut read: impl FnMut() -> Result<T>) -> Result<T> {
    match read() {
        Err(error) if error.is_unreadable() => read(),
        other => other,
    }
}

/// Converts the length of the file at `path`, for a reader that uses `usize` for its offsets.
///
/// ```
/// use strandline_disk::addressable_len;
///
/// assert_eq!(addressable_len("table".as_ref(), 4096)?, 4096);
/// assert!(addressable_len("table".as_ref(), u64::MAX).is_err());
/// # Ok::<(), strandline_disk::Error>(())
/// ```
///
/// # Errors
///
/// [`Error::Io`](crate::Error::Io) of kind `FileTooLarge` if the file is larger than any buffer can
/// be, which is 2 GiB in a 32-bit program. Such a file is not corrupt, and must not be repaired.
pub fn addressable_len(path: &std::path::Path, len: u64) -> Result<usize> {
    isize::try_from(len).map(isize::cast_unsigned).map_err(|_| {
        let reason =
            format!("its {len} bytes are too many for this program; open it with a 64-bit one");
        let source = std::io::Error::new(std::io::ErrorKind::FileTooLarge, reason);
        crate::io_error("open", path, 0, source)
    })
}
