//! Formats the results of `strandline bench recovery` as a table or as JSON.

use std::fmt::Write;

use indicatif::HumanBytes;
use serde_json::Value;
use strandline_cli_common::report::{count, duration};

/// Named results in display order. A result may be a list of rows.
#[derive(Debug)]
pub(crate) struct Facts {
    /// The names and values.
    pub(crate) pairs: Vec<(&'static str, Value)>,
    /// Whether all data that was read back was present and correct.
    pub(crate) good: bool,
}

impl Facts {
    /// Returns one JSON object. Unknown values are null.
    pub(crate) fn json(&self) -> Value {
        let pairs = self.pairs.iter().cloned();
        Value::Object(pairs.map(|(name, value)| (name.to_owned(), value)).collect())
    }

    /// Returns one line per result. A list of rows becomes a table below its name.
    pub(crate) fn table(&self) -> String {
        let mut text = String::new();
        for (name, value) in &self.pairs {
            // Writing to a string cannot fail.
            let _ = match value {
                Value::Array(rows) => write!(text, "{}\n{}", label(name), table_of(rows)),
                value => writeln!(text, "{:<24} {:>16}", label(name), shown(name, value)),
            };
        }
        text
    }
}

/// Formats JSON objects that have the same keys as a table.
fn table_of(rows: &[Value]) -> String {
    let mut text = String::new();
    let Some(Value::Object(first)) = rows.first() else { return text };
    let names: Vec<&String> = first.keys().collect();
    let mut line = |cells: Vec<String>| {
        for (name, cell) in names.iter().zip(cells) {
            let width = label(name).len().max(10) + 2;
            let _ = write!(text, "{cell:>width$}");
        }
        text.push('\n');
    };
    line(names.iter().map(|name| label(name)).collect());
    for row in rows {
        line(names.iter().map(|name| shown(name, &row[name.as_str()])).collect());
    }
    text
}

/// Turns the name of a JSON field into words. Its unit is shown with the value instead.
fn label(name: &str) -> String {
    name.strip_suffix("_ms").unwrap_or(name).replace('_', " ")
}

/// Formats a value for the table. The suffix `_ms` or `_bytes` of its name selects the unit.
fn shown(name: &str, value: &Value) -> String {
    let Some(number) = value.as_f64() else {
        return match value {
            Value::String(words) => words.clone(),
            Value::Null => "-".into(),
            value => value.to_string(),
        };
    };
    match name.rsplit('_').next() {
        Some("ms") => duration(1000.0 * number),
        Some("bytes") => HumanBytes(number as u64).to_string(),
        _ if value.is_u64() => count(number),
        _ => value.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn rows_are_shown_as_a_table_and_kept_as_a_list() {
        let rows = json!([{ "level": 0, "tables": 3 }, { "level": 1, "tables": 12 }]);
        let pairs = vec![("bench", "recovery".into()), ("levels", rows)];
        let facts = Facts { pairs, good: true };
        assert_eq!(facts.json()["levels"][1]["tables"], 12);
        let text = facts.table();
        assert!(text.contains("bench") && text.contains("recovery"), "{text}");
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines.len(), 5, "{text}");
        assert_eq!(lines[2].split_whitespace().collect::<Vec<_>>(), ["level", "tables"]);
        assert_eq!(lines[4].split_whitespace().collect::<Vec<_>>(), ["1", "12"]);
    }
}
