//! Reads from the ClientHello what rustls ignores or refuses: the size of the records that the client takes, its server name, and
//! the order of its key exchange groups.

use std::ops::Range;

use rustls::NamedGroup;

/// The type of the records with which every handshake begins.
pub const HANDSHAKE: u8 = 0x16;
const CLIENT_HELLO: u8 = 1;
/// The extensions of RFC 6066, RFC 8446 and RFC 8449.
const SERVER_NAME: usize = 0;
const MAX_FRAGMENT_LENGTH: usize = 1;
const SUPPORTED_GROUPS: usize = 10;
const RECORD_SIZE_LIMIT: usize = 28;
pub const HEADER_BYTES: usize = 5;
/// The largest content of a record, and the smallest limit that a client may name.
const RECORD_BYTES_MAX: usize = 16 << 10;
const RECORD_BYTES_MIN: usize = 64;

/// Tells whether these bytes hold a whole record, or cannot become one.
pub fn has_record(bytes: &[u8]) -> bool {
    match *bytes {
        [_, major, ..] if major != 3 => true,
        [_, _, _, high, low, ..] => {
            let length = usize::from(u16::from_be_bytes([high, low]));
            length > RECORD_BYTES_MAX || bytes.len() >= HEADER_BYTES + length
        }
        _ => false,
    }
}

/// The most content that the client wants in one record, by RFC 6066.
pub fn max_fragment_length(hello: &[u8]) -> Option<u16> {
    let code = number(&mut extension(hello, MAX_FRAGMENT_LENGTH)?, 1)?;
    (1..=4).contains(&code).then(|| 256 << code)
}

/// The same by RFC 8449, if it is less than usual.
pub fn record_size_limit(hello: &[u8]) -> Option<usize> {
    let bytes = number(&mut extension(hello, RECORD_SIZE_LIMIT)?, 2)?;
    (RECORD_BYTES_MIN..RECORD_BYTES_MAX)
        .contains(&bytes)
        .then_some(bytes)
}

/// The key exchange groups of the client, its favourite first.
pub fn groups(hello: &[u8]) -> impl Iterator<Item = NamedGroup> {
    let list = extension(hello, SUPPORTED_GROUPS).and_then(|mut data| vector(&mut data, 2));
    let (codes, _) = list.unwrap_or_default().as_chunks();
    codes.iter().map(|code| u16::from_be_bytes(*code).into())
}

/// Where the server name is.
pub fn server_name(hello: &[u8]) -> Option<Range<usize>> {
    let list = extension(hello, SERVER_NAME)?;
    // The length of the list and the type of the name come first.
    let name = vector(&mut list.get(3..)?, 2)?;
    let start = name.as_ptr().addr() - hello.as_ptr().addr();
    Some(start..start + name.len())
}

/// The data of an extension in a ClientHello, which may be incomplete.
fn extension(hello: &[u8], wanted: usize) -> Option<&[u8]> {
    // Type, length, version and random; then the session id, the cipher suites and the compression methods.
    let mut rest = hello.strip_prefix(&[CLIENT_HELLO])?.get(3 + 2 + 32..)?;
    for length_bytes in [1, 2, 1] {
        vector(&mut rest, length_bytes)?;
    }
    let length = number(&mut rest, 2)?;
    rest = rest.get(..length).unwrap_or(rest);
    let mut all = std::iter::from_fn(|| Some((number(&mut rest, 2)?, vector(&mut rest, 2)?)));
    all.find_map(|(kind, data)| (kind == wanted).then_some(data))
}

fn number(rest: &mut &[u8], bytes: usize) -> Option<usize> {
    let digits = rest.split_off(..bytes)?;
    Some(
        digits
            .iter()
            .fold(0, |sum, byte| sum << 8 | usize::from(*byte)),
    )
}

/// Takes a length, and that many bytes.
pub fn vector<'a>(rest: &mut &'a [u8], length_bytes: usize) -> Option<&'a [u8]> {
    let length = number(rest, length_bytes)?;
    rest.split_off(..length)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hello(extensions: &[u8]) -> Vec<u8> {
        let head = [&[1, 0, 0, 0, 3, 3][..], &[0; 32], &[0, 0, 2, 0x13, 1, 1, 0]];
        [&head.concat()[..], &[0, extensions.len() as u8], extensions].concat()
    }

    #[test]
    fn valid_limits_are_read() {
        let (fragments, other) = ([0, 1, 0, 1, 2], [0, 9, 0, 1, 1]);
        let size = |bytes: u16| [&[0, 28, 0, 2][..], &bytes.to_be_bytes()].concat();
        for (extensions, expected) in [
            ([other, fragments].concat(), (Some(1_024), None)),
            (
                [&fragments[..], &size(700)].concat(),
                (Some(1_024), Some(700)),
            ),
            (size(16_385), (None, None)),
            (size(1), (None, None)),
            (vec![0, 1, 0, 1, 200], (None, None)),
            (other.to_vec(), (None, None)),
        ] {
            let hello = hello(&extensions);
            let limits = |hello| (max_fragment_length(hello), record_size_limit(hello));
            assert_eq!(limits(&hello), expected, "{extensions:?}");
            (0..hello.len()).for_each(|end| assert!(limits(&hello[..end]) <= expected));
        }
    }
}
