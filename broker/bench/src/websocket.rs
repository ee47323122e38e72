//! The client's side of a WebSocket (RFC 6455). It does no IO, and keeps no buffer for a payload.

use crate::address::Address;
use crate::error::Error;

const RESPONSE_BYTES_MAX: usize = 16 << 10;
/// The bit that marks the last frame of a message.
const FINAL: u8 = 0x80;
const CONTINUATION: u8 = 0;
const BINARY: u8 = 2;
const CLOSE: u8 = 8;
const PING: u8 = 9;
const PONG: u8 = 10;

#[derive(PartialEq, Eq)]
enum State {
    Upgrading,
    Open,
    Closed,
}

pub struct WebSocket {
    state: State,
    /// An incomplete HTTP response, frame header or control frame.
    head: Vec<u8>,
    /// Payload bytes of the current data frame that have not arrived yet.
    left: usize,
    /// The upgrade request and frames, until the caller has taken them.
    output: Vec<u8>,
}

impl WebSocket {
    pub fn new(to: &Address) -> Self {
        // The key guards against caches, and its answer is not checked. So it can be the same each time.
        let request = format!(
            "GET /mqtt HTTP/1.1\r\nHost: {to}\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
             Sec-WebSocket-Key: ZmxvdHRlIGJlbmNoIGtleQ==\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Protocol: mqtt\r\n\r\n"
        );
        Self {
            state: State::Upgrading,
            head: Vec::new(),
            left: 0,
            output: request.into_bytes(),
        }
    }

    pub fn is_closed(&self) -> bool {
        self.state == State::Closed
    }

    /// Consumes `data` once the upgrade is done. Returns the bytes to send, which the caller must remove.
    pub fn frame(&mut self, data: &mut Vec<u8>) -> &mut Vec<u8> {
        if self.state == State::Open && !data.is_empty() {
            write_frame(&mut self.output, BINARY, data);
            data.clear();
        }
        &mut self.output
    }

    /// Appends the payloads in `bytes` to `data`.
    pub fn take(&mut self, mut bytes: &[u8], data: &mut Vec<u8>) -> Result<(), Error> {
        while let Some((&byte, rest)) = bytes.split_first() {
            if self.left > 0 {
                let (payload, rest) = bytes.split_at(self.left.min(bytes.len()));
                data.extend_from_slice(payload);
                self.left -= payload.len();
                bytes = rest;
                continue;
            }
            self.head.push(byte);
            bytes = rest;
            match self.state {
                State::Upgrading => self.take_response()?,
                State::Open => self.take_header()?,
                State::Closed => break,
            }
        }
        Ok(())
    }

    fn take_response(&mut self) -> Result<(), Error> {
        if !self.head.ends_with(b"\r\n\r\n") && self.head.len() < RESPONSE_BYTES_MAX {
            return Ok(());
        }
        let response = std::mem::take(&mut self.head);
        if !response.starts_with(b"HTTP/1.1 101") {
            let response = String::from_utf8_lossy(&response);
            return Err(Error::Refused {
                what: "refused the WebSocket",
                reason: response.lines().next().unwrap_or_default().to_owned(),
            });
        }
        self.state = State::Open;
        Ok(())
    }

    fn take_header(&mut self) -> Result<(), Error> {
        match (self.head[0] & !FINAL, &self.head[1..]) {
            (BINARY | CONTINUATION, &[short @ 0..=125]) => self.left = short.into(),
            (BINARY | CONTINUATION, &[126, high, low]) => {
                self.left = u16::from_be_bytes([high, low]).into();
            }
            (BINARY | CONTINUATION, &[127, _, _, _, _, a, b, c, d]) => {
                self.left = u32::from_be_bytes([a, b, c, d]) as usize;
            }
            (_, []) | (BINARY | CONTINUATION, [126 | 127, ..]) => return Ok(()),
            (PING | PONG, [length @ 0..=125, payload @ ..]) if payload.len() < (*length).into() => {
                return Ok(());
            }
            (PING, [0..=125, payload @ ..]) => write_frame(&mut self.output, PONG, payload),
            (PONG, [0..=125, ..]) => {}
            (CLOSE, _) => self.state = State::Closed,
            _ => {
                let what = format!("a WebSocket frame begins with {:02x?}", self.head);
                return Err(Error::Protocol(what));
            }
        }
        self.head.clear();
        Ok(())
    }
}

fn write_frame(into: &mut Vec<u8>, opcode: u8, payload: &[u8]) {
    const MASKED: u8 = 0x80;
    into.push(FINAL | opcode);
    match payload.len() {
        short @ 0..=125 => into.push(MASKED | short as u8),
        medium @ 126..=0xFFFF => {
            into.push(MASKED | 126);
            into.extend_from_slice(&(medium as u16).to_be_bytes());
        }
        long => {
            into.push(MASKED | 127);
            into.extend_from_slice(&(long as u64).to_be_bytes());
        }
    }
    let mask = rand::random::<u32>().to_be_bytes();
    into.extend_from_slice(&mask);
    let masked = payload.iter().zip(mask.iter().cycle());
    into.extend(masked.map(|(byte, mask)| byte ^ mask));
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const UPGRADED: &[u8] = b"HTTP/1.1 101 Switching Protocols\r\nX: y\r\n\r\n";

    fn websocket() -> WebSocket {
        WebSocket::new(&"n1:80".parse().unwrap())
    }

    /// Takes the only frame of the output, which is short. Returns its first byte and its payload.
    fn unmasked(output: &mut Vec<u8>) -> (u8, Vec<u8>) {
        let frame = std::mem::take(output);
        let masked = frame[6..].iter().zip(frame[2..6].iter().cycle());
        (frame[0], masked.map(|(byte, mask)| byte ^ mask).collect())
    }

    #[test]
    fn data_waits_for_the_upgrade() {
        let (mut ws, mut data) = (websocket(), b"ab".to_vec());
        let request = std::mem::take(ws.frame(&mut data));
        assert!(request.starts_with(b"GET /mqtt HTTP/1.1\r\nHost: n1:80\r\n"));
        assert_eq!(data, b"ab");
        ws.take(UPGRADED, &mut Vec::new()).unwrap();
        assert_eq!(unmasked(ws.frame(&mut data)), (0x82, b"ab".to_vec()));
        assert!(data.is_empty());
    }

    #[test]
    fn fragments_are_joined_and_pings_are_answered() {
        let (mut ws, mut came) = (websocket(), Vec::new());
        ws.output.clear();
        let frames = b"\x02\x03one\x89\x02hi\x80\x7E\x00\x03two\x88\x02\x03\xE8";
        for byte in [UPGRADED, frames].concat().chunks(1) {
            ws.take(byte, &mut came).unwrap();
        }
        assert_eq!(came, b"onetwo");
        assert_eq!(unmasked(&mut ws.output), (0x8A, b"hi".to_vec()));
        assert!(ws.is_closed());
    }

    #[test]
    fn a_refusal_names_its_status() {
        let refusal = websocket().take(b"HTTP/1.1 404 Not Found\r\n\r\n", &mut Vec::new());
        assert!(refusal.unwrap_err().to_string().ends_with("404 Not Found"));
    }
}
