//! Fuzzes the decoding of Redis commands and of their results in log entries.
//!
//! Every accepted command must encode back to the same bytes.

use strandline_engine::{ENTRY_HEADER_LEN, Entry, EntryHeader, EntryKind, Index};
use strandline_fuzz::Choices;
use strandline_redis::request::{self as command, Envelope};
use strandline_redis::resp::Args;
use strandline_redis::state::round;

/// Runs the `command` target on one input.
pub(crate) fn run(input: &[u8]) {
    let mut choices = Choices::new(input);
    match choices.below(3) {
        0 => {
            if let Ok(entry) = Entry::decode(Index(1), choices.rest()) {
                decode_command(entry.command);
            }
        }
        1 => decode_command(choices.rest()),
        _ => encode_command(&mut choices),
    }
}

fn decode_command(bytes: &[u8]) {
    let mut spans = Vec::new();
    if let Ok((_, changes)) = round::decode(bytes) {
        for _change in changes {}
    }
    let Ok(envelope) = command::decode(bytes, &mut spans) else { return };
    let args = Args::new(bytes, &spans);
    let mut again = Vec::new();
    let header = EntryHeader::of_kind(EntryKind::COMMAND);
    command::encode(&mut again, &header, envelope, args.from(1));
    assert_eq!(&again[ENTRY_HEADER_LEN..], bytes, "the command does not round-trip");
}

fn encode_command(choices: &mut Choices<'_>) {
    let header = EntryHeader {
        kind: EntryKind(choices.any()),
        database: choices.any(),
        slot: choices.any(),
        time_ms: choices.any(),
        seed: choices.any(),
        term: choices.any(),
    };
    let opcode: u16 = choices.any();
    let mut arguments: Vec<&[u8]> = Vec::new();
    while !choices.is_empty() {
        arguments.push(choices.bytes(20));
    }
    let mut bytes = Vec::new();
    command::encode(&mut bytes, &header, Envelope::internal(opcode), arguments.iter().copied());
    let entry = Entry::decode(Index(1), &bytes).expect("an entry that was just encoded");
    assert_eq!(entry.header, header);
    let mut spans = Vec::new();
    let found = command::decode(entry.command, &mut spans).expect("a command just encoded");
    assert_eq!(found, Envelope::internal(opcode));
    assert!(Args::new(entry.command, &spans).from(1).eq(arguments));
}
