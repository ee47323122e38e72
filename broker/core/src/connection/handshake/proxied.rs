//! The part of the handshake behind a proxy: it replaces the proxy's address by the client's, before anything uses the address.

use std::net::SocketAddr;
use std::sync::Arc;

use flotte_cluster::eviction::Place;
use flotte_config::listener;
use flotte_transport::ForwardedFor;
use metrics::counter;

use super::arrival::Arrival;
use crate::notices::Cause;
use crate::session::Wake;

/// Returns the place for the client's address if `peer` is trusted to send `X-Forwarded-For`. A proxy that sends PROXY headers
/// passes HTTP on unchanged, so its clients could forge that header.
pub(super) fn forwarded_for(
    listener: &listener::Config,
    peer: SocketAddr,
) -> Option<Arc<ForwardedFor>> {
    let is_trusted = !listener.proxy_protocol && listener.is_proxy(peer.ip());
    is_trusted.then(|| Arc::new(ForwardedFor::new(&listener.proxies)))
}

impl Arrival {
    /// Reads the PROXY header, within the time for the CONNECT. Returns `None` if the socket must be closed.
    pub(super) async fn read_proxy_header(&mut self, place: &mut Place) -> Option<()> {
        let timer = async {
            while !(self.signal.wait().await.has(Wake::TIMER) && self.deadline.has_passed()) {}
        };
        let read = tokio::select! {
            biased;
            () = timer => Err("no header arrived in time".to_owned()),
            read = self.socket.read_proxy_header() => read.map_err(|error| error.to_string()),
            () = place.sent_away() => {
                self.displace();
                return None;
            }
        };
        match read {
            Ok(header) => {
                // A connection that ends before its header is a health check, and is not logged.
                let header = header?;
                self.peer = header.source.unwrap_or(self.peer);
                self.proxy_identity = header.common_name;
                Some(())
            }
            Err(why) => {
                self.log(Cause::Refused("no valid PROXY header"), || why);
                counter!("flotte_connects_total", "result" => "proxy").increment(1);
                self.socket.cut();
                None
            }
        }
    }

    /// The client's address, as far as it is known.
    pub(super) fn known_peer(&self) -> SocketAddr {
        let forwarded = self.forwarded.as_deref().and_then(ForwardedFor::client);
        forwarded.unwrap_or(self.peer)
    }

    /// The identity in the client's certificate. With `proxy_identity`, a certificate on the socket is the proxy's own.
    pub(in crate::connection) fn certificate(&self) -> Option<Box<str>> {
        match self.listener.config.proxy_identity {
            true => self.proxy_identity.clone(),
            false => self.socket.peer(),
        }
    }
}
