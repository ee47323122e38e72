//! Parses and creates password hashes, and verifies passwords in constant time. Verification is slow on purpose, so it never runs
//! on an async worker thread.

use argon2::password_hash::PasswordHasher as _;
use argon2::{Algorithm, Argon2, ParamsBuilder, Version};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use sha2::{Digest as _, Sha256, Sha512};
use subtle::ConstantTimeEq as _;

/// The memory limit of one verification. A hash that needs more is rejected.
const ARGON2_KIB_MAX: u32 = 1024 * 1024;
/// The limit for memory times passes. Like the next two limits, it allows a few seconds of work. Anyone who can connect can cause
/// this work with each login attempt.
const ARGON2_KIB_PASSES_MAX: u64 = 4 * 1024 * 1024;
const BCRYPT_COST_MAX: u32 = 16;
const PBKDF2_ITERATIONS_MAX: u32 = 5_000_000;

/// A shorter hash could be matched by guessing.
const ARGON2_HASH_BYTES_MIN: usize = 10;
/// The maximum length of an argon2id salt or hash. The usual tools write at most 64 bytes.
const ARGON2_TEXT_BYTES_MAX: usize = 1024;
/// The length of a SHA-512 digest, and of the key that `mosquitto_passwd` derives.
const SHA512_LEN: usize = 64;

/// A hashed password.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Hash {
    /// PHC string, `$argon2id$v=19$...`. Written by `flotte passwd` and `mosquitto_passwd` 2.1.
    Argon2id(Box<str>),
    /// Modular crypt string, `$2b$...`.
    Bcrypt(Box<str>),
    /// `mosquitto_passwd -H sha512`: `$6$salt$hash`, one SHA-512 of password and salt.
    Sha512(Salted),
    /// `mosquitto_passwd`: `$7$iterations$salt$hash`, PBKDF2-HMAC-SHA512.
    Pbkdf2 { iterations: u32, salted: Salted },
    /// `$sha2$prefix$suffix$hash`: one SHA-256 or SHA-512 of a password between two salts, as EMQX stores it.
    Sha2(Box<[Vec<u8>; 3]>),
}

/// A salt, and the hash of the password with this salt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Salted {
    salt: Box<[u8]>,
    hash: Box<[u8; SHA512_LEN]>,
}

/// Why a text is not a hash that can be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HashError {
    #[error(
        "not a hash of a known kind: expected $argon2id$, $2a$, $2b$ or $2y$ (bcrypt), $6$ or $7$ (mosquitto_passwd)"
    )]
    UnknownKind,
    #[error("a {kind} hash that is not well-formed")]
    Malformed { kind: &'static str },
    #[error("a {kind} hash that costs more than is allowed ({allowed})")]
    TooCostly {
        kind: &'static str,
        allowed: &'static str,
    },
}

impl Hash {
    /// Parses a hash and checks its cost against the limits.
    pub fn parse(text: &str) -> Result<Self, HashError> {
        match text.split('$').nth(1) {
            Some("argon2id") => parse_argon2id(text),
            Some("2a" | "2b" | "2y") => parse_bcrypt(text),
            Some("6") => parse_sha512(text),
            Some("7") => parse_pbkdf2(text),
            Some("sha2") => parse_sha2(text).ok_or(HashError::Malformed { kind: "$sha2$" }),
            _ => Err(HashError::UnknownKind),
        }
    }

    /// Bytes that depend on the salt and the password, and so identify this hash.
    pub fn as_bytes(&self) -> &[u8] {
        match self {
            Self::Argon2id(text) | Self::Bcrypt(text) => text.as_bytes(),
            Self::Sha512(salted) | Self::Pbkdf2 { salted, .. } => salted.hash.as_slice(),
            Self::Sha2(parts) => &parts[2],
        }
    }

    /// Whether a verification takes far less time than that of a new password.
    pub(crate) fn is_cheap(&self) -> bool {
        matches!(
            self,
            Self::Sha512(_)
                | Self::Sha2(_)
                | Self::Pbkdf2 {
                    iterations: ..10_000,
                    ..
                }
        )
    }

