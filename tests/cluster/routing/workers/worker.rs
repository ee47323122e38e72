//! A worker. A task serves its connection, and records what it gets.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use flotte_tests::wire::prop;
use flotte_tests::{Client, Received, connect, pingreq, props, puback, pubcomp, pubrec};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, interval, sleep_until};

use super::plan::{Kind, Speed};
use super::run::LIMIT;
use crate::common::{numbers, reconnect};

const PUBREL: u8 = 6;
/// The default of `session.inflight_max`.
const WINDOW_MAX: u16 = 1_024;

/// What a worker has seen, over all its connections.
#[derive(Debug, Default)]
pub struct Record {
    /// The jobs in the order of their arrival, without the repeats of QoS 2 that the protocol hides.
    pub got: Vec<u64>,
    pub acknowledged: BTreeSet<u64>,
    /// The packet id, QoS and number of each job that this connection has not acknowledged.
    pub open: VecDeque<(u16, u8, u64)>,
    /// The QoS 2 ids that wait for PUBREL. They are part of the session.
    unreleased: BTreeSet<u16>,
}

pub struct Worker {
    pub id: String,
    pub kind: Kind,
    /// The node of its connection.
    pub node: Option<usize>,
    pub speed: watch::Sender<Speed>,
    has_returned: bool,
    record: Arc<Mutex<Record>>,
    task: Option<JoinHandle<()>>,
}

impl Worker {
    pub fn new(id: String, kind: Kind, speed: Speed) -> Worker {
        Worker {
            id,
            kind,
            node: None,
            has_returned: false,
            speed: watch::Sender::new(speed),
            record: Arc::default(),
            task: None,
        }
    }

    pub fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock().unwrap()
    }

    pub async fn connect(
        &mut self,
        (node, address): (usize, SocketAddr),
        filters: &[String],
        qos: u8,
    ) {
        let (mut packet, mut limits) = (
            connect(&self.id).keep_alive(self.kind.keep_alive_s),
            props(),
        );
        if self.kind.is_durable {
            (packet, limits) = (packet.resume(), limits.u32(prop::SESSION_EXPIRY, 3_600));
        }
        if let Some(count) = self.kind.receive_maximum {
            limits = limits.u16(prop::RECEIVE_MAXIMUM, count);
        }
        if self.kind.version.is_v5() {
            packet = packet.props(limits);
        }
        let mut client = reconnect(address, self.kind.version, packet).await;
        client.patience = LIMIT;
        self.cut().await;
        self.has_returned = client.session_present();
        if !self.has_returned {
            self.record().unreleased.clear();
            for filter in filters {
                client.subscribe(filter, qos).await;
            }
        }
        let (record, speed) = (Arc::clone(&self.record), self.speed.subscribe());
        self.task = Some(tokio::spawn(async move {
            drop(serve(client, &record, speed).await)
        }));
        self.node = Some(node);
    }

    pub async fn cut(&mut self) {
        if let Some(task) = self.task.take() {
            task.abort();
            assert!(!task.await.is_err_and(|error| error.is_panic()));
        }
        self.record().open.clear();
        self.node = None;
    }

    /// Whether its session may hold jobs that an earlier connection had room for.
    pub fn may_be_behind(&self) -> bool {
        self.node.is_none() || self.has_returned && *self.speed.borrow() != Speed::Fast
    }

    /// The most jobs that can be on their way to it.
    pub fn free_capacity(&self) -> usize {
        let window = usize::from(
            self.kind
                .receive_maximum
                .unwrap_or(u16::MAX)
                .min(WINDOW_MAX),
        );
        match *self.speed.borrow() {
            Speed::Hung if !self.has_returned => window - self.record().open.len(),
            _ => window,
        }
    }

    /// Whether its node has closed the connection.
    pub fn was_closed(&self) -> bool {
        self.task.as_ref().is_some_and(JoinHandle::is_finished)
    }
}

impl Record {
    fn handle_job(&mut self, packet: Received) {
        let (id, qos, job) = (packet.packet_id(), packet.qos(), numbers(&[packet])[0]);
        if qos < 2 || self.unreleased.insert(id) {
            self.got.push(job);
        }
        self.open.push_back((id, qos, job));
    }

    fn finish_job(&mut self) -> (u16, u8) {
        let (id, qos, job) = self.open.pop_front().unwrap();
        self.acknowledged.insert(job);
        (id, qos)
    }
}

async fn serve(
    mut client: Client,
    record: &Mutex<Record>,
    mut speed: watch::Receiver<Speed>,
) -> io::Result<()> {
    let (mut pings, mut finished) = (interval(Duration::from_secs(1)), Instant::now());
    let record = || record.lock().unwrap();
    loop {
        let now = *speed.borrow_and_update();
        let works = now != Speed::Hung && !record().open.is_empty();
        let work = async move {
            if let Speed::Slow(ms) = now {
                sleep_until(finished + Duration::from_millis(ms)).await;
            }
        };
        tokio::select! {
            packet = client.next_or_end() => match packet {
                Ok(Some(packet)) if packet.is_publish() => record().handle_job(packet),
                Ok(Some(packet)) if packet.kind() == PUBREL => {
                    record().unreleased.remove(&packet.packet_id());
                    client.try_send(pubcomp(packet.packet_id())).await?;
                }
                Ok(Some(_)) => {}
                Ok(None) | Err(_) => return Ok(()),
            },
            () = work, if works => {
                let (id, qos) = record().finish_job();
                client.try_send(if qos == 1 { puback(id) } else { pubrec(id) }).await?;
                finished = Instant::now();
            }
            _ = pings.tick() => client.try_send(pingreq()).await?,
            changed = speed.changed() => changed.map_err(io::Error::other)?,
        }
    }
}
