//! JSON as the firmware of devices writes it.

use std::borrow::Cow;

/// Removes the null bytes at the end. Firmware in C often sends the one that ends its text.
pub fn without_padding(payload: &[u8]) -> &[u8] {
    let last = payload.iter().rposition(|byte| *byte != 0);
    &payload[..last.map_or(0, |last| last + 1)]
}

/// Prepares a payload for a strict parser. It loses its padding, and `nan` and `inf` become null. A whole number beyond 64 bits gets
/// quotes, because the parser would round it.
pub fn repaired(payload: &[u8]) -> Cow<'_, [u8]> {
    let text = without_padding(payload);
    let (mut repaired, mut copied, mut at) = (Vec::new(), 0, 0);
    while let Some(first) = text.get(at) {
        if *first == b'"' {
            at += 1;
            while text.get(at).is_some_and(|byte| *byte != b'"') {
                at += 1 + usize::from(text[at] == b'\\');
            }
            at += 1;
            continue;
        }
        let is_in_word = |byte: &&u8| byte.is_ascii_alphanumeric() || b"+-.".contains(byte);
        let word = &text[at..at + text[at..].iter().take_while(is_in_word).count()];
        if let Some(better) = replacement(word) {
            repaired.extend([&text[copied..at], better.as_bytes()].concat());
            copied = at + word.len();
        }
        at += word.len().max(1);
    }
    if copied == 0 {
        return text.into();
    }
    [&repaired, &text[copied..]].concat().into()
}

fn replacement(word: &[u8]) -> Option<String> {
    let unsigned = word.strip_prefix(b"-").unwrap_or(word);
    let is_named = |name: &str| unsigned.eq_ignore_ascii_case(name.as_bytes());
    if ["nan", "inf", "infinity"].into_iter().any(is_named) {
        return Some("null".into());
    }
    let is_long = unsigned.len() >= 19 && unsigned.iter().all(u8::is_ascii_digit);
    let digits = str::from_utf8(word).ok().filter(|_| is_long)?;
    let fits = digits.parse::<u64>().is_ok() || digits.parse::<i64>().is_ok();
    (!fits).then(|| format!("\"{digits}\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_bare_words_are_repaired() {
        for (payload, expected) in [
            ("{\"t\":91,\"h\":nan}\0", r#"{"t":91,"h":null}"#),
            (r#"[-Infinity, "\" nan", NaN]"#, r#"[null, "\" nan", null]"#),
            ("[89014103211118510720]", r#"["89014103211118510720"]"#),
            (
                "[18446744073709551615, 0.12345678901234567890123]",
                "[18446744073709551615, 0.12345678901234567890123]",
            ),
            ("\"open\\", "\"open\\"),
        ] {
            assert_eq!(repaired(payload.as_bytes()), expected.as_bytes());
        }
    }
}
