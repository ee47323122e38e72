//! Makes keys and signs tokens.

use std::time::{SystemTime, UNIX_EPOCH};

use aws_lc_rs::encoding::{AsDer as _, PublicKeyX509Der};
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{self as lc, EcdsaKeyPair, Ed25519KeyPair, KeyPair as _, RsaKeyPair};
use aws_lc_rs::{hmac, rsa};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use serde_json::{Value, json};

pub const SECRET: &str = "a secret of more than thirty-two bytes";

pub enum Key {
    Secret(String),
    Rsa(RsaKeyPair),
    Ec(EcdsaKeyPair, &'static str),
    Ed(Ed25519KeyPair),
}

pub fn now_s() -> f64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.expect("after 1970").as_secs_f64()
}

/// The claims of a valid token for ann, with `changes`. A null removes a claim.
pub fn claims(changes: Value) -> Value {
    let mut claims =
        json!({"sub": "ann", "exp": now_s() as u64 + 600, "iss": "us", "aud": "flotte"});
    let fields = claims.as_object_mut().expect("an object");
    fields.extend(changes.as_object().expect("an object").clone());
    fields.retain(|_, value| !value.is_null());
    claims
}

/// A token that is signed with [`SECRET`].
pub fn token(changes: Value) -> String {
    Key::Secret(SECRET.into()).sign(json!({"alg": "HS256"}), &claims(changes))
}

pub fn encode(bytes: impl AsRef<[u8]>) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

impl Key {
    pub fn rsa() -> Self {
        Key::Rsa(RsaKeyPair::generate(rsa::KeySize::Rsa2048).expect("a key"))
    }

    pub fn ec(curve: &'static str) -> Self {
        let algorithm = match curve {
            "P-256" => &lc::ECDSA_P256_SHA256_FIXED_SIGNING,
            "P-384" => &lc::ECDSA_P384_SHA384_FIXED_SIGNING,
            _ => &lc::ECDSA_P521_SHA512_FIXED_SIGNING,
        };
        Key::Ec(EcdsaKeyPair::generate(algorithm).expect("a key"), curve)
    }

    pub fn ed() -> Self {
        Key::Ed(Ed25519KeyPair::generate().expect("a key"))
    }

    /// A valid token for ann.
    pub fn token(&self, algorithm: &str, kid: &str) -> String {
        self.sign(json!({"alg": algorithm, "kid": kid}), &claims(json!({})))
    }

    pub fn sign(&self, header: Value, claims: &Value) -> String {
        let text = format!(
            "{}.{}",
            encode(header.to_string()),
            encode(claims.to_string())
        );
        let (message, random) = (text.as_bytes(), SystemRandom::new());
        let algorithm = header["alg"].as_str().expect("a name");
        let signature = match self {
            Key::Secret(secret) => {
                let hash = match algorithm {
                    "HS384" => hmac::HMAC_SHA384,
                    "HS512" => hmac::HMAC_SHA512,
                    _ => hmac::HMAC_SHA256,
                };
                encode(hmac::sign(
                    &hmac::Key::new(hash, secret.as_bytes()),
                    message,
                ))
            }
            Key::Rsa(key) => {
                let padding = match algorithm {
                    "RS384" => &lc::RSA_PKCS1_SHA384,
                    "RS512" => &lc::RSA_PKCS1_SHA512,
                    "PS256" => &lc::RSA_PSS_SHA256,
                    "PS384" => &lc::RSA_PSS_SHA384,
                    "PS512" => &lc::RSA_PSS_SHA512,
                    _ => &lc::RSA_PKCS1_SHA256,
                };
                let mut signature = vec![0; key.public_modulus_len()];
                key.sign(padding, &random, message, &mut signature)
                    .expect("a signature");
                encode(signature)
            }
            Key::Ec(key, _) => encode(key.sign(&random, message).expect("a signature")),
            Key::Ed(key) => encode(key.sign(message)),
        };
        format!("{text}.{signature}")
    }

    /// The public key. A secret has none.
    pub fn pem(&self) -> String {
        let der: Result<PublicKeyX509Der<'_>, _> = match self {
            Key::Secret(_) => return String::new(),
            Key::Rsa(key) => key.public_key().as_der(),
            Key::Ec(key, _) => key.public_key().as_der(),
            Key::Ed(key) => key.public_key().as_der(),
        };
        let text = STANDARD.encode(der.expect("DER").as_ref());
        format!("-----BEGIN PUBLIC KEY-----\n{text}\n-----END PUBLIC KEY-----\n")
    }

    pub fn jwk(&self, kid: &str) -> Value {
        match self {
            Key::Secret(secret) => json!({"kid": kid, "kty": "oct", "k": encode(secret)}),
            Key::Rsa(key) => {
                // In the DER of a key with 2,048 bits, the modulus follows nine bytes of tags and lengths.
                let n = &key.public_key().as_ref()[9..265];
                json!({"kid": kid, "kty": "RSA", "n": encode(n), "e": "AQAB"})
            }
            Key::Ec(key, curve) => {
                let point = &key.public_key().as_ref()[1..];
                let (x, y) = point.split_at(point.len() / 2);
                json!({"kid": kid, "kty": "EC", "crv": curve, "x": encode(x), "y": encode(y)})
            }
            Key::Ed(key) => {
                json!({"kid": kid, "kty": "OKP", "crv": "Ed25519", "x": encode(key.public_key())})
            }
        }
    }
}
