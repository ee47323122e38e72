//! A lane is a durable session that no client can open. Its client id is `$sink/NAME/ID/NUMBER`.

use std::fmt;

pub const PREFIX: &str = "$sink/";
const DEAD: &str = "dead";

/// The parts of a lane's client id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LaneId<'a> {
    pub sink: &'a str,
    pub(crate) id: u64,
    /// `None` for the lane of the dead letters.
    pub number: Option<u32>,
}

impl<'a> LaneId<'a> {
    /// Accepts only the exact form, because clients of earlier releases may have ids that begin with [`PREFIX`].
    #[inline]
    pub fn parse(client: &'a [u8]) -> Option<Self> {
        let (sink, rest) = str::from_utf8(client.strip_prefix(PREFIX.as_bytes())?)
            .ok()?
            .split_once('/')?;
        let (id, number) = rest.split_once('/').filter(|(id, _)| id.len() == 16)?;
        let number = if number == DEAD {
            None
        } else {
            Some(number.parse().ok()?)
        };
        Some(Self {
            sink,
            id: u64::from_str_radix(id, 16).ok()?,
            number,
        })
    }

    #[inline]
    pub fn fits(client: &[u8]) -> bool {
        client.starts_with(PREFIX.as_bytes()) && LaneId::parse(client).is_some()
    }

    pub fn is_dead(client: &[u8]) -> bool {
        LaneId::parse(client).is_some_and(|id| id.number.is_none())
    }

    /// The last level of the client id.
    pub fn label(self) -> String {
        self.number.map_or(DEAD.into(), |number| number.to_string())
    }
}

impl fmt::Display for LaneId<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            out,
            "{PREFIX}{}/{:016x}/{}",
            self.sink,
            self.id,
            self.label()
        )
    }
}
