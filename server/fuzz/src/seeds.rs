//! The initial corpus of each target.

use strandline_engine::{ENTRY_HEADER_LEN, EntryHeader, EntryKind};
use strandline_redis::request::{self as command, Envelope};

/// Returns the initial inputs of a target, which must exist.
pub(crate) fn seeds(target: &str) -> Vec<Vec<u8>> {
    match target {
        "request" => requests(),
        "dump" => dumps(),
        "command" => commands(),
        other => panic!("no target {other}"),
    }
}

fn after(choices: &[u8], rest: &[u8]) -> Vec<u8> {
    [choices, rest].concat()
}

fn requests() -> Vec<Vec<u8>> {
    let streams: [&[u8]; 6] = [
        b"*2\r\n$4\r\nECHO\r\n$5\r\na\r\nbc\r\n*0\r\nPING\r\n\r\n*-1\r\nset \"a b\" ''\n",
        b"*3\r\n$3\r\nSET\r\n$0\r\n\r\n$11\r\nhello world\r\n*1\r\n$4\r\nPING\r\n",
        b"set \"\\x41\\n\\\"q\" 'it\\'s' '\\n' ab\"cd\"\r\n",
        b"*3000000000\r\n",
        b"*1\r\n$16385\r\n",
        b"*1\r\n$-1\r\n",
    ];
    let choices: [&[u8]; 3] =
        [&[0, 3, 9, 2, 5, 0, 0], &[1, 0, 1, 1, 8, 0, 0], &[2, 4, 4, 4, 4, 0, 0]];
    let one_each = streams.iter().zip(choices.iter().cycle());
    let mut inputs: Vec<_> = one_each.map(|(stream, choices)| after(choices, stream)).collect();
    inputs.push(after(&[0, 1, 1, 1, 1, 1, 0xff, 0xff, 0, 2], b"get x\n"));
    inputs
}

/// Returns a manifest, append-only files and RDB files.
fn dumps() -> Vec<Vec<u8>> {
    let files: [&[u8]; _] = [
        b"file \"a b.rdb\" seq 1 type b\nfile h seq 1 type h\nfile i.aof seq 2 type i\n",
        b"#TS:1\r\n*1\r\n$5\r\nMULTI\r\n*2\r\n$4\r\nINCR\r\n$1\r\nn\r\n*1\r\n$4\r\nEXEC\r\n",
        b"REDIS0004\xfe\x03\xfd\x02\0\0\0\0\x01k\x01v\x01\x01l\x02\x01a\xc0\x05\xff*2\r\n$3\r\nDEL\r\n$1\r\nk\r\n",
        b"REDIS0011\xf5\x01f\x14\x01k\n\n\0\0\0\x01\0\x81a\x02\xff\xff\0\0\0\0\0\0\0\0",
        b"REDIS0014\x18\x01k\0@\x94R\xa3\x03\0\0\x02\x01\x01b\xc0\x02\0\x01a\xc0\x01\x1c\x01a\x01\x01\0\0\0\x01a\xff\0\0\0\0\0\0\0\0",
        b"VALKEY080\x16\x01k\x01\x01a\xc0\x01\0@\x94R\xa3\x03\0\0\x15\x01s\0\0\x01\x01\0\0\0\0\x01\0\xff\0\0\0\0\0\0\0\0",
    ];
    files.map(Vec::from).into()
}

fn commands() -> Vec<Vec<u8>> {
    let mut set = Vec::new();
    let header = EntryHeader::of_kind(EntryKind::COMMAND);
    command::encode(
        &mut set,
        &header,
        Envelope::internal(1),
        [&b"key"[..], b"", b"value"].into_iter(),
    );
    vec![
        after(&[1], &set[ENTRY_HEADER_LEN..]),
        after(
            &[2],
            &[16, 1, 0, 2, 0, 9, 9, 9, 9, 9, 9, 9, 9, 1, 1, 1, 1, 1, 1, 1, 1, 7, 0, 3, 97, 98],
        ),
        after(&[3], &set),
    ]
}
