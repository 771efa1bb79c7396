//! Adds the user's connection flags to suggested commands, so that they reach the same cluster.
//!
//! A server does not know those flags. It puts the commands in its messages between backticks.

use strandline_cli_common::quoted;

use super::{DEFAULT_NODE, Target};

impl Target {
    /// Returns the flags that connect to the same node in the same way, each after a space.
    pub(super) fn flags(&self) -> String {
        let access = self.access.flags();
        if self.node == DEFAULT_NODE {
            return access;
        }
        format!(" --node {}{access}", quoted(&self.node))
    }

    /// Appends the [flags](Self::flags) to each `strandline cluster` command in a message.
    pub(super) fn complete_commands(&self, mut message: &str) -> String {
        let mut completed = String::new();
        while let Some(end) = end_of_command(message) {
            completed += &message[..end];
            completed += &self.flags();
            message = &message[end..];
        }
        completed + message
    }
}

/// Finds the end of the first command's flags: its closing backtick, or a `--`. A quoted key prefix
/// may contain either.
fn end_of_command(message: &str) -> Option<usize> {
    let start = message.find("`strandline cluster ")?;
    let mut bytes = message.bytes().enumerate().skip(start + 1);
    let mut quote = None;

    loop {
        match bytes.next()? {
            (_, byte) if quote == Some(byte) => quote = None,
            (_, byte @ (b'\'' | b'"')) if quote.is_none() => quote = Some(byte),
            (at, b'`') if quote.is_none() => return Some(at),
            (at, b' ') if quote.is_none() && message[at..].starts_with(" -- ") => return Some(at),
            (_, b'\\') if quote != Some(b'\'') => {
                bytes.next();
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args, Command, FromArgMatches};

    use super::*;

    fn target(flags: &str) -> Target {
        let command = Target::augment_args(Command::new("test").no_binary_name(true));
        let matches = command.try_get_matches_from(flags.split_whitespace()).unwrap();
        Target::from_arg_matches(&matches).unwrap()
    }

    #[test]
    fn suggestions_repeat_the_connection_flags_but_not_the_password() {
        let all = " --node db:1 --user ann --tls --cacert a --cert b --key c --insecure";
        for (given, expected) in [
            ("--json", ""),
            (all, all),
            ("--password tide", " --password PASSWORD"),
            ("--node [::1]:7 --user a;b", " --node '[::1]:7' --user 'a;b'"),
        ] {
            assert_eq!(target(given).flags(), expected);
        }
    }

    #[test]
    fn only_the_cluster_commands_in_a_message_get_the_flags() {
        for expected in [
            "it's `strandline cluster spread a --tls` or `strandline cluster gather a --tls`.",
            r"run `strandline cluster spread 'a`'\''`\' --tls`",
            r#"run `strandline cluster spread "it's -- \"" --tls -- -a`"#,
            "see `strandline doctor`",
            "`strandline cluster without an end",
        ] {
            let message = expected.replace(" --tls", "");
            assert_eq!(target("--tls").complete_commands(&message), expected);
        }
    }
}
