//! Keeps the generated parts of the documentation equal to the command table. Run these tests with
//! `UPDATE_DOCS=1` to regenerate them.

use std::collections::BTreeMap;

use crate::commands::table::COMMANDS;

/// Checks the text between the markers of a generated section.
fn check_section(page: &str, expected: &str) {
    const BEGIN: &str = "<!-- Generated from the command table. -->\n";
    const END: &str = "<!-- End of the generated section. -->\n";
    let path = format!("{}/../../docs/{page}", env!("CARGO_MANIFEST_DIR"));
    let text = std::fs::read_to_string(&path).unwrap();
    let (before, rest) = text.split_once(BEGIN).unwrap();
    let (found, after) = rest.split_once(END).unwrap();
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(&path, [before, BEGIN, "\n", expected, "\n", END, after].concat()).unwrap();
    } else {
        assert_eq!(found.trim(), expected.trim(), "{page} is stale; run with UPDATE_DOCS=1");
    }
}

/// Formats a Markdown list with one wrapped item for each group of commands.
fn list(entries: impl Iterator<Item = (&'static str, String)>) -> String {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for (group, entry) in entries {
        groups.entry(group).or_default().push(entry);
    }
    let mut lines = Vec::new();
    for (group, entries) in groups {
        let mut line = format!("- **{group}:**");
        for (at, entry) in entries.iter().enumerate() {
            if line.len() + entry.len() + 2 > 120 {
                lines.push(std::mem::replace(&mut line, " ".to_owned()));
            }
            line += &format!(" {entry}{}", if at + 1 < entries.len() { "," } else { "" });
        }
        lines.push(line);
    }
    lines.join("\n") + "\n"
}

#[test]
fn the_compatibility_page_lists_every_command() {
    let mut commands = COMMANDS.to_vec();
    commands.sort_by_key(|command| command.name);
    let entries = commands.iter().map(|command| (command.group, command.name.to_uppercase()));
    check_section("server/reference/redis-compatibility.md", &list(entries));
}
