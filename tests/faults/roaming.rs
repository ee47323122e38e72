//! A simple client that outlives the faults of its nodes.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use flotte_tests::{Client, Received, Version, connect};
use tokio::time::sleep;

/// How long a client waits for an answer before it tries another node.
const PATIENCE: Duration = Duration::from_secs(1);

/// A client with a durable session that moves on to the next node after any failure.
pub struct Roaming {
    pub client: Client,
    /// The present connection did not exist before this time.
    pub dialed_at: Instant,
    addresses: Vec<SocketAddr>,
    id: String,
}

impl Roaming {
    pub async fn new(addresses: &[SocketAddr], id: String) -> Roaming {
        let mut addresses = addresses.to_vec();
        let (client, dialed_at) = Self::connect(&mut addresses, &id).await;
        Roaming {
            client,
            dialed_at,
            addresses,
            id,
        }
    }

    async fn reconnect(&mut self) {
        (self.client, self.dialed_at) = Self::connect(&mut self.addresses, &self.id).await;
    }

    async fn connect(addresses: &mut [SocketAddr], id: &str) -> (Client, Instant) {
        loop {
            addresses.rotate_left(1);
            let dialed_at = Instant::now();
            if let Ok(mut client) = Client::try_dial(addresses[0], Version::V311).await {
                client.patience = PATIENCE;
                client.try_send(connect(id).resume()).await.ok();
                if matches!(client.next_or_end().await, Ok(Some(answer)) if answer.reason() == 0) {
                    return (client, dialed_at);
                }
            }
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// `None` after a reconnect.
    pub async fn next(&mut self) -> Option<Received> {
        self.client.patience = PATIENCE;
        let packet = self.client.next_or_end().await.ok().flatten();
        if packet.is_none() {
            self.reconnect().await;
        }
        packet
    }
}
