//! Runs the [`Table`] on a connection to this node. The connection begins with the first request.

use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use flotte_client::{Connection, Error};
use flotte_core::connection::{Bridging, Workers};
use flotte_core::state::{INBOX_PREFIX, Shared};
use flotte_mqtt::packet::{
    Connect, Packet, PubAck, Publish, RetainHandling, Subscribe, SubscribeOptions, Unsubscribe,
};
use flotte_mqtt::property::Properties;
use flotte_mqtt::reason::ReasonCode;
use flotte_mqtt::{ByteStr, PacketId, QoS, Version};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio::time::{interval, sleep};
use tracing::debug;

use crate::matcher::Matcher;
use crate::table::{Change, Table};

/// The size of the filters in one packet, and the room for the rest of it.
const FILTERS_BYTES_MAX: usize = 32 << 10;
const HEADER_BYTES: usize = 8;
/// How often idle subscriptions are checked.
const CHECK_EVERY: Duration = Duration::from_secs(5);
/// At a stop, the requests have this long to write their responses.
const LAST_WORDS: Duration = Duration::from_millis(100);

/// Receives the answers for all requests of a node.
pub struct Inbox {
    shared: Arc<Shared>,
    /// Unset until the node serves.
    workers: OnceLock<Weak<Workers>>,
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Default)]
struct State {
    /// Each request gets at most two events.
    table: Table<mpsc::Sender<Event>>,
    /// The number of all requests so far, and of the open ones.
    count: u64,
    waiting: usize,
    is_running: bool,
    is_closed: bool,
}

enum Event {
    Subscribed,
    Answer(Publish),
}

/// Why a request cannot wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error(
        "another request waits on this response topic, and the same message could answer it: give each its own id or topic"
    )]
    InUse,
    #[error(
        "this node stops, or has no lease or no quorum: ask another node, and see `flotte ctl status`"
    )]
    NotServing,
}

/// The place of one request in the inbox. It is freed on drop.
pub struct Expectation {
    inbox: Arc<Inbox>,
    topic: Arc<str>,
    number: u64,
    is_subscribed: bool,
    strays_before: u64,
    events: mpsc::Receiver<Event>,
}

impl Inbox {
    pub fn new(shared: Arc<Shared>) -> Arc<Self> {
        Arc::new(Self {
            shared,
            workers: OnceLock::new(),
            state: Mutex::default(),
            changed: Notify::new(),
        })
    }

    /// From now on it takes requests.
    pub fn open(&self, workers: &Arc<Workers>) {
        self.workers.get_or_init(|| Arc::downgrade(workers));
    }

    /// Fails all requests, now and later.
    pub async fn close(&self) {
        let had_requests = {
            let mut state = self.state.lock();
            (state.is_closed, state.table) = (true, Table::default());
            state.waiting > 0
        };
        self.changed.notify_one();
        if had_requests {
            sleep(LAST_WORDS).await;
        }
    }

    /// The number of requests that wait.
    pub fn waiting(&self) -> usize {
        self.state.lock().waiting
    }

    /// Subscribes to a topic name for one request.
    pub fn expect(self: &Arc<Self>, topic: &str, matcher: Matcher) -> Result<Expectation, Refusal> {
        let (topic, (sender, events)) = (Arc::from(topic), mpsc::channel(2));
        let mut state = self.state.lock();
        if state.is_closed {
            return Err(Refusal::NotServing);
        }
        let number = state.count;
        let added = state.table.handle_request(&topic, number, matcher, sender);
        let is_subscribed = added.map_err(|_| Refusal::InUse)?;
        state.count += 1;
        state.waiting += 1;
        if !std::mem::replace(&mut state.is_running, true) {
            tokio::spawn(Arc::clone(self).run());
        } else if !is_subscribed {
            self.changed.notify_one();
        }
        Ok(Expectation {
            inbox: Arc::clone(self),
            topic,
            number,
            is_subscribed,
            strays_before: 0,
            events,
        })
    }

    /// If the connection ends, all requests fail. The next one opens a new connection.
    async fn run(self: Arc<Self>) {
        if let Err(error) = self.serve().await {
            debug!(%error, "the connection of the inbox has ended");
        }
        let mut state = self.state.lock();
        (state.is_running, state.table) = (false, Table::default());
    }

