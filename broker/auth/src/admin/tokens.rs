//! The format of `admin.tokens_file`, and the check of a token against it. It does no IO. Each line has the form
//! `NAME ROLE sha256:HASH [EXPIRY]`. A fast hash without a salt is enough, because a token is too long and random to be guessed.

use std::fmt;
use std::str::FromStr;
use std::time::SystemTime;

use sha2::{Digest as _, Sha256};
use subtle::ConstantTimeEq as _;

/// The size limit of the file. It also bounds the work for one request.
pub const FILE_BYTES_MAX: u64 = 1 << 20;
/// A shorter token is never accepted, even if somebody has put its hash into the file.
const TOKEN_BYTES_MIN: usize = 32;
const NAME_BYTES_MAX: usize = 64;
const HASH_PREFIX: &str = "sha256:";

/// What the holder of a token may do. An operator may do everything that the others may.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Viewer,
    /// It may publish messages and ask devices, but read nothing.
    Publisher,
    Operator,
}

/// The name of a token. It appears in the audit log.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Name(String);

/// One line of the file.
#[derive(Clone, PartialEq, Eq)]
pub struct Entry {
    pub name: Name,
    pub role: Role,
    pub expires: Option<SystemTime>,
    /// SHA-256 of the token, in lower-case hexadecimal digits.
    hash: String,
}

/// All entries of a file. Names and hashes are unique.
#[derive(Default)]
pub struct Tokens(Vec<Entry>);

/// What is wrong with a field. No message quotes the field, because it may be a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Flaw {
    #[error("expected `NAME ROLE sha256:HASH`, and optionally the time of expiry")]
    Fields,
    #[error("a name has 1 to {NAME_BYTES_MAX} ASCII letters, digits, `-`, `_`, `.` and `@`")]
    Name,
    #[error("the role must be `viewer`, `publisher` or `operator`")]
    Role,
    #[error("the hash must be `sha256:` and 64 hexadecimal digits, not the token itself")]
    Hash,
    #[error("the expiry must be a time in UTC, such as 2030-01-31T12:00:00Z")]
    Expiry,
    #[error("an earlier line has the same name or hash")]
    Repeated,
}

/// The first bad line of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {flaw}; correct or remove the line")]
pub struct BadLine {
    line: usize,
    flaw: Flaw,
}

/// Why a token is not accepted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Invalid {
    Short,
    Unknown,
    Expired(Name),
}

impl Tokens {
    /// Parses a whole file. A file without entries is valid, and accepts no token.
    pub fn parse(text: &str) -> Result<Self, BadLine> {
        let mut entries = Vec::new();
        let mut seen = std::collections::BTreeSet::new();
        for (line, text) in (1..).zip(text.lines().map(str::trim)) {
            if text.is_empty() || text.starts_with('#') {
                continue;
            }
            let bad = |flaw| BadLine { line, flaw };
            let entry: Entry = text.parse().map_err(bad)?;
            // A name cannot be mistaken for a hash, because it has no colon.
            let keys = [entry.name.0.clone(), format!("{HASH_PREFIX}{}", entry.hash)];
            if !keys.into_iter().all(|key| seen.insert(key)) {
                return Err(bad(Flaw::Repeated));
            }
            entries.push(entry);
        }
        Ok(Self(entries))
    }

    pub fn entries(&self) -> &[Entry] {
        &self.0
    }

    /// Finds the entry of a token. Compares with every entry, in constant time.
    pub fn check(&self, token: &str, now: SystemTime) -> Result<&Entry, Invalid> {
        if token.len() < TOKEN_BYTES_MIN {
            return Err(Invalid::Short);
        }
        let hash = hash_of(token);
        let mut found = None;
        for entry in &self.0 {
            if entry.hash.as_bytes().ct_eq(hash.as_bytes()).into() {
                found = Some(entry);
            }
        }
        match found {
            None => Err(Invalid::Unknown),
            Some(entry) if entry.has_expired(now) => Err(Invalid::Expired(entry.name.clone())),
            Some(entry) => Ok(entry),
        }
    }
}

impl Entry {
    pub fn new(name: Name, role: Role, token: &str, expires: Option<SystemTime>) -> Self {
        let hash = hash_of(token);
        Self {
            name,
            role,
            expires,
            hash,
        }
    }

    pub fn has_expired(&self, now: SystemTime) -> bool {
        self.expires.is_some_and(|end| end <= now)
    }
}

impl FromStr for Entry {
    type Err = Flaw;

