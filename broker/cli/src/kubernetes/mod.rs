//! `flotte kubernetes`: the hooks and the init container of the Helm chart. The image has no shell and no kubectl, so the binary
//! calls the Kubernetes API itself. Every hook can be repeated. A node never uses this module.

mod api;
mod placement;
mod rollout;
mod scale;
mod sinks;
mod zone;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use clap::Subcommand;
use flotte_api::Exit;
use flotte_api::output::note;
use flotte_auth::hash_new;
use rand::distr::{Alphanumeric, SampleString as _};

use super::dev_certs;
use api::{ApiServer, HookError};

const PASSWORD_CHARS: usize = 32;

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create a Secret with a new CA and a certificate for the nodes, unless the Secret exists. The key of the CA is not kept.
    NodeCerts {
        /// The name of the Secret.
        secret: String,
        /// How many days the CA and the certificate are valid.
        #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
        days: u16,
    },
    /// Create a Secret with one user and a random password, unless the Secret exists.
    FirstUser {
        /// The name of the Secret.
        secret: String,
        /// The name of the user.
        user: String,
    },
    /// Prepare a StatefulSet for an upgrade: a running rollout ends, and the nodes that the new size removes leave the cluster.
    Scale {
        /// The name of the StatefulSet.
        set: String,
        /// The new number of pods.
        #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
        replicas: u16,
        /// How long the nodes may take to leave.
        #[arg(long, value_name = "SECONDS")]
        timeout: u32,
        /// An autoscaler sets the size: fail if the set would shrink, and let no node leave.
        #[arg(long)]
        autoscaled: bool,
    },
    /// Create or change sinks, roles, users and bans through the node in a pod. Others stay.
    Sinks {
        /// The name of the pod.
        pod: String,
        /// A sink, and the file with its settings in that pod. Can be repeated.
        #[arg(long, value_name = "NAME=FILE", value_parser = sinks::name_and_file)]
        set: Vec<(String, String)>,
        /// A file for `ctl apply --merge` in that pod. Further files and --set are used only if the first fails.
        #[arg(long, value_name = "FILE")]
        apply: Vec<String>,
        /// How long to try.
        #[arg(long, value_name = "SECONDS")]
        timeout: u32,
    },
    /// Write the zone of this pod's machine to a file for `serve --zone-file`. It holds `?` if the search fails.
    Zone {
        /// The name of a Service that lists this pod before it is ready.
        service: String,
        /// The name of the Kubernetes node that runs this pod.
        machine: String,
        /// The file to write.
        file: PathBuf,
        /// How long to search.
        #[arg(long, value_name = "SECONDS")]
        timeout: u32,
    },
}

impl Command {
    /// Runs the hook with the service account of this pod.
    pub fn run(self) -> Result<Exit, HookError> {
        let api = ApiServer::of_this_pod;
        match self {
            Self::NodeCerts { secret, days } => {
                create(&api()?, &secret, "kubernetes.io/tls", &node_certs(days)?)?;
            }
            Self::FirstUser { secret, user } => {
                create(&api()?, &secret, "Opaque", &first_user(&user)?)?;
            }
            Self::Scale {
                set,
                replicas,
                timeout,
                autoscaled,
            } => {
                let api = api()?;
                placement::check(&api, &set)?;
                let sizing = if autoscaled {
                    scale::Sizing::Autoscaled
                } else {
                    scale::Sizing::Manual
                };
                let limit = Duration::from_secs(timeout.into());
                scale::prepare(&api, &set, replicas, sizing, limit)?;
            }
            Self::Sinks {
                pod,
                set,
                apply,
                timeout,
            } => {
                sinks::set(
                    &api()?,
                    &pod,
                    &apply,
                    &set,
                    Duration::from_secs(timeout.into()),
                )?;
            }
            Self::Zone {
                service,
                machine,
                file,
                timeout,
            } => zone::write(
                &service,
                &machine,
                &file,
                Duration::from_secs(timeout.into()),
            )?,
        }
        Ok(Exit::Done)
    }
}

type Files = BTreeMap<&'static str, String>;

fn create(api: &ApiServer, name: &str, kind: &str, files: &Files) -> Result<(), HookError> {
    match api.create_secret(name, kind, files)? {
        true => note(format_args!("created the Secret {name}")),
        false => note(format_args!("the Secret {name} exists and was not changed")),
    }
    Ok(())
}

/// The files under the names that cert-manager uses.
fn node_certs(days: u16) -> Result<Files, HookError> {
    let files = dev_certs::generate("Flotte node CA", &[], days)
        .map_err(|error| HookError::Failed(format!("a certificate cannot be created: {error}")))?;
    let renamed = files
        .into_iter()
        .filter_map(|(name, text)| match name.as_str() {
            "ca.pem" => Some(("ca.crt", text)),
            "node.pem" => Some(("tls.crt", text)),
            "node.key" => Some(("tls.key", text)),
            _ => None,
        });
    Ok(renamed.collect())
}

fn first_user(user: &str) -> Result<Files, HookError> {
    let password = Alphanumeric.sample_string(&mut rand::rng(), PASSWORD_CHARS);
    let hash = hash_new(password.as_bytes())
        .map_err(|error| HookError::Failed(format!("the password cannot be hashed: {error}")))?;
    Ok(Files::from([
        ("passwords", format!("{user}:{hash}\n")),
        ("password", password),
    ]))
}
