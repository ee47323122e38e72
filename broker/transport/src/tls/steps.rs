//! One step of an unbuffered rustls connection, the same for servers and clients.

use bytes::BytesMut;
use rustls::unbuffered::{
    ConnectionState, EncodeError, EncodeTlsData, EncryptError, UnbufferedStatus, WriteTraffic,
};

use super::session::SessionError;

/// The result of one step of the connection.
pub enum Step {
    /// There is more to do.
    Again,
    /// The handshake waits for the peer.
    Blocked,
    /// All input is processed, and data may be sent.
    Writable,
    /// The peer sends nothing more.
    Ended,
    /// Neither side sends anything more.
    Closed,
}

pub fn step<Data>(
    status: UnbufferedStatus<'_, '_, Data>,
    out: &mut BytesMut,
    data: &mut dyn FnMut(&[u8]),
) -> (usize, Result<Step, rustls::Error>) {
    let UnbufferedStatus { mut discard, state } = status;
    let state = match state {
        Ok(state) => state,
        Err(e) => return (discard, Err(e)),
    };
    let step = match state {
        ConnectionState::ReadTraffic(mut traffic) => loop {
            match traffic.next_record() {
                Some(Ok(record)) => {
                    discard += record.discard;
                    data(record.payload);
                }
                Some(Err(e)) => break Err(e),
                None => break Ok(Step::Again),
            }
        },
        ConnectionState::EncodeTlsData(mut message) => encode(&mut message, out),
        ConnectionState::TransmitTlsData(message) => {
            message.done();
            Ok(Step::Again)
        }
        ConnectionState::BlockedHandshake => Ok(Step::Blocked),
        ConnectionState::WriteTraffic(_) => Ok(Step::Writable),
        ConnectionState::PeerClosed => Ok(Step::Ended),
        ConnectionState::Closed => Ok(Step::Closed),
        // Early data is not offered.
        _ => Err(rustls::Error::General("an unexpected state".to_owned())),
    };
    (discard, step)
}

/// Like [`step`], but expects no input and calls `write` if the connection is writable.
pub fn write_step<Data>(
    status: UnbufferedStatus<'_, '_, Data>,
    out: &mut BytesMut,
    write: &mut dyn FnMut(&mut dyn Traffic, &mut BytesMut) -> Result<(), EncryptError>,
) -> Result<Step, SessionError> {
    match status {
        UnbufferedStatus {
            state: Ok(ConnectionState::WriteTraffic(mut traffic)),
            ..
        } => match write(&mut traffic, out) {
            Ok(()) => Ok(Step::Writable),
            Err(EncryptError::EncryptExhausted) => Err(SessionError::UsedUp),
            Err(EncryptError::InsufficientSize(_)) => Err(SessionError::NotOpen),
        },
        status => Ok(step(status, out, &mut |_| ()).1?),
    }
}

fn encode<Data>(
    message: &mut EncodeTlsData<'_, Data>,
    out: &mut BytesMut,
) -> Result<Step, rustls::Error> {
    let encoded = fill(out, 4 << 10, |out| {
        message.encode(out).map_err(|e| match e {
            EncodeError::InsufficientSize(e) => EncryptError::InsufficientSize(e),
            EncodeError::AlreadyEncoded => EncryptError::EncryptExhausted,
        })
    });
    match encoded {
        Ok(()) => Ok(Step::Again),
        Err(e) => Err(rustls::Error::General(e.to_string())),
    }
}

/// The write operations common to server and client connections.
pub trait Traffic {
    fn encrypt(&mut self, plain: &[u8], out: &mut [u8]) -> Result<usize, EncryptError>;
    fn queue_close_notify(&mut self, out: &mut [u8]) -> Result<usize, EncryptError>;
}

impl<Data> Traffic for WriteTraffic<'_, Data> {
    fn encrypt(&mut self, plain: &[u8], out: &mut [u8]) -> Result<usize, EncryptError> {
        WriteTraffic::encrypt(self, plain, out)
    }

    fn queue_close_notify(&mut self, out: &mut [u8]) -> Result<usize, EncryptError> {
        WriteTraffic::queue_close_notify(self, out)
    }
}

/// Lets `write` append to `out`. Offers `guess` bytes first, and retries once with the size that `write` requires.
pub fn fill(
    out: &mut BytesMut,
    guess: usize,
    mut write: impl FnMut(&mut [u8]) -> Result<usize, EncryptError>,
) -> Result<(), EncryptError> {
    let start = out.len();
    let mut capacity = guess;
    for _ in 0..2 {
        out.resize(start + capacity, 0);
        match write(&mut out[start..]) {
            Ok(written) => {
                out.truncate(start + written);
                return Ok(());
            }
            Err(EncryptError::InsufficientSize(e)) => capacity = e.required_size,
            Err(e) => {
                out.truncate(start);
                return Err(e);
            }
        }
    }
    out.truncate(start);
    Err(EncryptError::EncryptExhausted)
}
