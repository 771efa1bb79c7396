//! Completes writes that a system call performs only in part.
//!
//! A write can be interrupted by a signal, or be cut short by a full disk or a file size limit.
//! [`write_fully`] continues until everything is written or an error occurs, so callers never see a
//! short write. It does not sync.
//!
//! With direct I/O, the remainder must start at an aligned offset. [`aligned_progress`] therefore
//! counts only whole aligned blocks, and a partial block is written again. A write that makes no
//! progress by this measure is an error, which prevents an endless loop.

use std::io;
use std::path::Path;

use crate::{Result, io_error};

/// The most bytes passed to one system call. Linux accepts slightly less than 2 GiB, and a power of
/// two keeps the remainder aligned.
pub(crate) const TRANSFER_MAX: usize = 1 << 30;

/// Returns how many bytes need not be written again after a call wrote `moved` of `wanted` bytes. A
/// short write is rounded down to `alignment`.
///
/// # Panics
///
/// Panics if the kernel reports more bytes than it was given.
pub(crate) fn aligned_progress(moved: usize, wanted: usize, alignment: usize) -> usize {
    assert!(moved <= wanted, "a transfer of {wanted} bytes cannot have moved {moved}");
    if moved == wanted { moved } else { moved - moved % alignment }
}

/// Returns the error for a short write that made no progress.
pub(crate) fn no_progress(moved: usize, wanted: usize) -> io::Error {
    io::Error::new(
        io::ErrorKind::WriteZero,
        format!("short write: {moved} of {wanted} bytes, which is less than one block"),
    )
}

/// Writes all of `bytes` at `offset` by calling `write_once` with the remainder and its offset.
///
/// # Errors
///
/// Returns the first error of `write_once` other than `Interrupted`, with the offset of that call.
pub(crate) fn write_fully(
    path: &Path,
    bytes: &[u8],
    offset: u64,
    alignment: usize,
    mut write_once: impl FnMut(&[u8], u64) -> io::Result<usize>,
) -> Result<()> {
    let mut done = 0;
    while done < bytes.len() {
        let rest = &bytes[done..bytes.len().min(done.saturating_add(TRANSFER_MAX))];
        let position = offset_after(path, offset, done)?;
        match write_once(rest, position) {
            Ok(moved) => match aligned_progress(moved, rest.len(), alignment) {
                0 => {
                    let source = no_progress(moved, rest.len());
                    return Err(io_error("write", path, position, source));
                }
                advance => done += advance,
            },
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(io_error("write", path, position, error)),
        }
    }
    Ok(())
}

/// Returns `offset + count`, or an I/O error of kind `FileTooLarge` on overflow.
pub(crate) fn offset_after(path: &Path, offset: u64, count: usize) -> Result<u64> {
    let after = u64::try_from(count).ok().and_then(|count| offset.checked_add(count));
    after.ok_or_else(|| io_error("write", path, offset, io::ErrorKind::FileTooLarge.into()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Error;

    /// Writes to an in-memory file whose calls follow `script`. `Ok(n)` writes at most `n` bytes.
    fn write_with(
        script: Vec<io::Result<usize>>,
        bytes: &[u8],
        alignment: usize,
    ) -> (Result<()>, Vec<u8>, Vec<u64>) {
        let mut script = script.into_iter();
        let mut content = vec![0xAA; bytes.len()];
        let mut offsets = Vec::new();
        let result = write_fully(Path::new("f"), bytes, 8192, alignment, |rest, offset| {
            offsets.push(offset);
            let count = script.next().unwrap_or(Ok(usize::MAX))?.min(rest.len());
            let start = usize::try_from(offset - 8192).unwrap();
            content[start..start + count].copy_from_slice(&rest[..count]);
            Ok(count)
        });
        (result, content, offsets)
    }

    #[test]
    fn short_and_interrupted_writes_are_continued_at_aligned_offsets() {
        let bytes: Vec<u8> = (0..=255).cycle().take(4096).collect();
        let interrupted = || Err(io::Error::from(io::ErrorKind::Interrupted));
        let script = vec![Ok(1000), interrupted(), Ok(512), interrupted()];
        let (result, content, offsets) = write_with(script, &bytes, 512);
        result.unwrap();
        assert_eq!(content, bytes);
        assert_eq!(offsets, [8192, 8704, 8704, 9216, 9216]);
    }

    #[test]
    fn a_write_without_progress_is_an_error_and_not_a_loop() {
        let (result, _, offsets) = write_with(vec![Ok(512), Ok(100)], &[1; 2048], 512);
        let error = result.unwrap_err();
        assert!(
            matches!(&error, Error::Io { operation: "write", offset: 8704, source, .. }
                if source.kind() == io::ErrorKind::WriteZero),
            "{error}"
        );
        assert_eq!(offsets.len(), 2);
    }

    #[test]
    fn a_disk_that_fills_up_in_the_middle_is_reported_as_full() {
        let full = Err(io::Error::from(io::ErrorKind::StorageFull));
        let (result, ..) = write_with(vec![Ok(512), full], &[1; 2048], 1);
        assert!(result.unwrap_err().is_full());
    }

    #[test]
    fn an_overflowing_offset_is_rejected() {
        let result = write_fully(Path::new("f"), &[0; 3], u64::MAX, 1, |_, _| Ok(1));
        assert!(matches!(result, Err(Error::Io { offset: u64::MAX, .. })), "{result:?}");
    }
}
