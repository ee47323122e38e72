//! The TLS settings of the commands, from their flags.

use std::io;

use flotte_config::SetupError;
use flotte_transport::{ClientTls, Session};
use rustls::RootCertStore;
use rustls::pki_types::{CertificateDer, ServerName};

use super::ClientError;
use super::options::{Access, ConnectOptions};

/// Creates a TLS session, or returns `None` if the options do not ask for TLS.
pub fn session(options: &ConnectOptions) -> Result<Option<Session>, ClientError> {
    let Some(tls) = settings(&options.access)? else {
        return Ok(None);
    };
    let name = ServerName::try_from(options.host.clone())
        .map_err(|_| ClientError::Usage(format!("invalid host name: {}", options.host)))?;
    Session::client(tls.build().into(), name)
        .map(Some)
        .map_err(|error| ClientError::Setup(io::Error::other(error)))
}

/// The settings of an MQTT client, or `None` if the options do not ask for TLS.
pub fn settings(access: &Access) -> Result<Option<ClientTls>, ClientError> {
    if !access.is_tls() {
        return Ok(None);
    }
    let mut tls = match (&access.cafile, access.insecure) {
        (_, true) => ClientTls::insecure(),
        (Some(cafile), false) => ClientTls::trusting("--cafile", Some(cafile))?,
        (None, false) => {
            return Err(ClientError::Usage(
                "--cert needs --cafile to verify the broker's certificate".to_owned(),
            ));
        }
    };
    if let (Some(cert), Some(key)) = (&access.cert, &access.key) {
        tls = tls.identity_from("--cert", cert, "--key", key)?;
    }
    Ok(Some(tls.alpn(if access.ws { "http/1.1" } else { "mqtt" })))
}

/// The settings of an HTTP client that trusts these CAs.
pub fn for_http(authorities: &[CertificateDer<'_>]) -> ClientTls {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(authorities.iter().cloned());
    ClientTls::with_roots(roots)
}

impl From<SetupError> for ClientError {
    fn from(error: SetupError) -> Self {
        match error {
            SetupError::File { path, problem, .. } => {
                Self::Input(path.display().to_string(), io::Error::other(problem))
            }
            SetupError::NoAuthorities { .. } => Self::Usage(error.to_string()),
        }
    }
}
