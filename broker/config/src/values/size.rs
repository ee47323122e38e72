//! A number of bytes, and the ways to write it.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;

use super::value::{Invalid, Raw, Setting, quoted};

const KIB: u64 = 1024;
const MIB: u64 = 1024 * KIB;
const GIB: u64 = 1024 * MIB;

/// A number of bytes. `MB` is decimal. `MiB`, `Mi` and `M` are binary, and so on from K to P. Case does not matter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Size(u64);

impl Size {
    /// A size given in KiB.
    pub const fn kib(kib: u32) -> Self {
        Self((kib as u64) << 10)
    }

    /// A size given in MiB.
    pub const fn mib(mib: u32) -> Self {
        Self(mib as u64 * MIB)
    }

    pub const fn value(self) -> u64 {
        self.0
    }

    /// The size in bytes, saturating at `isize::MAX`. That leaves room to add a packet to it where `usize` has 32 bits.
    pub fn as_usize(self) -> usize {
        self.0.min(isize::MAX as u64) as usize
    }
}

impl fmt::Display for Size {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (unit, name) in [(GIB, "GiB"), (MIB, "MiB"), (KIB, "KiB")] {
            if self.0 >= unit && self.0.is_multiple_of(unit) {
                return write!(out, "{} {name}", self.0 / unit);
            }
        }
        write!(out, "{} B", self.0)
    }
}

/// Why a text is not a valid size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NoSize {
    #[error("a size begins with a number")]
    Number,
    #[error("a size cannot be negative")]
    Negative,
    #[error("the number must have no comma; a fraction has a point")]
    Comma,
    #[error("a number with a fraction needs a unit above bytes")]
    Fraction,
    #[error("the unit is not known")]
    Unit,
    #[error("the size is too large")]
    TooLarge,
}

impl FromStr for Size {
    type Err = NoSize;

    fn from_str(text: &str) -> Result<Self, NoSize> {
        let text = text.trim().replace('_', "");
        if text.starts_with('-') {
            return Err(NoSize::Negative);
        }
        let is_unit = |char: char| !char.is_ascii_digit() && char != '.';
        let (number, unit) = text.split_at(text.find(is_unit).unwrap_or(text.len()));
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        if whole.is_empty() && fraction.is_empty() || fraction.contains('.') {
            return Err(NoSize::Number);
        }
        let factor = factor_of(unit.trim())?;
        if factor == 1 && !fraction.trim_end_matches('0').is_empty() {
            return Err(NoSize::Fraction);
        }
        let digits = fraction.bytes().rev().map(|digit| u64::from(digit - b'0'));
        let part = digits.fold(0, |part, digit| (digit * factor + part) / 10);
        let whole = format!("0{whole}").parse::<u64>().ok();
        let bytes = whole.and_then(|whole| whole.checked_mul(factor)?.checked_add(part));
        bytes.map(Self).ok_or(NoSize::TooLarge)
    }
}

fn factor_of(unit: &str) -> Result<u64, NoSize> {
    let unit = unit.to_ascii_lowercase();
    if unit.starts_with(',') {
        return Err(NoSize::Comma);
    } else if unit.is_empty() || unit == "b" {
        return Ok(1);
    }
    let mut prefixes = (1..).zip(['k', 'm', 'g', 't', 'p']);
    match prefixes.find_map(|(power, prefix)| Some((power, unit.strip_prefix(prefix)?))) {
        Some((power, "" | "i" | "ib")) => Ok(KIB.pow(power)),
        Some((power, "b")) => Ok(1_000_u64.pow(power)),
        _ => Err(NoSize::Unit),
    }
}

impl Setting for Size {
    fn kind() -> Cow<'static, str> {
        "string or integer".into()
    }
    fn allowed() -> Cow<'static, str> {
        "bytes, or a size like \"64 KiB\", \"512 MB\" or \"1.5 GiB\"".into()
    }
    fn parse(raw: &Raw) -> Result<Self, Invalid> {
        match raw {
            Raw::Integer(bytes) => u64::try_from(*bytes).map(Self).map_err(|_| Invalid),
            other => other
                .text()
                .and_then(|text| text.parse().ok())
                .ok_or(Invalid),
        }
    }
    fn to_toml(&self) -> Option<String> {
        Some(quoted(&self.to_string()))
    }
    fn why_refused(raw: &Raw) -> Option<String> {
        let cause = raw.text()?.parse::<Self>().err()?;
        Some(format!("{cause}: expected {}", Self::allowed()))
    }
    fn magnitude(&self) -> Option<u64> {
        Some(self.0)
    }
    fn show_magnitude(magnitude: u64) -> String {
        Self(magnitude).to_string()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn sizes_are_read_with_and_without_units() {
        for (text, bytes) in [
            ("0", 0),
            ("17 B", 17),
            ("64 KiB", 65_536),
            ("1 mib", MIB),
            (" 2  GiB ", 2 * GIB),
            ("1_000", 1000),
            ("512 MB", 512_000_000),
            ("1 kB", 1_000),
            ("1.5GiB", 3 * GIB / 2),
            ("0.1 MB", 100_000),
            ("4Gi", 4 * GIB),
            ("512M", 512 * MIB),
            ("2g", 2 * GIB),
            ("1 TiB", 1 << 40),
        ] {
            assert_eq!(text.parse(), Ok(Size(bytes)), "{text}");
        }
    }

    #[test]
    fn a_packet_can_be_added_to_the_largest_size() {
        assert_eq!(Size(GIB).as_usize(), 1 << 30);
        assert!(Size(u64::MAX).as_usize().checked_add(1 << 30).is_some());
    }

    #[test]
    fn an_invalid_size_is_refused_with_its_cause() {
        for (text, cause) in [
            ("", NoSize::Number),
            ("MiB", NoSize::Number),
            ("1.2.3 MB", NoSize::Number),
            ("-1", NoSize::Negative),
            ("1,5 GiB", NoSize::Comma),
            ("1.5", NoSize::Fraction),
            ("1 MiB x", NoSize::Unit),
            ("5 Mbit", NoSize::Unit),
            ("75%", NoSize::Unit),
            ("99999999999 GiB", NoSize::TooLarge),
        ] {
            assert_eq!(text.parse::<Size>(), Err(cause), "{text}");
        }
    }

    proptest! {
        #[test]
        fn a_printed_size_reads_back_as_itself(bytes: u64) {
            prop_assert_eq!(Size(bytes).to_string().parse(), Ok(Size(bytes)));
        }

        #[test]
        fn a_printed_round_size_reads_back_as_itself(count in 0u64..1 << 30, unit in prop::sample::select(vec![KIB, MIB, GIB])) {
            prop_assert_eq!(Size(count * unit).to_string().parse(), Ok(Size(count * unit)));
        }

        #[test]
        fn no_text_makes_the_parser_panic(text in ".*|[0-9.]{0,60} ?[kmgtp]i?b?") {
            let _ = text.parse::<Size>();
        }
    }
}
