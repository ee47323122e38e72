//! JSON in the payloads of devices.

/// Removes the null bytes at the end. Firmware in C often sends the one that ends its text.
pub fn without_padding(payload: &[u8]) -> &[u8] {
    let last = payload.iter().rposition(|byte| *byte != 0);
    &payload[..last.map_or(0, |last| last + 1)]
}
