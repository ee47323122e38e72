//! `[auth]`: who may connect.

use std::path::PathBuf;

use super::listener;
use super::section::section;
use super::types::{Nothing, Present};
use super::value::choice;

choice! {
    /// An authentication method.
    Method {
        /// Lines of user and hash in a file.
        PasswordFile = "password-file",
        /// The client's TLS certificate. The listener verifies it.
        Certificate = "certificate",
    }
    later { "jwt", "http", "scram" }
}

section! {
    /// Who may connect.
    "auth" {
        /// Whether clients without a user name are accepted. Unset: only on loopback, and only if no method is configured.
        allow_anonymous: Option<bool> = None;
        /// The authentication methods to try, in order. Unset: the methods that have a table in this section.
        chain: Option<Vec<Method>> = None;
        /// A file of `user:hash` lines, made with `flotte passwd`. bcrypt and mosquitto_passwd's $6$ and $7$ also work. A reload
        /// reads the file again and disconnects the clients of removed users. A changed password applies at the next CONNECT.
        password_file ["password-file.file"]: Option<PathBuf> = None, reload Content;
        /// Authenticates clients by certificate. The listener's `tls.identity` selects the user name from the certificate, and
        /// the user name in CONNECT is then ignored. This table has no keys.
        certificate: Option<Present> = None;
    }
    later {
        /// Signed tokens as passwords.
        "jwt": Option<Nothing> = None;
        /// Authentication by a request to an HTTP server.
        "http": Option<Nothing> = None;
        /// SCRAM in AUTH packets of 5.0.
        "scram": Option<Nothing> = None;
    }
}

impl Config {
    /// Whether `listener` accepts clients without a user name.
    pub fn takes_anonymous(&self, listener: &listener::Config) -> bool {
        listener
            .allow_anonymous
            .or(self.allow_anonymous)
            .unwrap_or_else(|| self.is_open_out_of_the_box(listener))
    }

    /// Whether `listener` accepts anonymous clients only by default: `allow_anonymous` is unset, the listener is local, and no
    /// authentication method is configured.
    pub fn is_open_out_of_the_box(&self, listener: &listener::Config) -> bool {
        let explicit = listener.allow_anonymous.or(self.allow_anonymous);
        explicit.is_none() && self.methods().is_empty() && listener.is_local()
    }

    /// The authentication methods to try, in order.
    pub fn methods(&self) -> Vec<Method> {
        if let Some(chain) = &self.chain {
            return chain.clone();
        }
        let password_file = self.password_file.as_ref().map(|_| Method::PasswordFile);
        let certificate = self.certificate.map(|_| Method::Certificate);
        password_file.into_iter().chain(certificate).collect()
    }
}