    /// Whether `password` is correct. A wrong password takes the same time.
    pub fn verify(&self, password: &[u8]) -> bool {
        match self {
            Self::Argon2id(text) => Argon2id::read(text).is_some_and(|hash| hash.verify(password)),
            Self::Sha2(parts) => {
                let [prefix, suffix, hash] = &**parts;
                let salted = [prefix, password, suffix].concat();
                if hash.len() == SHA512_LEN {
                    Sha512::digest(salted).as_slice().ct_eq(hash).into()
                } else {
                    Sha256::digest(salted).as_slice().ct_eq(hash).into()
                }
            }
            Self::Bcrypt(text) => bcrypt::verify(password, text).unwrap_or(false),
            Self::Sha512(Salted { salt, hash }) => {
                let computed = Sha512::new()
                    .chain_update(password)
                    .chain_update(salt)
                    .finalize();
                computed.as_slice().ct_eq(hash.as_slice()).into()
            }
            Self::Pbkdf2 {
                iterations,
                salted: Salted { salt, hash },
            } => {
                let mut computed = [0; SHA512_LEN];
                pbkdf2::pbkdf2_hmac::<Sha512>(password, salt, *iterations, &mut computed);
                computed.ct_eq(hash.as_slice()).into()
            }
        }
    }
}

/// Hashes a new password with argon2id and a random salt.
pub fn hash_new(password: &[u8]) -> Result<String, argon2::password_hash::Error> {
    Ok(Argon2::default().hash_password(password)?.to_string())
}

/// A PHC string, parsed here because the PHC crate accepts at most 48 bytes of salt and `mosquitto_passwd` writes 64.
struct Argon2id {
    argon2: Argon2<'static>,
    salt: Vec<u8>,
    hash: Vec<u8>,
}

impl Argon2id {
    fn read(text: &str) -> Option<Self> {
        if text.len() > 4 * ARGON2_TEXT_BYTES_MAX {
            return None;
        }
        let fields: Vec<&str> = text.strip_prefix("$argon2id$")?.split('$').collect();
        let (version, params, salt, hash) = match fields[..] {
            [version, params, salt, hash] => {
                let version: u32 = version.strip_prefix("v=")?.parse().ok()?;
                (Version::try_from(version).ok()?, params, salt, hash)
            }
            // A string without a version field means version 0x10, which predates the field.
            [params, salt, hash] => (Version::V0x10, params, salt, hash),
            _ => return None,
        };
        let mut builder = ParamsBuilder::new();
        for param in params.split(',') {
            match param.split_once('=')? {
                ("m", value) => builder.m_cost(value.parse().ok()?),
                ("t", value) => builder.t_cost(value.parse().ok()?),
                ("p", value) => builder.p_cost(value.parse().ok()?),
                ("keyid", value) => builder.keyid(value.parse().ok()?),
                ("data", value) => builder.data(value.parse().ok()?),
                _ => return None,
            };
        }
        let bytes = |text: &str, least: usize| {
            let bytes = STANDARD_NO_PAD.decode(text).ok()?;
            (least..=ARGON2_TEXT_BYTES_MAX)
                .contains(&bytes.len())
                .then_some(bytes)
        };
        Some(Self {
            argon2: Argon2::new(Algorithm::Argon2id, version, builder.build().ok()?),
            salt: bytes(salt, argon2::MIN_SALT_LEN)?,
            hash: bytes(hash, ARGON2_HASH_BYTES_MIN)?,
        })
    }

    fn verify(&self, password: &[u8]) -> bool {
        let mut computed = vec![0; self.hash.len()];
        let done = self
            .argon2
            .hash_password_into(password, &self.salt, &mut computed);
        done.is_ok() && computed.ct_eq(&self.hash).into()
    }
}

