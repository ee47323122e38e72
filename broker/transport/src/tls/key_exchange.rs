//! Chooses the key exchange by the order of the client. By itself, rustls prefers P-384 to X25519 and P-256. That would cost most
//! clients another round trip, and a small device much more computation.

use rustls::NamedGroup;
use rustls::client::{KeyShareSelection, KeyShareSelector};
use rustls::crypto::{CryptoProvider, SupportedKxGroup, aws_lc_rs};

/// A client sends one key share: for the group that the server chose before, or else for its first group.
#[derive(Debug)]
pub struct OneShare;

impl KeyShareSelector for OneShare {
    fn select_key_shares(
        &self,
        hint: Option<usize>,
        _: &[&'static dyn SupportedKxGroup],
    ) -> KeyShareSelection {
        KeyShareSelection::new().with(hint.unwrap_or(0))
    }
}

/// The provider of a client. The cheapest group comes first.
pub fn client_provider() -> CryptoProvider {
    use aws_lc_rs::kx_group::{SECP256R1, SECP384R1, X25519, X25519MLKEM768};
    CryptoProvider {
        kx_groups: vec![X25519, SECP256R1, SECP384R1, X25519MLKEM768],
        ..aws_lc_rs::default_provider()
    }
}

/// Keeps only the groups that a client has `offered`, up to the first one that TLS 1.2 can use, too. Returns `None` if there is no
/// such group.
pub fn narrowed(
    provider: &CryptoProvider,
    offered: impl Iterator<Item = NamedGroup>,
) -> Option<CryptoProvider> {
    let mut kx_groups = Vec::new();
    for name in offered {
        let Some(group) = provider.kx_groups.iter().find(|group| group.name() == name) else {
            continue;
        };
        // A hello may repeat a group thousands of times.
        kx_groups.truncate(1);
        kx_groups.push(*group);
        if !name.post_quantum_secure() {
            return Some(CryptoProvider {
                kx_groups,
                ..provider.clone()
            });
        }
    }
    None
}
