//! Reads the files that a sink names. They must be in one folder, or an operator's token could send out any file of a node.

use std::path::PathBuf;

use flotte_api::sinks::SinkTls;
use flotte_text::text_file;
use flotte_transport::ClientTls;

const PASSWORD_BYTES_MAX: u64 = 64 << 10;

/// The folder `sinks.secrets_dir`. Reads block. Each `field` names the setting for errors.
#[derive(Debug, Clone)]
pub struct Secrets(pub Option<PathBuf>);

/// What is checked of the certificate of a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verify {
    ChainAndName,
    Chain,
}

impl Secrets {
    pub(crate) fn path(&self, field: &str, name: &str) -> Result<PathBuf, String> {
        if name.is_empty() || name.starts_with('.') || name.contains(['/', '\\', '\0']) {
            return Err(format!(
                "`{field}`: use the plain name of a file in `sinks.secrets_dir`, without `/` or a leading dot"
            ));
        }
        let folder = self.0.as_ref().ok_or_else(|| {
            format!("`{field}` names the file {name:?}, so set `sinks.secrets_dir` on all nodes")
        })?;
        Ok(folder.join(name))
    }

    pub(crate) fn password(&self, field: &str, name: &str) -> Result<String, String> {
        let text = text_file::read(&self.path(field, name)?, PASSWORD_BYTES_MAX)
            .map_err(|error| format!("`{field}`: {name}: {error}"))?;
        let password = text.trim_end_matches(['\r', '\n']);
        if password.is_empty() || password.contains('\n') {
            return Err(format!(
                "`{field}`: {name} must hold one line with the password"
            ));
        }
        Ok(password.into())
    }

    pub(crate) fn tls(&self, files: &SinkTls, verify: Verify) -> Result<ClientTls, String> {
        let path = |field: &str, name: &Option<String>| {
            name.as_ref().map(|name| self.path(field, name)).transpose()
        };
        let tls = match (path("tls.ca", &files.ca)?, verify) {
            (Some(ca), Verify::Chain) => ClientTls::trusting_any_name("tls.ca", &ca),
            (ca, _) => ClientTls::trusting("tls.ca", ca.as_deref()),
        };
        let tls = match (path("tls.cert", &files.cert)?, path("tls.key", &files.key)?) {
            (Some(cert), Some(key)) => {
                tls.and_then(|tls| tls.identity_from("tls.cert", &cert, "tls.key", &key))
            }
            (None, None) => tls,
            _ => return Err("`tls.cert` and `tls.key`: set both or neither".into()),
        };
        tls.map_err(|error| error.to_string())
    }
}