fn parse_argon2id(text: &str) -> Result<Hash, HashError> {
    const KIND: &str = "argon2id";
    let hash = Argon2id::read(text).ok_or(HashError::Malformed { kind: KIND })?;
    let params = hash.argon2.params();
    let passes = u64::from(params.m_cost()) * u64::from(params.t_cost());
    if params.m_cost() > ARGON2_KIB_MAX || passes > ARGON2_KIB_PASSES_MAX {
        return Err(HashError::TooCostly {
            kind: KIND,
            allowed: "m=1048576, and 4194304 for m times t",
        });
    }
    Ok(Hash::Argon2id(text.into()))
}

fn parse_bcrypt(text: &str) -> Result<Hash, HashError> {
    const KIND: &str = "bcrypt";
    let parts: bcrypt::HashParts = text
        .parse()
        .map_err(|_| HashError::Malformed { kind: KIND })?;
    if parts.get_cost() > BCRYPT_COST_MAX {
        return Err(HashError::TooCostly {
            kind: KIND,
            allowed: "cost 16",
        });
    }
    Ok(Hash::Bcrypt(text.into()))
}

fn parse_sha512(text: &str) -> Result<Hash, HashError> {
    let malformed = || HashError::Malformed { kind: "$6$" };
    let ["", "6", salt, hash] = text.split('$').collect::<Vec<_>>()[..] else {
        return Err(malformed());
    };
    salted(salt, hash).map(Hash::Sha512).ok_or_else(malformed)
}

fn parse_sha2(text: &str) -> Option<Hash> {
    let parts = text
        .strip_prefix("$sha2$")?
        .split('$')
        .map(|part| STANDARD.decode(part).ok());
    let parts: [Vec<u8>; 3] = parts.collect::<Option<Vec<_>>>()?.try_into().ok()?;
    [32, SHA512_LEN]
        .contains(&parts[2].len())
        .then(|| Hash::Sha2(Box::new(parts)))
}

fn parse_pbkdf2(text: &str) -> Result<Hash, HashError> {
    const KIND: &str = "$7$";
    let malformed = || HashError::Malformed { kind: KIND };
    let ["", "7", iterations, salt, hash] = text.split('$').collect::<Vec<_>>()[..] else {
        return Err(malformed());
    };
    let iterations: u32 = iterations.parse().map_err(|_| malformed())?;
    if iterations == 0 {
        return Err(malformed());
    }
    if iterations > PBKDF2_ITERATIONS_MAX {
        return Err(HashError::TooCostly {
            kind: KIND,
            allowed: "5000000 iterations",
        });
    }
    let salted = salted(salt, hash).ok_or_else(malformed)?;
    Ok(Hash::Pbkdf2 { iterations, salted })
}

