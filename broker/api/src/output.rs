//! Command output: results go to stdout, everything else to stderr. Commands do not treat a closed pipe as a failure.

use std::fmt;
use std::io::{self, IsTerminal as _, Write as _};

use flotte_text::visible::{self, Visible};

/// Writes a result to stdout.
pub fn print(text: &str) -> io::Result<()> {
    print_bytes(text.as_bytes())
}

/// Writes a result that need not be text.
pub fn print_bytes(bytes: &[u8]) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(bytes)?;
    out.flush()
}

/// Writes a payload to stdout. Pipes and files get the raw bytes. A terminal would interpret them, so it gets escaped text.
pub fn print_payload(payload: &[u8]) -> io::Result<()> {
    match io::stdout().is_terminal() {
        true => print(&visible::payload(payload)),
        false => print_bytes(payload),
    }
}

/// Prints one line for the user to stderr. Write errors are ignored.
pub fn note(message: impl fmt::Display) {
    let _ = writeln!(io::stderr().lock(), "{}", Visible(message));
}

/// Quotes a word for a shell, if it needs that.
pub fn shell_word(word: &str) -> String {
    let plain = |char: char| char.is_ascii_alphanumeric() || "-_./:=,@".contains(char);
    if !word.is_empty() && word.chars().all(plain) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', "'\\''"))
    }
}
