//! The final report of a demo, as a table or as JSON.

use std::time::Duration;

/// The result of reading back.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Check {
    /// Acknowledged writes that have the expected value.
    pub(crate) right: u64,
    /// Acknowledged writes that are missing.
    pub(crate) lost: u64,
    /// Acknowledged writes that have a different value.
    pub(crate) wrong: u64,
}

impl Check {
    pub(crate) fn plus(self, Check { right, lost, wrong }: Check) -> Check {
        Check { right: self.right + right, lost: self.lost + lost, wrong: self.wrong + wrong }
    }
}

/// The result of a demo.
#[derive(Clone, Debug, Default)]
pub(crate) struct Report {
    /// The number of nodes.
    pub(crate) nodes: u32,
    /// The seconds of writing before the kill.
    pub(crate) seconds: u64,
    /// Writes acknowledged per second before the kill.
    pub(crate) writes_per_s: u64,
    /// The time from the kill until the killed node was ready again.
    pub(crate) ready_after: Duration,
    /// The time from the kill until the next acknowledged write.
    pub(crate) resumed_after: Duration,
    /// Writes acknowledged, before and after the kill.
    pub(crate) acknowledged: u64,
    /// Writes refused with an error.
    pub(crate) refused: u64,
    /// The times that a client has lost its connection or could not open one.
    pub(crate) disconnected: u64,
    /// The result of reading back.
    pub(crate) check: Check,
    /// Further results of the scenario, by their names in the JSON.
    pub(crate) details: Vec<(&'static str, String)>,
    /// The last line of the table, if the scenario is not about a kill.
    pub(crate) verdict: Option<&'static str>,
    /// A further promise of the scenario that was broken.
    pub(crate) failure: Option<String>,
}

impl Report {
    /// Returns whether the demo has shown what it promises.
    pub(crate) fn is_good(&self) -> bool {
        self.is_intact() && self.failure.is_none()
    }

    /// Returns whether at least one write was acknowledged and all of them were read back intact.
    fn is_intact(&self) -> bool {
        let Check { right, lost, wrong } = self.check;
        lost == 0 && wrong == 0 && right == self.acknowledged && right > 0
    }

    /// Formats the report as JSON.
    pub(crate) fn json(&self) -> serde_json::Value {
        let mut object = serde_json::json!({
            "nodes": self.nodes,
            "seconds": self.seconds,
            "acknowledged": self.acknowledged,
            "lost": self.check.lost,
            "wrong": self.check.wrong,
            "refused": self.refused,
            "disconnected": self.disconnected,
            "failure": self.failure,
            "writes_per_s": self.writes_per_s,
            "ready_after_ms": milliseconds(self.ready_after),
            "writes_resumed_after_ms": milliseconds(self.resumed_after),
        });
        for (name, value) in &self.details {
            object[*name] = value.as_str().into();
        }
        object
    }

    /// Formats the report as a table.
    pub(crate) fn table(&self) -> String {
        let rows = [
            ("writes per second", grouped(self.writes_per_s)),
            ("acknowledged", grouped(self.acknowledged)),
            ("read back intact", grouped(self.check.right)),
            ("lost", grouped(self.check.lost)),
            ("wrong", grouped(self.check.wrong)),
            ("refused", grouped(self.refused)),
            ("writes resumed after", format!("{} ms", milliseconds(self.resumed_after))),
        ];
        let details =
            self.details.iter().map(|(name, value)| (name.replace('_', " "), value.clone()));
        let rows = details.chain(rows.map(|(name, value)| (name.to_owned(), value)));
        let verdict = if self.is_intact() {
            let usual = "kill -9 under full load: lost: 0, every acknowledged write was read back";
            self.failure.as_deref().or(self.verdict).unwrap_or(usual)
        } else {
            "NOT every acknowledged write was read back: this is a bug, please report it"
        };
        let rows: Vec<_> = rows.collect();
        let width = rows.iter().map(|(_, value)| value.len()).max().unwrap_or(0);
        let lines = rows.iter().map(|(name, value)| format!("  {name:<22} {value:>width$}\n"));
        lines.collect::<String>() + verdict + "\n"
    }
}

/// Returns a rate per second, rounded down.
pub(crate) fn per_second(count: u64, time: Duration) -> u64 {
    let millis = u64::try_from(time.as_millis()).unwrap_or(u64::MAX).max(1);
    count.saturating_mul(1000) / millis
}

pub(crate) fn milliseconds(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Formats a number with its digits in groups of three.
pub(crate) fn grouped(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (place, digit) in digits.chars().enumerate() {
        if place > 0 && (digits.len() - place).is_multiple_of(3) {
            text.push(' ');
        }
        text.push(digit);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_grouped() {
        let texts = [0, 12, 123, 1234, 1_234_567].map(grouped);
        assert_eq!(texts, ["0", "12", "123", "1 234", "1 234 567"]);
    }

    #[test]
    fn a_lost_write_or_no_writes_at_all_is_a_failure() {
        let mut report = Report { acknowledged: 5, ..Report::default() };
        report.check.right = 5;
        assert!(report.is_good());
        assert_eq!(report.json()["lost"], 0);
        report.check.lost = 1;
        assert!(!report.is_good());
        assert!(!Report::default().is_good(), "nothing was acknowledged");
    }
}