fn salted(salt: &str, hash: &str) -> Option<Salted> {
    let salt = STANDARD.decode(salt).ok()?;
    let hash: [u8; SHA512_LEN] = STANDARD.decode(hash).ok()?.try_into().ok()?;
    Some(Salted {
        salt: salt.into(),
        hash: Box::new(hash),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Hashes of "secret é" from mosquitto_passwd 2.0 and 2.1. The last hash has the default format of 2.1.
    const MOSQUITTO: [&str; 3] = [
        "$7$101$EmbXK2zOphRgaN8b$ASPcnpqrxapgdNJteUQ9vRY73spY9Y8Ch0d//qFxsXwIwyH39uc3QLj6Lb9/8fY9V+5nLQILbVQ4BM2xkFbyMg==",
        "$6$0kaY5rJrkZ2JqXlc$fqVHr1SCXN7KvAeQF/eHUq1Hn5tRkawtLU2kOnK6CEF7ERpjl82CHpRxmchKMu6fghH5oro+IA5SYhjeQ439TA==",
        "$argon2id$v=19$m=47104,t=1,p=1$fU8XISnMVMhYrhOpouno5M0xxCuuXpe+79snOVTY1fRQ/haaW/+UiWDdGSBnRsV0X6meugIi/d4cCQzxfvScqA$mfkH/sFqmKoJUaz9SJAOmI2jr1fq1Qz2/E/sDn6r1RGIFmI+bYhDjdFT5DtojF/MJ5S6MttNKMID1pdwA2JA9A",
    ];

    #[test]
    fn hashes_of_mosquitto_are_verified() {
        for text in MOSQUITTO {
            let hash = Hash::parse(text).unwrap();
            assert!(hash.verify("secret é".as_bytes()), "{text}");
            assert!(!hash.verify(b"secret"), "{text}");
            assert!(!hash.verify(b""), "{text}");
        }
    }

    #[test]
    fn a_new_hash_is_argon2id_with_its_own_salt_and_verifies() {
        let (one, other) = (hash_new(b"secret").unwrap(), hash_new(b"secret").unwrap());
        assert!(one.starts_with("$argon2id$v=19$m=19456,t=2,p=1$"), "{one}");
        assert_ne!(one, other);
        let hash = Hash::parse(&one).unwrap();
        assert!(hash.verify(b"secret"));
        assert!(!hash.verify(b"Secret"));
    }

    #[test]
    fn argon2id_of_an_older_version_is_verified_with_and_without_its_number() {
        let text = "$argon2id$v=16$m=64,t=1,p=1$c2FsdHNhbHRzYWx0c2FsdA$JpIrS7DZZG6U+ZZEdVkojaaCqCcT65YslPL5ZuWfwJw";
        for text in [text, &text.replace("v=16$", "")] {
            let hash = Hash::parse(text).unwrap();
            assert!(hash.verify("secret é".as_bytes()) && !hash.verify(b""));
        }
    }

    #[test]
    fn hashes_of_bcrypt_are_verified() {
        let text = bcrypt::hash("secret", 4).unwrap();
        for version in ["$2a$", "$2b$", "$2y$"] {
            let hash = Hash::parse(&text.replacen("$2b$", version, 1)).unwrap();
            assert!(hash.verify(b"secret"));
            assert!(!hash.verify(b"other"));
        }
    }

    #[test]
    fn an_invalid_hash_reports_the_cause() {
        for unknown in [
            "",
            "secret",
            "$1$a$b",
            "$argon2i$v=19$m=8,t=1,p=1$c2FsdHNhbHQ$AAAAAAAAAAAAAAAAAAAAAA",
        ] {
            assert_eq!(
                Hash::parse(unknown),
                Err(HashError::UnknownKind),
                "{unknown}"
            );
        }
        for (malformed, kind) in [
            ("$6$only", "$6$"),
            ("$6$AAAA$AAAA", "$6$"),
            ("$7$0$AAAA$AAAA", "$7$"),
            ("$7$x$AAAA$AAAA", "$7$"),
            ("$2b$zz$", "bcrypt"),
            ("$argon2id$v=19$m=8,t=1,p=1", "argon2id"),
            ("$argon2id$", "argon2id"),
            ("$argon2id$v=19$m=8,t=1,p=1$c2FsdHNhbHQ$", "argon2id"),
            (
                "$argon2id$v=19$m=8,t=1$c2Fs$AAAAAAAAAAAAAAAAAAAAAA",
                "argon2id",
            ),
        ] {
            assert_eq!(
                Hash::parse(malformed),
                Err(HashError::Malformed { kind }),
                "{malformed}"
            );
        }
    }

    #[test]
    fn a_hash_above_the_cost_limit_is_refused() {
        let argon2 = "$argon2id$v=19$m=4000000,t=2,p=1$c2FsdHNhbHQ$AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";
        let passes = argon2.replacen("m=4000000,t=2", "m=65536,t=1000", 1);
        let pbkdf2 = MOSQUITTO[0].replacen("101", "4000000000", 1);
        let bcrypt = bcrypt::hash("secret", 4)
            .unwrap()
            .replacen("$04$", "$31$", 1);
        for text in [argon2, &passes, &pbkdf2, &bcrypt] {
            assert!(
                matches!(Hash::parse(text), Err(HashError::TooCostly { .. })),
                "{text}"
            );
        }
    }
}
