//! What `flotte ctl` needs for a remote node: the token to send, and the CAs to trust.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::Args;
use flotte_config::SetupError;
use flotte_text::text_file;
use flotte_transport::{ClientTls, authorities};
use rustls::CertificateError;

use crate::client::{ClientError, tls};

/// The size limit of a token file, which has one line.
const TOKEN_FILE_BYTES_MAX: u64 = 64 * 1024;

#[derive(Debug, Default, Args)]
pub struct Credentials {
    /// A file with the token for the node at --url; also FLOTTE_TOKEN_FILE, or the token itself in FLOTTE_TOKEN.
    #[arg(long, global = true, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// The CAs to trust for an https URL, PEM; also FLOTTE_CAFILE. Default: the CAs of this machine.
    #[arg(long, global = true, value_name = "FILE")]
    cafile: Option<PathBuf>,
}

/// A token or a CA cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    #[error("{origin}: the token cannot be read: {reason}")]
    Token { origin: String, reason: String },
    #[error("--cafile {0}")]
    Authorities(ClientError),
    #[error("this machine has no trusted CAs: pass the CA of the node with --cafile")]
    NoAuthorities,
}

impl Credentials {
    /// The token, if there is one. The flag overrides the environment.
    pub fn token(&self) -> Result<Option<String>, CredentialsError> {
        let file = self.token_file.clone();
        let file = file.or_else(|| variable("FLOTTE_TOKEN_FILE").map(PathBuf::from));
        let (origin, text) = match (file, variable("FLOTTE_TOKEN")) {
            (Some(path), _) => {
                let text = text_file::read(&path, TOKEN_FILE_BYTES_MAX);
                (path.display().to_string(), text)
            }
            (None, Some(text)) => ("FLOTTE_TOKEN".into(), Ok(text.to_string_lossy().into())),
            (None, None) => return Ok(None),
        };
        let is_token = |text: &str| !text.is_empty() && text.bytes().all(|b| b.is_ascii_graphic());
        let reason = match text {
            Ok(text) if is_token(text.trim()) => return Ok(Some(text.trim().to_owned())),
            Ok(_) => "expected the one line that `flotte token new` printed, not the node's file of hashes".into(),
            Err(error) => error.to_string(),
        };
        Err(CredentialsError::Token { origin, reason })
    }

    /// The settings for an https URL.
    pub fn tls(&self) -> Result<ClientTls, CredentialsError> {
        let file = self.cafile.clone();
        let file = file.or_else(|| variable("FLOTTE_CAFILE").map(PathBuf::from));
        match authorities("--cafile", file.as_deref()) {
            Ok(trusted) => Ok(tls::for_http(&trusted)),
            Err(SetupError::NoAuthorities { .. }) => Err(CredentialsError::NoAuthorities),
            Err(error) => Err(CredentialsError::Authorities(error.into())),
        }
    }
}

/// Explains an error of the TLS handshake. Returns `None` for any other error.
pub fn explain_tls(error: &flotte_http::Failure) -> Option<String> {
    let error: &rustls::Error =
        flotte_http::causes(&**error).find_map(|cause| cause.downcast_ref())?;
    Some(match error {
        rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature) => {
            "no trusted CA has signed its certificate: pass the CA of `admin.tls.cert` with --cafile".into()
        }
        rustls::Error::InvalidCertificate(why @ CertificateError::NotValidForNameContext { .. }) => {
            format!("{why}: use one of these names in --url")
        }
        rustls::Error::InvalidMessage(_) => "it does not speak TLS: use http://, or set `admin.tls` on the node".into(),
        _ => error.to_string(),
    })
}

fn variable(name: &str) -> Option<OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}