    async fn serve(&self) -> Result<(), Error> {
        let mut connection = self.connect().await?;
        let bytes_max = (connection
            .limits()
            .packet_bytes
            .saturating_sub(HEADER_BYTES))
        .min(FILTERS_BYTES_MAX);
        let mut checks = interval(CHECK_EVERY);
        checks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            while let Some(packet) = connection.next_packet()? {
                if let Some(answer) = self.handle(packet) {
                    connection.queue(&answer)?;
                }
            }
            let (change, has_topics) = {
                let mut state = self.state.lock();
                if state.is_closed {
                    return Ok(());
                }
                (
                    state.table.poll_change(bytes_max, Instant::now()),
                    !state.table.is_empty(),
                )
            };
            if let Some(change) = change {
                connection.queue(&packet_of(change))?;
            }
            tokio::select! {
                exchanged = connection.exchange() => exchanged?,
                () = self.changed.notified() => {}
                _ = checks.tick(), if has_topics => {}
            }
        }
    }

    /// It sets no Maximum Packet Size, because a large answer would vanish and look like a timeout.
    async fn connect(&self) -> Result<Connection, Error> {
        let workers = self
            .workers
            .get()
            .and_then(Weak::upgrade)
            .ok_or(Error::Closed)?;
        let bridging = Bridging {
            vacancy: None,
            queue: self.shared.limits.read().queue,
        };
        let socket = workers.connect_own(bridging).await;
        drop(workers);
        let connect = Connect {
            version: Version::V5,
            client_id: text(&format!("{INBOX_PREFIX}{:032x}", rand::random::<u128>())),
            clean_start: true,
            keep_alive_s: 0,
            will: None,
            username: None,
            password: None,
            properties: Properties::new(),
        };
        Connection::open(socket, connect).await
    }

    /// Returns the acknowledgement of a message, also of one for nobody.
    fn handle(&self, packet: Packet) -> Option<Packet> {
        let (table, now) = (&mut self.state.lock().table, Instant::now());
        let reasons = match packet {
            Packet::Publish(message) => {
                for request in table.handle_message(&message, now) {
                    let _ = request.try_send(Event::Answer(message.clone()));
                }
                return Some(PubAck::new(message.packet_id?, ReasonCode::Success).into());
            }
            Packet::SubAck(answer) => answer.reasons,
            Packet::UnsubAck(answer) => answer.reasons,
            _ => return None,
        };
        let grants = Vec::from_iter(reasons.iter().map(|reason| !reason.is_error()));
        for request in table.handle_acknowledged(&grants, now) {
            let _ = request.try_send(Event::Subscribed);
        }
        None
    }
}

impl Expectation {
    /// Resolves when all nodes route the topic to this one (P3), so that no answer can come too early.
    pub async fn subscribed(&mut self) -> Result<(), Refusal> {
        if !self.is_subscribed {
            self.events.recv().await.ok_or(Refusal::NotServing)?;
            self.is_subscribed = true;
        }
        Ok(())
    }

    /// Call it just before the command goes. No earlier message is an answer.
    pub fn begin(&mut self) {
        let table = &mut self.inbox.state.lock().table;
        table.handle_command(&self.topic, self.number);
        self.strays_before = table.strays(&self.topic);
    }

    /// The number of messages on the topic since [`Expectation::begin`] that have answered no request.
    pub fn strays(&self) -> u64 {
        let strays = self.inbox.state.lock().table.strays(&self.topic);
        strays.saturating_sub(self.strays_before)
    }

    /// Waits for the answer, after [`Expectation::begin`].
    pub async fn answer(&mut self) -> Result<Publish, Refusal> {
        match self.events.recv().await {
            Some(Event::Answer(message)) => Ok(message),
            Some(Event::Subscribed) | None => Err(Refusal::NotServing),
        }
    }
}

impl Drop for Expectation {
    fn drop(&mut self) {
        let mut state = self.inbox.state.lock();
        state.waiting -= 1;
        state
            .table
            .handle_end(&self.topic, self.number, Instant::now());
    }
}

fn packet_of(change: Change) -> Packet {
    let packet_id = PacketId::new(1).expect("1 is a packet id");
    let properties = Properties::new();
    // A retained message from before the request is no answer.
    let options = SubscribeOptions {
        retain_handling: RetainHandling::Never,
        ..SubscribeOptions::with_qos(QoS::AtLeastOnce)
    };
    match change {
        Change::Subscribe(topics) => Packet::from(Subscribe {
            packet_id,
            properties,
            filters: topics.iter().map(|topic| (text(topic), options)).collect(),
        }),
        Change::Unsubscribe(topics) => Packet::from(Unsubscribe {
            packet_id,
            properties,
            filters: topics.iter().map(|topic| text(topic)).collect(),
        }),
    }
}

fn text(text: &str) -> ByteStr {
    ByteStr::try_from(text).expect("topic names and ids are valid texts")
}
