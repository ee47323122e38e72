//! A blocking client, for loads that run sequential steps in each of many threads.

use std::net::SocketAddr;
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};

use crate::client::Client;
use crate::link::Transport;
use crate::wire::{self, Packet, Session};

const READ_BYTES: usize = 256 << 10;
/// Timeout for a response from the broker.
pub const SILENCE_MAX: Duration = Duration::from_secs(10);

pub struct Lane {
    client: Client,
    buffer: Vec<u8>,
    received: Vec<u8>,
    /// Bytes of `received` that are already decoded.
    used: usize,
}

impl Lane {
    /// Connects and waits for CONNACK. `number` spreads connections over source addresses.
    pub fn connect(
        addr: SocketAddr,
        (number, name): (u32, &str),
        session: Session,
        transport: &Transport,
    ) -> anyhow::Result<Self> {
        let mut client = Client::connect(addr, number, transport)?;
        client.stream.set_nonblocking(false)?;
        client.stream.set_read_timeout(Some(SILENCE_MAX))?;
        wire::write_connect(&mut client.output, name, session);
        let mut lane = Self {
            client,
            buffer: vec![0; READ_BYTES],
            received: Vec::new(),
            used: 0,
        };
        let answer = lane.next()?;
        ensure!(answer == Packet::ConnAck { code: 0 }, "got {answer:?}");
        Ok(lane)
    }

    /// The output buffer. [`Lane::next`] flushes it before blocking.
    pub fn output(&mut self) -> &mut Vec<u8> {
        &mut self.client.output
    }

    /// Returns the next packet. Flushes the output before blocking.
    pub fn next(&mut self) -> anyhow::Result<Packet> {
        let begin = Instant::now();
        loop {
            let rest = &self.received[self.used..];
            if let Some((packet, length)) = wire::decode(rest).context("a packet")? {
                let packet = packet.moved(self.used);
                self.used += length;
                return Ok(packet);
            }
            self.client.flush()?;
            ensure!(begin.elapsed() < SILENCE_MAX, "no answer");
            let bytes = self.client.read(&mut self.buffer)?;
            self.received.drain(..self.used);
            self.used = 0;
            self.received.extend_from_slice(&self.buffer[..bytes]);
        }
    }

    /// The bytes that a range in the last packet refers to.
    pub fn bytes(&self, range: Range<usize>) -> &[u8] {
        &self.received[range]
    }

    /// Sends DISCONNECT, and waits until the broker has closed the connection.
    pub fn leave(mut self) -> anyhow::Result<()> {
        wire::write_disconnect(&mut self.client.output);
        self.client.flush()?;
        let begin = Instant::now();
        while self.client.read(&mut self.buffer).is_ok() {
            ensure!(begin.elapsed() < SILENCE_MAX, "DISCONNECT was ignored");
        }
        Ok(())
    }
}
