//! The self-contained HTML page that `--report` writes, and the formatting of numbers and
//! durations.
//!
//! A page has no scripts and loads nothing. Its charts are inline SVG, and its colours follow the
//! reader's light or dark theme.

use std::io::{Read, Write};
use std::path::{Path, PathBuf};

use indicatif::HumanCount;

use crate::error::{Error, Result};

/// The start of every report, by which a later run recognises it.
const PREAMBLE: &str = "<!DOCTYPE html>\n<html lang=\"en\"><meta charset=\"utf-8\">\n\
                    <meta name=\"generator\" content=\"strandline\">\n";

/// The file of a report. It is written under a temporary name, and renamed when it is complete.
pub struct ReportFile {
    file: tempfile::NamedTempFile,
    path: PathBuf,
}

impl ReportFile {
    /// Checks that the report can be written, so that a mistake shows before a long run.
    ///
    /// # Errors
    ///
    /// Refuses to replace anything other than an earlier report. That includes a symbolic link.
    pub fn prepare(path: &Path) -> Result<ReportFile> {
        if let Some(mistake) = mistake_in(path) {
            let reason = format!("{} {mistake}; choose another file for --report", path.display());
            return Err(Error::Usage { reason });
        }

        // A temporary file is private by default. A report gets the usual mode, less the umask.
        // Use the same directory, because a rename cannot cross file systems.
        let file = crate::builder_with_mode(0o666).tempfile_in(path.with_file_name(""));
        Ok(ReportFile { file: file.map_err(Error::path("create", path))?, path: path.into() })
    }

    /// Writes the page. `style` is added to the common style sheet, and `body` follows the title.
    ///
    /// # Errors
    ///
    /// Refuses to replace a file that has appeared during the run, unless it is a report.
    pub fn write(self, title: &str, style: &str, body: &str) -> Result<()> {
        let ReportFile { mut file, path } = self;
        if let Some(mistake) = mistake_in(&path) {
            let reason = format!(
                "no report was written, because {} now {mistake}; choose another file for --report",
                path.display()
            );
            return Err(Error::Refused { reason });
        }

        let common_style = include_str!("page.css");
        let page = format!(
            "{PREAMBLE}<meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n\
             <link rel=\"icon\" href=\"data:,\">\n<title>{title}</title>\n\
             <style>\n{common_style}{style}</style>\n<h1>{title}</h1>\n{body}</html>\n"
        );

        let written = file.write_all(page.as_bytes());
        let named = written.and_then(|()| Ok(file.persist(&path).map(drop)?));
        named.map_err(|source| Error::Path { operation: "write", path, source })
    }
}

/// Says why no report may be written to `path`.
fn mistake_in(path: &Path) -> Option<&'static str> {
    // `file_name` ignores a final slash, but a rename does not.
    let whole = path.as_os_str().as_encoded_bytes();
    let is_file_name =
        path.file_name().is_some_and(|name| whole.ends_with(name.as_encoded_bytes()));
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());

    if path.is_symlink() {
        Some("is a symbolic link")
    } else if path.exists() && !is_report(path) {
        Some("exists and is not a report")
    } else if !is_file_name {
        Some("names a directory")
    } else if parent.is_some_and(|parent| !parent.is_dir()) {
        Some("is not in an existing directory")
    } else {
        None
    }
}

fn is_report(path: &Path) -> bool {
    let mut start = [0; PREAMBLE.len()];
    path.is_file()
        && std::fs::File::open(path).and_then(|mut file| file.read_exact(&mut start)).is_ok()
        && start == PREAMBLE.as_bytes()
}

/// Returns an HTML description list of pairs of a label and a text. Only the text is escaped.
pub fn facts(facts: &[(&str, String)]) -> String {
    let items =
        facts.iter().map(|(name, fact)| format!("<dt>{name}</dt><dd>{}</dd>", escape(fact)));
    format!("<dl>{}</dl>\n", items.collect::<String>())
}

/// Returns a table whose first row is the header.
pub fn table(rows: &[Vec<String>]) -> String {
    let rows = rows.iter().enumerate().map(|(number, cells)| {
        format!("<tr>{}</tr>\n", elements(if number == 0 { "th" } else { "td" }, cells))
    });
    format!("<table>\n{}</table>\n", rows.collect::<String>())
}

/// Returns each text in an element of its own.
pub fn elements(tag: &str, texts: &[String]) -> String {
    texts.iter().map(|text| format!("<{tag}>{}</{tag}>", escape(text))).collect()
}

/// Escapes the content of an element. The result is not safe in an attribute.
pub fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}

/// Rounds a number, and separates its thousands.
pub fn count(number: f64) -> String {
    HumanCount(number.round() as u64).to_string()
}

/// Formats a time in microseconds with two or three digits and a unit, such as `1.5 ms` for 1500.
pub fn duration(micros: f64) -> String {
    let (number, unit) = match micros {
        ..1e3 => (micros, "us"),
        ..1e6 => (micros / 1e3, "ms"),
        _ => (micros / 1e6, "s"),
    };
    format!("{number:.*} {unit}", usize::from(number < 10.0))
}