    fn from_str(line: &str) -> Result<Self, Flaw> {
        let fields: Vec<&str> = line.split_whitespace().take(5).collect();
        let (name, role, hash, expires) = match fields[..] {
            [name, role, hash] => (name, role, hash, None),
            [name, role, hash, expires] => (name, role, hash, Some(expires)),
            _ => return Err(Flaw::Fields),
        };
        let is_hash = |hex: &&str| hex.len() == 64 && hex.bytes().all(|b| b.is_ascii_hexdigit());
        let hash = hash.strip_prefix(HASH_PREFIX).filter(is_hash);
        let expires = expires.map(humantime::parse_rfc3339).transpose();
        Ok(Self {
            name: name.parse()?,
            role: role.parse()?,
            hash: hash.ok_or(Flaw::Hash)?.to_ascii_lowercase(),
            expires: expires.map_err(|_| Flaw::Expiry)?,
        })
    }
}

/// The line for the file.
impl fmt::Display for Entry {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            out,
            "{} {} {HASH_PREFIX}{}",
            self.name, self.role, self.hash
        )?;
        match self.expires {
            Some(end) => write!(out, " {}", humantime::format_rfc3339_seconds(end)),
            None => Ok(()),
        }
    }
}

impl FromStr for Name {
    type Err = Flaw;

    fn from_str(text: &str) -> Result<Self, Flaw> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.@".contains(&byte);
        let is_name = (1..=NAME_BYTES_MAX).contains(&text.len()) && text.bytes().all(is_allowed);
        is_name.then(|| Self(text.to_owned())).ok_or(Flaw::Name)
    }
}

impl fmt::Display for Name {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.0)
    }
}

impl FromStr for Role {
    type Err = Flaw;

    fn from_str(text: &str) -> Result<Self, Flaw> {
        match text {
            "viewer" => Ok(Self::Viewer),
            "publisher" => Ok(Self::Publisher),
            "operator" => Ok(Self::Operator),
            _ => Err(Flaw::Role),
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::Viewer => "viewer",
            Self::Publisher => "publisher",
            Self::Operator => "operator",
        })
    }
}

fn hash_of(token: &str) -> String {
    let hash = Sha256::digest(token);
    hash.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const TOKEN: &str = "abcdbcdecdefdefgefghfghighijhijkijkljklmklmnlmnomnopnopq";
    /// From the examples of FIPS 180-2.
    const HASH: &str = "248d6a61d20638b8e5c026930c3e6039a33ce45964ff2167f6ecedd419db06c1";

    fn at(seconds: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
    }

    #[test]
    fn a_token_is_accepted_until_it_expires() {
        let line = format!("ci viewer sha256:{HASH} 1970-01-01T00:01:00Z");
        let tokens = Tokens::parse(&format!("# note\n\n  {line}\n")).unwrap();
        let check = |token: &str, now| tokens.check(token, at(now)).map(ToString::to_string);
        assert_eq!(check(TOKEN, 59), Ok(line));
        let name = "ci".parse().unwrap();
        assert_eq!(check(TOKEN, 60), Err(Invalid::Expired(name)));
        for wrong in [HASH, &TOKEN[1..], &TOKEN.to_uppercase()] {
            assert_eq!(check(wrong, 0), Err(Invalid::Unknown));
        }
    }

    #[test]
    fn a_short_token_is_refused_although_its_hash_is_listed() {
        let entry = Entry::new("a".parse().unwrap(), Role::Operator, "secret", None);
        let tokens = Tokens::parse(&entry.to_string()).unwrap();
        assert_eq!(tokens.check("secret", at(0)).err(), Some(Invalid::Short));
    }

    #[test]
    fn a_bad_line_is_named_but_not_quoted() {
        let other = "0".repeat(64);
        for (line, flaw) in [
            (TOKEN.to_owned(), Flaw::Fields),
            (format!("b:c viewer sha256:{other}"), Flaw::Name),
            (format!("b admin sha256:{other}"), Flaw::Role),
            (format!("b viewer {TOKEN}"), Flaw::Hash),
            (format!("b viewer sha256:{}", &other[1..]), Flaw::Hash),
            (format!("b viewer sha256:{other} never"), Flaw::Expiry),
            (format!("a viewer sha256:{other}"), Flaw::Repeated),
            (
                format!("b operator sha256:{}", HASH.to_uppercase()),
                Flaw::Repeated,
            ),
        ] {
            let text = format!("a viewer sha256:{HASH}\n{line}");
            let error = Tokens::parse(&text).err().unwrap();
            assert_eq!(error, BadLine { line: 2, flaw }, "{line}");
            assert!(!error.to_string().contains(TOKEN));
        }
    }
}
