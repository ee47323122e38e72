//! Creates a CA and certificates: for `flotte config dev-certs`, `flotte dev --tls` and `flotte kubernetes node-certs`.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use flotte_api::{Exit, Failure};
use flotte_config::quoted;
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose,
};

/// The alternative name that only the node certificate has.
pub(crate) const NODE_NAME: &str = "flotte-node";
const DAY: Duration = Duration::from_secs(86_400);
pub const VALID_DAYS: u16 = 365;

/// Why no certificates were created. No file is left behind.
#[derive(Debug, thiserror::Error)]
pub enum CertsError {
    #[error(
        "{0:?} already exists, and nothing was changed: choose another directory, or remove the file"
    )]
    Exists(PathBuf),
    #[error("{0:?} cannot be written: {1}")]
    Write(PathBuf, io::Error),
    #[error("{0:?} cannot be used: {1}")]
    Authority(PathBuf, String),
    #[error("a certificate cannot be created: {0}")]
    Create(#[from] rcgen::Error),
}

impl Failure for CertsError {
    fn exit(&self) -> Exit {
        match self {
            Self::Exists(_) | Self::Authority(..) | Self::Create(_) => Exit::Refused,
            Self::Write(..) => Exit::DiskFailed,
        }
    }
}

/// Writes `ca`, `node`, `server` and `client` into `dir`, each as `.pem` and `.key`. The server certificate is valid for this
/// machine's loopback names and for `hosts`.
pub fn create(dir: &Path, hosts: &[String], days: u16) -> Result<(), CertsError> {
    write_all(dir, &generate("Flotte trial CA", hosts, days)?)
}

/// Writes all of these names and contents into `dir`, or none.
pub(crate) fn write_all(dir: &Path, files: &[(String, String)]) -> Result<(), CertsError> {
    fs::create_dir_all(dir).map_err(|error| CertsError::Write(dir.into(), error))?;
    let mut created = Vec::new();
    let written = files.iter().try_for_each(|(name, text)| {
        let (path, mode) = (
            dir.join(name),
            if name.ends_with(".key") { 0o600 } else { 0o644 },
        );
        let file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(mode)
            .open(&path);
        let written = file.and_then(|mut file| {
            created.push(path.clone());
            file.write_all(text.as_bytes())
        });
        written.map_err(|error| match error.kind() {
            io::ErrorKind::AlreadyExists => CertsError::Exists(path),
            _ => CertsError::Write(path, error),
        })
    });
    written.inspect_err(|_| created.iter().for_each(|path| drop(fs::remove_file(path))))
}

/// The configuration of a node that uses the files in `dir`, between nodes and on a listener at `mqtts`.
pub fn configuration(dir: &Path, mqtts: &str) -> String {
    let [ca, node, node_key, server, server_key] =
        ["ca.pem", "node.pem", "node.key", "server.pem", "server.key"]
            .map(|name| quoted(&dir.join(name).to_string_lossy()));
    format!(
        r#"[cluster.tls]
cert = {node}
key = {node_key}
ca = {ca}
names = ["{NODE_NAME}"]

[[listener]]
protocol = "mqtt"

[[listener]]
protocol = "mqtts"
bind = "{mqtts}"
tls.cert = {server}
tls.key = {server_key}
tls.client_ca = {ca}
tls.client_cert = "optional"

# For HTTPS on the admin port. `flotte ctl --url https://...` then needs --cafile {ca}.
# [admin.tls]
# cert = {server}
# key = {server_key}
"#
    )
}

/// The name and content of each file that [`create`] writes.
pub fn generate(
    ca_name: &str,
    hosts: &[String],
    days: u16,
) -> Result<Vec<(String, String)>, rcgen::Error> {
    let params = authority_params(&format!("{ca_name} {:08x}", rand::random::<u32>()), days)?;
    let ca = CertifiedIssuer::self_signed(params, new_key()?)?;
    let mut files = vec![
        ("ca.pem".into(), ca.pem()),
        ("ca.key".into(), ca.key().serialize_pem()),
    ];
    let local = ["localhost", "127.0.0.1", "::1"].map(String::from);
    for (name, names, usages) in [
        ("node", vec![NODE_NAME.into()], vec![ServerAuth, ClientAuth]),
        ("server", [&local, hosts].concat(), vec![ServerAuth]),
        ("client", Vec::new(), vec![ClientAuth]),
    ] {
        files.extend(signed_pair(
            name,
            params_of(name, names, days)?,
            usages,
            &ca,
        )?);
    }
    Ok(files)
}

