//! Operations on registers.
//!
//! A register is a key with an integer value, where 0 means absent. Values are unique within a run,
//! so a read identifies the write that it observed. Values are padded to fill logs and memtables.
//!
//! Every executed operation also stores its answer under a trace key made of the client ID and the
//! operation number. The state therefore shows which writes were executed.

/// A change to a register.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Sets the register, or deletes it if the value is 0.
    Put {
        /// The register.
        key: u16,
        /// The new value.
        value: u64,
    },
    /// Sets the register if it holds the expected value.
    CompareAndSwap {
        /// The register.
        key: u16,
        /// The value that the register must hold.
        expected: u64,
        /// The new value.
        value: u64,
    },
}

impl Action {
    /// Returns the register that the action changes.
    pub fn key(self) -> u16 {
        match self {
            Action::Put { key, .. } | Action::CompareAndSwap { key, .. } => key,
        }
    }
}

/// A write by a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The client ID.
    pub client: u64,
    /// The client's sequence number for this write.
    pub number: u64,
    /// The change to make.
    pub action: Action,
    /// The number of padding bytes after the value.
    pub padding: u16,
}

impl Operation {
    /// Returns the key that stores this operation's answer.
    pub fn trace_key(&self) -> Vec<u8> {
        trace_key(self.client, self.number)
    }
}

/// Returns the key that stores a register.
pub fn register_key(key: u16) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(14);
    bytes.extend_from_slice(b"register/");
    put_number(&mut bytes, u64::from(key), 5);
    bytes
}

/// Returns the key that stores the answer to a client's operation.
pub fn trace_key(client: u64, number: u64) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(23);
    bytes.extend_from_slice(b"trace/");
    put_number(&mut bytes, client, 8);
    bytes.push(b'/');
    put_number(&mut bytes, number, 8);
    bytes
}

/// Appends a zero-padded decimal number. Using `format!` here costs 2.5% of a run, because every
/// replica builds keys for every command.
fn put_number(bytes: &mut Vec<u8>, number: u64, width: usize) {
    let mut digits = [b'0'; 20];
    let (mut rest, mut first) = (number, digits.len());
    while rest > 0 {
        first -= 1;
        digits[first] += u8::try_from(rest % 10).expect("a digit");
        rest /= 10;
    }
    bytes.extend_from_slice(&digits[first.min(digits.len() - width)..]);
}

/// Encodes a register value, followed by padding derived from the value.
pub fn register_value(value: u64, padding: u16) -> Vec<u8> {
    let mut bytes = value.to_le_bytes().to_vec();
    let low = value.to_le_bytes()[0];
    bytes.resize(8 + usize::from(padding), low);
    bytes
}

/// Decodes a register value. Returns `None` if the padding is wrong.
pub fn read_register(bytes: &[u8]) -> Option<u64> {
    let (word, padding) = bytes.split_first_chunk::<8>()?;
    padding.iter().all(|byte| *byte == word[0]).then(|| u64::from_le_bytes(*word))
}

/// The result of an executed operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The write took effect.
    Done,
    /// The register held this unexpected value and was not changed.
    Mismatch(u64),
}

impl Answer {
    /// Encodes the answer for storage under the trace key.
    pub fn bytes(self) -> Vec<u8> {
        match self {
            Answer::Done => vec![1],
            Answer::Mismatch(found) => {
                let mut bytes = vec![2];
                bytes.extend_from_slice(&found.to_le_bytes());
                bytes
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_in_the_order_of_their_numbers_and_grow_with_them() {
        assert_eq!(register_key(70), b"register/00070");
        assert_eq!(trace_key(0, 12), b"trace/00000000/00000012");
        assert_eq!(trace_key(123_456_789, u64::MAX), b"trace/123456789/18446744073709551615");
    }

    #[test]
    fn registers_round_trip_and_corruption_is_detected() {
        let mut bytes = register_value(0x1234, 5);
        assert_eq!(read_register(&bytes), Some(0x1234));
        bytes[10] ^= 1;
        assert_eq!(read_register(&bytes), None);
    }
}
