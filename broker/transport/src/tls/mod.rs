//! TLS: certificates from files, and sessions that the caller drives. This module does no socket IO.

mod by_name;
mod certificate;
mod client;
mod config;
mod fields;
mod flight;
mod hello;
mod key_exchange;
mod node_verifier;
mod nodes;
mod openssl_name;
mod pem;
mod port_in_name;
mod resumption;
mod server_verifier;
mod session;
mod settings;
mod signatures;
mod steps;
mod trust;
mod verifier;

pub use certificate::Summary as CertificateSummary;
pub use client::{ClientTls, authorities};
pub use config::{Loaded, Tls};
pub use nodes::NodeTls;
pub use pem::TlsError;
pub use session::{Session, SessionError};
