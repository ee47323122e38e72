//! Exit codes. They are part of the public interface: scripts and tests rely on them.

use std::fmt;
use std::process::ExitCode;

/// How a command ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    Done = 0,
    /// The cluster or the broker rejected the request.
    Refused = 1,
    /// The command line is invalid.
    Usage = 2,
    /// `sub -W` or `ctl request` timed out.
    TimedOut = 27,
    /// The configuration is wrong or not safe.
    BadConfiguration = 64,
    /// The broker or node cannot be reached.
    Unreachable = 69,
    /// A port is in use, or binding it is not permitted.
    CannotBind = 71,
    /// The data directory is locked, foreign or corrupt.
    DataDirectory = 73,
    /// The disk failed, so written data may be lost.
    DiskFailed = 74,
}

impl Exit {
    pub const ALL: &[Self] = &[
        Self::Done,
        Self::Refused,
        Self::Usage,
        Self::TimedOut,
        Self::BadConfiguration,
        Self::Unreachable,
        Self::CannotBind,
        Self::DataDirectory,
        Self::DiskFailed,
    ];

    pub const fn code(self) -> u8 {
        self as u8
    }

    /// The variant for a numeric exit code, if the code is known.
    pub fn from_code(code: i32) -> Option<Self> {
        Self::ALL
            .iter()
            .copied()
            .find(|exit| i32::from(exit.code()) == code)
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit.code())
    }
}

/// An error that ends a command. It is printed, and the process exits with its code.
pub trait Failure: fmt::Display {
    fn exit(&self) -> Exit;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_are_those_that_scripts_rely_on() {
        let codes: Vec<u8> = Exit::ALL.iter().map(|exit| exit.code()).collect();
        assert_eq!(codes, [0, 1, 2, 27, 64, 69, 71, 73, 74]);
        assert_eq!(Exit::from_code(73), Some(Exit::DataDirectory));
        assert_eq!(Exit::from_code(3), None);
    }
}
