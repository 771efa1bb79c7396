//! Interprets a fuzzer input as a sequence of choices.
//!
//! The generator of programs and the fuzz targets use it in place of random numbers. A mutation of
//! the input thus changes their decisions, and every input is valid.

use arbitrary::{Arbitrary, Unstructured};

/// The unread part of an input.
#[derive(Debug)]
pub struct Choices<'a>(Unstructured<'a>);

impl<'a> Choices<'a> {
    /// Starts reading at the beginning of `input`.
    #[must_use]
    pub fn new(input: &'a [u8]) -> Self {
        Self(Unstructured::new(input))
    }

    /// Returns true if the input is exhausted.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Reads a value of type `T`. An exhausted input yields zeros.
    pub fn any<T: Arbitrary<'a> + Default>(&mut self) -> T {
        self.0.arbitrary().unwrap_or_default()
    }

    /// Reads a number below `bound`.
    pub fn below(&mut self, bound: usize) -> usize {
        match bound {
            0 | 1 => 0,
            bound => self.0.int_in_range(0..=bound - 1).unwrap_or_default(),
        }
    }

    /// Picks one element of `of`.
    ///
    /// # Panics
    ///
    /// Panics if `of` is empty.
    pub fn pick<T: Copy>(&mut self, of: &[T]) -> T {
        of[self.below(of.len())]
    }

    /// Returns true for one in `times` inputs.
    pub fn once_in(&mut self, times: usize) -> bool {
        // Compare with 1, so that an exhausted input does not choose the rare case.
        self.below(times) == 1 % times
    }

    /// Reads a length of up to `len_max` and then that many bytes, or fewer if the input ends.
    pub fn bytes(&mut self, len_max: usize) -> &'a [u8] {
        let len = self.below(len_max + 1).min(self.0.len());
        self.0.bytes(len).unwrap_or_default()
    }

    /// Returns the rest of the input.
    #[must_use]
    pub fn rest(self) -> &'a [u8] {
        self.0.take_rest()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exhausted_input_yields_zeros() {
        let mut choices = Choices::new(&[7, 9]);
        assert_eq!(choices.any::<u8>(), 7);
        assert_eq!(choices.below(5), 4);
        assert!(choices.is_empty());
        assert_eq!((choices.any::<u64>(), choices.below(5), choices.bytes(9)), (0, 0, &[][..]));
        assert!(!choices.once_in(3));
    }
}
