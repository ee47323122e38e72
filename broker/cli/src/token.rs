//! `flotte token new | list | revoke`: edits the tokens file of the admin port. The file gets only the hash of a token. It is
//! replaced atomically, and all other lines stay unchanged.

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use clap::Subcommand;
use flotte_api::output::{note, print};
use flotte_api::{Exit, Failure};
use flotte_auth::admin::tokens::{BadLine, Entry, FILE_BYTES_MAX, Name, Role, Tokens};

use super::ctl::Table;
use super::edited_file::{EditedFile, FileError};
use super::written;

/// Lets people and secret scanners recognize a token.
const PREFIX: &str = "flt_";
/// The first line of a file that would otherwise be empty. A node ignores an empty file, because its writer may have failed.
const HEADING: &str =
    "# Tokens of the admin port: NAME ROLE HASH [EXPIRY]. Change them with `flotte token`.\n";
const LIFETIME_MAX: Duration = Duration::from_secs(100 * 366 * 86_400);

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create a token and print it. It cannot be shown again.
    New {
        /// The file that `admin.tokens_file` names. A missing file is created, readable only by its owner.
        file: PathBuf,
        /// The name of the token in the audit log, such as the person or program that holds it.
        name: Name,
        /// viewer (may read), publisher (may only publish and ask devices) or operator (may also change, back up and restore).
        #[arg(long)]
        role: Role,
        /// How long the token is valid, such as 12h or 90d. Default: until it is revoked.
        #[arg(long, value_name = "TIME", value_parser = lifetime)]
        expires_in: Option<Duration>,
    },
    /// List the name, role and expiry of each token.
    List {
        /// The tokens file.
        file: PathBuf,
    },
    /// Remove a token. A node that watches the file refuses the token within seconds.
    Revoke {
        /// The tokens file.
        file: PathBuf,
        /// The name of the token.
        name: Name,
    },
}

/// Why a command failed. The file then has the same tokens as before.
#[derive(Debug, thiserror::Error)]
pub enum TokenError {
    #[error("{0:?} does not exist: `flotte token new` creates it")]
    NoFile(PathBuf),
    #[error("{0:?}: {1}")]
    Damaged(PathBuf, BadLine),
    #[error("{0:?} already has a token `{1}`: choose another name, or revoke that token first")]
    Exists(PathBuf, Name),
    #[error("{0:?} has no token `{1}`: `flotte token list` shows the names")]
    Unknown(PathBuf, Name),
    #[error("{0:?} would be larger than {FILE_BYTES_MAX} bytes: revoke unused tokens first")]
    Full(PathBuf),
    #[error("the token cannot be printed, so it was not added: {0}")]
    Output(#[source] io::Error),
    #[error(transparent)]
    File(#[from] FileError),
}

impl Failure for TokenError {
    fn exit(&self) -> Exit {
        match self {
            Self::Damaged(..) => Exit::BadConfiguration,
            Self::NoFile(_) | Self::Exists(..) | Self::Unknown(..) | Self::Full(_) => Exit::Refused,
            Self::Output(_) | Self::File(_) => Exit::DiskFailed,
        }
    }
}

impl Command {
    /// Runs the subcommand.
    pub fn run(self) -> Result<Exit, TokenError> {
        match self {
            Self::New {
                file,
                name,
                role,
                expires_in,
            } => {
                let token = PREFIX.to_owned() + &URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>());
                let expires = expires_in.map(|lifetime| SystemTime::now() + lifetime);
                let entry = Entry::new(name, role, &token, expires);
                add(&file, &entry, || print(&format!("{token}\n")))?;
                note(format_args!(
                    "{} is added; its token cannot be shown again",
                    entry.name
                ));
            }
            Self::List { file } | Self::Revoke { file, .. }
                if matches!(file.try_exists(), Ok(false)) =>
            {
                return Err(TokenError::NoFile(file));
            }
            Self::List { file } => return Ok(written(print(&list(&file)?))),
            Self::Revoke { file, name } => {
                revoke(&file, &name)?;
                note(format_args!("{name} is revoked"));
            }
        }
        Ok(Exit::Done)
    }
}

fn lifetime(text: &str) -> Result<Duration, &'static str> {
    let lifetime = humantime::parse_duration(text).ok();
    let allowed = Duration::from_secs(1)..=LIFETIME_MAX;
    let lifetime = lifetime.filter(|lifetime| allowed.contains(lifetime));
    lifetime.ok_or("expected a time from 1s to 100y, such as 12h or 90d")
}

