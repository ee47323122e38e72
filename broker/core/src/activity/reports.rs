//! The queue between connections and the task that publishes `$SYS/brokers/NODE/clients/ID/...`. A connection never waits for it.

use std::net::IpAddr;
use std::sync::Arc;

use flotte_mqtt::{ClientId, Version};
use metrics::counter;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

/// The memory for reports that wait.
const BYTES_MAX: usize = 16 << 20;
/// What a report takes without its texts.
const REPORT_BYTES: usize = 256;

/// A connection that began or ended.
#[derive(Debug, Clone)]
pub struct Report {
    pub client: ClientId,
    pub username: Option<Arc<str>>,
    pub ip: Option<IpAddr>,
    /// The port of the listener; 0 for a unix socket.
    pub listener_port: u16,
    pub version: Version,
    pub connected_at_ms: u64,
    pub change: Change,
}

/// What happened to the connection.
#[derive(Debug, Clone, Copy)]
pub enum Change {
    Connected {
        keep_alive_s: u16,
        clean_start: bool,
        expiry_s: u32,
    },
    Disconnected {
        /// In the words of EMQX.
        reason: &'static str,
        at_ms: u64,
    },
}

/// The queue of reports.
#[derive(Debug)]
pub struct Reports {
    capacity: Arc<Semaphore>,
    sender: mpsc::Sender<(Report, OwnedSemaphorePermit)>,
    receiver: tokio::sync::Mutex<mpsc::Receiver<(Report, OwnedSemaphorePermit)>>,
}

impl Default for Reports {
    fn default() -> Reports {
        let (sender, receiver) = mpsc::channel(BYTES_MAX / REPORT_BYTES);
        Reports {
            capacity: Arc::new(Semaphore::new(BYTES_MAX)),
            sender,
            receiver: receiver.into(),
        }
    }
}

impl Reports {
    /// Queues a report. Drops and counts it if the queue is full.
    pub fn report(&self, report: Report) {
        let texts = report.client.as_str().len() + report.username.as_deref().map_or(0, str::len);
        let bytes = u32::try_from(REPORT_BYTES + texts).unwrap_or(u32::MAX);
        let capacity = Arc::clone(&self.capacity).try_acquire_many_owned(bytes);
        if !capacity.is_ok_and(|capacity| self.sender.try_send((report, capacity)).is_ok()) {
            counter!("flotte_sys_events_dropped_total").increment(1);
        }
    }

    /// Waits for the oldest report.
    pub async fn next(&self) -> Option<Report> {
        let (report, _budget) = self.receiver.lock().await.recv().await?;
        Some(report)
    }
}
