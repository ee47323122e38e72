//! Nodes share the passwords that they have verified, so the clients of a dead node do not wait for slow hashes at the others.
//!
//! A login is a salted digest, never the password. It still allows fast guessing, so it travels only over TLS and is never
//! written to disk.

use std::sync::Arc;

use flotte_config::auth::Method;
use flotte_proto::{Login, LoginsRequest, LoginsResponse};

use super::{Authenticator, PasswordTable};

impl Authenticator {
    /// Answers another node with the next page of verified logins.
    pub fn logins(&self, request: &LoginsRequest) -> LoginsResponse {
        let page = if request.of_cluster {
            self.users
                .as_ref()
                .map(|users| users.verified.logins(request))
        } else {
            self.password_table().map(|table| table.logins(request))
        };
        page.unwrap_or_default()
    }

    /// Identifies the cached logins of the password file or the cluster, if the node uses that store. After a change, the node
    /// should ask the others from the beginning.
    pub fn logins_id(&self, store: Method) -> Option<u64> {
        match store {
            Method::Cluster => self.users.as_ref().map(|users| users.verified.id()),
            _ => self.password_table().map(|table| table.id()),
        }
    }

    /// Caches the logins with which another node has answered this request.
    pub fn learn_logins(&self, request: &LoginsRequest, logins: &[Login]) {
        let table = self.password_table();
        for login in logins {
            let is_new = if request.of_cluster {
                self.users
                    .as_ref()
                    .is_some_and(|users| users.verified.learn(login))
            } else {
                table
                    .as_ref()
                    .is_some_and(|table| table.learn(login).is_some())
            };
            if is_new {
                metrics::counter!("flotte_auth_logins_learned_total").increment(1);
                self.permits.recall(&login.user);
            }
        }
    }

    fn password_table(&self) -> Option<Arc<PasswordTable>> {
        Some(Arc::clone(&self.passwords.as_ref()?.table.read()))
    }
}