/// Stores an entry and then calls `show`. If that fails, nobody has the token, and the entry is removed again.
fn add(
    path: &Path,
    entry: &Entry,
    show: impl FnOnce() -> io::Result<()>,
) -> Result<(), TokenError> {
    let (_lock, file) = EditedFile::locked(path, FILE_BYTES_MAX)?;
    if has(path, &file, &entry.name)? {
        return Err(TokenError::Exists(path.into(), entry.name.clone()));
    }
    let before = without(&file.text, &entry.name);
    let after = format!("{before}{entry}\n");
    if after.len() as u64 > FILE_BYTES_MAX {
        return Err(TokenError::Full(path.into()));
    }
    file.replace(&after)?;
    show().or_else(|error| {
        file.replace(&before)?;
        Err(TokenError::Output(error))
    })
}

fn list(path: &Path) -> Result<String, TokenError> {
    let file = EditedFile::read(path, FILE_BYTES_MAX)?;
    let mut table = Table::new(&["NAME", "ROLE", "EXPIRES"]);
    for entry in parse(path, &file)?.entries() {
        let expires = match entry.expires.map(humantime::format_rfc3339_seconds) {
            None => "never".to_owned(),
            Some(end) if entry.has_expired(SystemTime::now()) => format!("{end} (expired)"),
            Some(end) => end.to_string(),
        };
        table.push(vec![
            entry.name.to_string(),
            entry.role.to_string(),
            expires,
        ]);
    }
    Ok(table.text())
}

fn revoke(path: &Path, name: &Name) -> Result<(), TokenError> {
    let (_lock, file) = EditedFile::locked(path, FILE_BYTES_MAX)?;
    if !has(path, &file, name)? {
        return Err(TokenError::Unknown(path.into(), name.clone()));
    }
    Ok(file.replace(&without(&file.text, name))?)
}

/// A damaged file is never changed: a node would not apply the change.
fn parse(path: &Path, file: &EditedFile) -> Result<Tokens, TokenError> {
    Tokens::parse(&file.text).map_err(|line| TokenError::Damaged(path.into(), line))
}

fn has(path: &Path, file: &EditedFile, name: &Name) -> Result<bool, TokenError> {
    let tokens = parse(path, file)?;
    Ok(tokens.entries().iter().any(|entry| entry.name == *name))
}

/// The text without the line of this token. It is never empty, and ends with a line break.
fn without(text: &str, name: &Name) -> String {
    let stays = |line: &&str| !line.parse().is_ok_and(|entry: Entry| entry.name == *name);
    let text: String = text
        .lines()
        .filter(stays)
        .flat_map(|line| [line, "\n"])
        .collect();
    match text.trim().is_empty() {
        true => HEADING.to_owned(),
        false => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(name: &str) -> Entry {
        Entry::new(name.parse().unwrap(), Role::Viewer, name, None)
    }

    fn file(text: &str) -> tempfile::NamedTempFile {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        file
    }

    #[test]
    fn revoking_the_last_token_leaves_a_file_that_is_not_empty() {
        let file = file(&format!("\u{feff}{}\r\n\r\n", entry("ci")));
        revoke(file.path(), &entry("ci").name).unwrap();
        assert_eq!(std::fs::read_to_string(&file).unwrap(), HEADING);
    }

    #[test]
    fn a_failed_command_leaves_the_file_as_it_was() {
        let text = format!("# ours\n{}\n", entry("ci"));
        let file = file(&text);
        let full = || Err(io::ErrorKind::StorageFull.into());
        let unprinted = add(file.path(), &entry("new"), full);
        assert!(matches!(unprinted, Err(TokenError::Output(_))));
        let twice = add(file.path(), &entry("ci"), || Ok(()));
        assert!(matches!(twice, Err(TokenError::Exists(..))));
        let unknown = revoke(file.path(), &entry("c").name);
        assert!(matches!(unknown, Err(TokenError::Unknown(..))));
        assert_eq!(std::fs::read_to_string(&file).unwrap(), text);
    }

    #[test]
    fn a_file_of_another_kind_is_not_changed() {
        let file = file("ann:hash\n");
        let error = add(file.path(), &entry("ci"), || Ok(())).unwrap_err();
        assert!(error.to_string().contains("line 1"), "{error}");
        assert_eq!(std::fs::read_to_string(&file).unwrap(), "ann:hash\n");
    }

    #[test]
    fn concurrent_runs_lose_no_token() {
        let file = file("");
        std::thread::scope(|scope| {
            for number in 0..10 {
                let (path, entry) = (file.path(), entry(&format!("t{number}")));
                scope.spawn(move || add(path, &entry, || Ok(())).unwrap());
            }
        });
        assert_eq!(list(file.path()).unwrap().matches("viewer").count(), 10);
    }
}
