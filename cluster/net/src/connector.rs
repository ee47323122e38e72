//! Opens the socket to another node for the gRPC client, with TLS if it is configured.

use std::task::{Context, Poll};

use flotte_cluster_process::tls::Tls;
use futures::future::BoxFuture;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use tonic::codegen::StdError;
use tonic::transport::Uri;
use tower_service::Service;

use super::tls::{self, Stream, explain, looks_plain};
use super::{Names, NetConfig};

#[derive(Clone)]
pub(super) struct Connector {
    tcp: HttpConnector<Names>,
    tls: Option<Tls>,
}

impl Connector {
    pub fn new(config: &NetConfig) -> Self {
        let mut tcp = HttpConnector::new_with_resolver(config.names.clone());
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(config.connect_timeout));
        let tls = config.tls.clone();
        Connector { tcp, tls }
    }

    pub async fn open(mut self, to: Uri) -> Result<Stream, StdError> {
        if let Some(tls) = &self.tls {
            let socket = self.tcp.call(to.clone()).await?.into_inner();
            match tls::connect(tls, socket).await {
                // A refused certificate causes no fallback, so that the operator notices it before plain connections end.
                Err(error) if tls.allows_plain && looks_plain(&error) => {}
                result => return result.map_err(|error| explain(&error).into()),
            }
        }
        Ok(Stream::plain(self.tcp.call(to).await?.into_inner()))
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Stream>;
    type Error = StdError;
    type Future = BoxFuture<'static, Result<Self::Response, StdError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), StdError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, to: Uri) -> Self::Future {
        let opened = self.clone().open(to);
        Box::pin(async { opened.await.map(TokioIo::new) })
    }
}
