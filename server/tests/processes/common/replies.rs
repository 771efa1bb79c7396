//! Inline commands, and their replies as text.
//!
//! Array items are joined with spaces, errors keep their leading `-`, and the pushes of RESP3 begin
//! with `(push)`.

use std::io::{self, BufRead, Write};

/// Sends a command. If the server is down, reading the reply reports it.
pub(crate) fn send(socket: &mut impl Write, line: &str) {
    let _ = socket.write_all(format!("{line}\r\n").as_bytes());
}

/// Reads the next reply, or describes why there is none.
pub(crate) fn describe(input: &mut impl BufRead) -> String {
    take(input).unwrap_or_else(|error| format!("(no answer: {error})"))
}

/// Reads the next reply.
pub(crate) fn take(input: &mut impl BufRead) -> io::Result<String> {
    let mut line = String::new();
    if input.read_line(&mut line)? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }

    let line = line.trim_end();
    let (kind, rest) = line.split_at(1);
    match kind {
        "$" | "*" if rest == "-1" => Ok("(nil)".into()),
        "$" => {
            let mut bytes = vec![0; rest.parse::<usize>().unwrap() + 2];
            input.read_exact(&mut bytes)?;
            bytes.truncate(bytes.len() - 2);
            Ok(String::from_utf8_lossy(&bytes).into_owned())
        }
        "*" => take_items(input, rest.parse().unwrap()),
        "%" => take_items(input, 2 * rest.parse::<usize>().unwrap()),
        ">" => Ok(format!("(push) {}", take_items(input, rest.parse().unwrap())?)),
        ":" | "+" => Ok(rest.to_owned()),
        _ => Ok(line.to_owned()),
    }
}

fn take_items(input: &mut impl BufRead, count: usize) -> io::Result<String> {
    let items: io::Result<Vec<String>> = (0..count).map(|_| take(input)).collect();
    Ok(items?.join(" "))
}
