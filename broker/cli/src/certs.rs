//! `flotte config certs`: a small CA for the nodes and the clients of one cluster. Later calls sign with the same CA.

use std::path::{Path, PathBuf};

use clap::Args;
use flotte_text::text_file;
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{CertificateParams, Issuer, KeyPair, PublicKeyData as _};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};

use crate::dev_certs::{
    CertsError, NODE_NAME, authority_params, new_key, params_of, signed_pair, write_all,
};

const AUTHORITY_DAYS: u16 = 20 * 365;
/// The longest common name (RFC 5280).
const NAME_CHARS_MAX: usize = 64;

/// The name and the content of a file.
type File = (String, String);

#[derive(Debug, Args)]
#[group(id = "names", required = true, args = ["nodes", "clients"])]
pub struct Arguments {
    /// The directory for the files. Its CA is used, or a new one is created there. No file is overwritten.
    dir: PathBuf,
    /// The name or IP address of a machine. Its certificate serves the cluster port, listeners and the admin port. May be repeated.
    #[arg(long = "node", value_name = "NAME", value_parser = host_name)]
    nodes: Vec<String>,
    /// A further name for the certificate of each --node, such as that of the load balancer. May be repeated.
    #[arg(long = "host", value_name = "NAME", requires = "nodes", value_parser = host_name)]
    hosts: Vec<String>,
    /// The user name of a client. May be repeated.
    #[arg(long = "client", value_name = "USER", value_parser = file_name)]
    clients: Vec<String>,
    /// How many days the certificates are valid. A new CA is valid for 20 years.
    #[arg(long, default_value_t = 730, value_parser = clap::value_parser!(u16).range(1..=i64::from(AUTHORITY_DAYS)))]
    days: u16,
}

impl Arguments {
    /// Writes all files or none. Returns a sentence that names them.
    pub fn run(self) -> Result<String, CertsError> {
        let (ca, mut files) = authority(&self.dir)?;
        for node in &self.nodes {
            let own = [node.clone(), NODE_NAME.into()];
            let params = params_of(node, [&own, &*self.hosts].concat(), self.days)?;
            let usages = vec![ServerAuth, ClientAuth];
            files.extend(signed_pair(node, params, usages, &ca)?);
        }
        for user in &self.clients {
            let params = params_of(user, Vec::new(), self.days)?;
            files.extend(signed_pair(user, params, vec![ClientAuth], &ca)?);
        }
        write_all(&self.dir, &files)?;
        let names = files
            .iter()
            .filter_map(|(name, _)| name.strip_suffix(".pem"));
        let (names, dir) = (Vec::from_iter(names).join(", "), self.dir.display());
        Ok(format!(
            "created {names} (.pem and .key) in {dir}. Keep ca.key secret, and off the nodes"
        ))
    }
}

/// The CA in `dir`, and its files if it is new.
fn authority(dir: &Path) -> Result<(Issuer<'static, KeyPair>, Vec<File>), CertsError> {
    let (cert_path, key_path) = (dir.join("ca.pem"), dir.join("ca.key"));
    if !cert_path.exists() && !key_path.exists() {
        let key = new_key()?;
        let params = params_for(&key)?;
        let files = vec![
            ("ca.pem".into(), params.self_signed(&key)?.pem()),
            ("ca.key".into(), key.serialize_pem()),
        ];
        return Ok((Issuer::new(params, key), files));
    }
    let unusable =
        |path: &Path, why: &dyn ToString| CertsError::Authority(path.into(), why.to_string());
    let read = |path: &Path| text_file::read_pem(path).map_err(|error| unusable(path, &error));
    let key = KeyPair::from_pem(&read(&key_path)?).map_err(|error| unusable(&key_path, &error))?;
    let cert = CertificateDer::from_pem_slice(read(&cert_path)?.as_bytes());
    let cert = cert.map_err(|error| unusable(&cert_path, &error))?;
    let name = name_for(&key);
    if !cert.windows(name.len()).any(|part| part == name.as_bytes()) {
        let why =
            "`flotte config certs` has not made it with this ca.key; choose another directory";
        return Err(unusable(&cert_path, &why));
    }
    Ok((Issuer::new(params_for(&key)?, key), Vec::new()))
}

fn params_for(key: &KeyPair) -> Result<CertificateParams, rcgen::Error> {
    authority_params(&name_for(key), AUTHORITY_DAYS)
}

/// The name of a CA follows from its key. So the key alone is enough to sign again.
fn name_for(key: &KeyPair) -> String {
    let last = key.der_bytes().last_chunk().copied().unwrap_or_default();
    format!("Flotte CA {:016x}", u64::from_be_bytes(last))
}

fn host_name(text: &str) -> Result<String, String> {
    ServerName::try_from(text)
        .map_err(|_| "it must be a DNS name or an IP address, without a port")?;
    file_name(text)
}

/// The name becomes the common name of a certificate, and the name of its files.
fn file_name(text: &str) -> Result<String, String> {
    if !(1..=NAME_CHARS_MAX).contains(&text.chars().count()) {
        Err(format!("it must have 1 to {NAME_CHARS_MAX} characters"))
    } else if text.contains(|letter: char| letter == '/' || letter.is_control()) {
        Err("it must have no `/` and no control character".into())
    } else if text == "ca" {
        Err("the files of the CA have this name".into())
    } else {
        Ok(text.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(dir: &Path, users: &[&str]) -> Result<String, CertsError> {
        let arguments = Arguments {
            dir: dir.into(),
            nodes: Vec::new(),
            hosts: Vec::new(),
            clients: users.iter().map(ToString::to_string).collect(),
            days: 1,
        };
        arguments.run()
    }

    #[test]
    fn a_taken_name_or_a_foreign_authority_changes_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let (own, trial) = (dir.path().join("own"), dir.path().join("trial"));
        assert!(
            add(&own, &["ann"])
                .unwrap()
                .starts_with("created ca, ann (")
        );
        assert!(matches!(
            add(&own, &["bob", "ann"]),
            Err(CertsError::Exists(_))
        ));
        assert!(add(&own, &["bob"]).unwrap().starts_with("created bob ("));
        crate::dev_certs::create(&trial, &[], 1).unwrap();
        assert!(matches!(
            add(&trial, &["ann"]),
            Err(CertsError::Authority(..))
        ));
        assert!(!trial.join("ann.key").exists());
    }

    #[test]
    fn names_that_are_no_file_or_no_host_are_refused() {
        assert!(
            ["", "ca", "../a", "a\n"]
                .map(file_name)
                .iter()
                .all(Result::is_err)
        );
        assert!(["a:7883", "a b"].map(host_name).iter().all(Result::is_err));
        assert!(
            ["node1.example", "::1"]
                .map(host_name)
                .iter()
                .all(Result::is_ok)
        );
    }
}
