//! TLS: certificates from files, and sessions that the caller drives. This module does no socket IO.

mod certificate;
mod clients;
mod config;
mod opening;
mod session;
mod terms;

pub use config::{Loaded, Tls, TlsError, private_key};
pub use session::{Session, SessionError};