pub(crate) fn authority_params(name: &str, days: u16) -> Result<CertificateParams, rcgen::Error> {
    let mut params = params_of(name, Vec::new(), days)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

/// The files `NAME.pem` and `NAME.key` of a new certificate.
pub(crate) fn signed_pair(
    name: &str,
    mut params: CertificateParams,
    usages: Vec<ExtendedKeyUsagePurpose>,
    ca: &Issuer<'_, KeyPair>,
) -> Result<[(String, String); 2], rcgen::Error> {
    let key = new_key()?;
    (params.is_ca, params.extended_key_usages) = (IsCa::ExplicitNoCa, usages);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    // Python refuses a certificate without this extension.
    params.use_authority_key_identifier_extension = true;
    Ok([
        (format!("{name}.pem"), params.signed_by(&key, ca)?.pem()),
        (format!("{name}.key"), key.serialize_pem()),
    ])
}

/// P-256, because small devices often lack the library's default, P-384.
pub(crate) fn new_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

pub(crate) fn params_of(
    subject: &str,
    names: Vec<String>,
    days: u16,
) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(names)?;
    params.distinguished_name.push(DnType::CommonName, subject);
    let now =
        rcgen::date_time_ymd(1970, 1, 1) + SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    // The clock of another machine may be behind.
    (params.not_before, params.not_after) = (now - DAY, now + DAY * u32::from(days));
    Ok(params)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use flotte_config::{Config, Sources};
    use flotte_files::Files;

    use super::*;

    #[test]
    fn an_existing_file_stops_the_command_and_nothing_is_left() {
        let dir = tempfile::tempdir().unwrap();
        let taken = dir.path().join("client.pem");
        fs::write(&taken, "mine").unwrap();
        assert!(
            matches!(create(dir.path(), &[], VALID_DAYS), Err(CertsError::Exists(path)) if path == taken)
        );
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        assert_eq!(fs::read_to_string(taken).unwrap(), "mine");
    }

    #[test]
    fn the_configuration_works_and_each_mistake_in_it_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let certs = dir.path().join("a \"b\"");
        create(&certs, &[], VALID_DAYS).unwrap();
        create(&certs.join("other"), &[], VALID_DAYS).unwrap();
        assert_eq!(certs.join("node.key").metadata().unwrap().mode() & 0o77, 0);
        let load = |old: &str, new: &str| {
            let file = dir.path().join("flotte.toml");
            fs::write(
                &file,
                configuration(&certs, "127.0.0.1:8883").replace(old, new),
            )
            .unwrap();
            let sources = Sources {
                file: Some(file),
                ..Sources::default()
            };
            let loaded = Config::load(&sources).map_err(|errors| errors[0].to_string())?;
            Files::read(&loaded.config)
                .map(drop)
                .map_err(|errors| errors[0].to_string())
        };
        let public = "[cluster]\nbind = \"192.0.2.1:7883\"\n[cluster.tls]";
        assert_eq!(load("[cluster.tls]", public), Ok(()));
        for (old, new, key, why) in [
            ("names =", "# ", "names", "alternative names"),
            ("flotte-node", "*.*", "names", "at most one"),
            ("\nca =", "\n# ", "ca", "needs"),
            ("flotte-node", "n1", "cert", "[\"flotte-node\"]"),
            ("/node.", "/client.", "cert", "both server and client"),
            ("/node.", "/server.", "cert", "both server and client"),
            ("/node.", "/other/node.", "cert", "not signed by"),
            ("/node.key", "/ca.key", "key", "not the key"),
            ("/node.key", "/none", "key", "cannot be read"),
        ] {
            let error = load(old, new).unwrap_err();
            assert!(
                error.contains(&format!("cluster.tls.{key}")) && error.contains(why),
                "{error}"
            );
        }
    }
}
