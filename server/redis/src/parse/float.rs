//! The arithmetic of `INCRBYFLOAT` and `HINCRBYFLOAT`.
//!
//! Redis computes with the platform's `long double` and prints 17 decimal places, so 3 + 0.1 is
//! 3.1. That type differs between platforms, but replicas must agree. This module therefore uses
//! exact decimals with 17 places, and falls back to doubles only for very large numbers.

use std::fmt;

/// The number of decimal places.
const DECIMALS: u32 = 17;
/// 10 to the power of [`DECIMALS`].
const ONE: i128 = 100_000_000_000_000_000;
/// Limits the magnitude of a decimal, so that the sum of two cannot overflow.
const WHOLE_MAX: i128 = 1_000_000_000_000_000_000_000;
/// The maximum length of a number in bytes, as in Redis.
const TEXT_LEN_MAX: usize = 5 * 1024;

/// An operand or result.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Float {
    /// An exact number, in units of the last decimal place.
    Decimal(i128),
    /// A number that is too large for a decimal, or is infinite.
    Double(f64),
}

impl Float {
    /// Zero.
    pub(crate) const ZERO: Float = Float::Decimal(0);

    /// Parses a number. Returns `None` for NaN and for text with spaces.
    pub(crate) fn parse(bytes: &[u8]) -> Option<Self> {
        let text = str::from_utf8(bytes).ok().filter(|text| text.len() <= TEXT_LEN_MAX)?;
        if let Some(decimal) = parse_decimal(text) {
            return Some(Float::Decimal(decimal));
        }
        let double: f64 = text.parse().ok()?;
        (!double.is_nan()).then_some(Float::Double(double))
    }

    /// Returns the sum, or `None` if it is not finite.
    pub(crate) fn add(self, other: Self) -> Option<Self> {
        if let (Float::Decimal(one), Float::Decimal(other)) = (self, other) {
            return Some(Float::Decimal(one + other));
        }
        let sum = self.to_double() + other.to_double();
        sum.is_finite().then_some(Float::Double(sum))
    }

    fn to_double(self) -> f64 {
        match self {
            Float::Double(double) => double,
            Float::Decimal(_) => {
                self.to_string().parse().expect("a decimal number is a floating point number")
            }
        }
    }
}

/// Parses text such as `-12.5e3` into units of the last decimal place. Returns `None` if it is
/// malformed or too large.
fn parse_decimal(text: &str) -> Option<i128> {
    let unsigned = text.strip_prefix(['-', '+']).unwrap_or(text);
    let (digits, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
    let exponent: i32 = exponent.parse().ok()?;
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    if whole.is_empty() && fraction.is_empty() {
        return None;
    }

    let mut mantissa: i128 = 0;
    for digit in whole.chars().chain(fraction.chars()) {
        mantissa = mantissa.checked_mul(10)?.checked_add(digit.to_digit(10)?.into())?;
    }

    let scale = i64::from(DECIMALS) + i64::from(exponent) - i64::try_from(fraction.len()).ok()?;
    let power = u32::try_from(scale.unsigned_abs()).ok()?;
    let units = if mantissa == 0 {
        0
    } else if scale >= 0 {
        mantissa.checked_mul(10i128.checked_pow(power)?)?
    } else {
        // Round to the nearest unit, with ties away from zero.
        match 10i128.checked_pow(power) {
            Some(divisor) => mantissa.checked_add(divisor / 2)? / divisor,
            None => 0,
        }
    };

    if units >= WHOLE_MAX.checked_mul(ONE / 10)? {
        return None;
    }
    Some(if text.starts_with('-') { -units } else { units })
}

impl fmt::Display for Float {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = match self {
            Float::Double(double) => format!("{double:.17}"),
            Float::Decimal(units) => {
                let sign = if *units < 0 { "-" } else { "" };
                let units = units.unsigned_abs();
                let one = ONE.unsigned_abs();
                format!("{sign}{}.{:017}", units / one, units % one)
            }
        };
        let text = text.trim_end_matches('0').trim_end_matches('.');
        out.write_str(if text == "-0" || text.is_empty() { "0" } else { text })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sum(one: &str, other: &str) -> Option<String> {
        let one = Float::parse(one.as_bytes())?;
        Some(one.add(Float::parse(other.as_bytes())?)?.to_string())
    }

    #[test]
    fn sums_have_no_binary_rounding_errors() {
        let cases = [
            ("1", "0.25", "1.25"),
            ("3.0e3", "200", "3200"),
            ("1", "-1.1", "-0.1"),
            ("0.1", "0.2", "0.3"),
            ("17179869184", "17179869184", "34359738368"),
            ("5e-1", "-0.5", "0"),
            ("-0.0", "0", "0"),
            ("1e30", "0", "1000000000000000019884624838656"),
            (".5", "1.", "1.5"),
        ];
        for (one, other, expected) in cases {
            assert_eq!(sum(one, other).as_deref(), Some(expected), "{one} + {other}");
        }
    }

    #[test]
    fn invalid_numbers_are_rejected() {
        for text in ["", " 1", "1 ", "abc", "1.2.3", "nan", "1\x001", "-", "e5"] {
            assert!(Float::parse(text.as_bytes()).is_none(), "{text:?}");
        }
        assert_eq!(sum("inf", "1"), None);
        assert_eq!(sum("1e308", "1e308"), None);
    }
}
