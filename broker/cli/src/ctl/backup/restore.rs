//! `flotte ctl restore`: verifies a backup while it uploads it, and follows the restore. It reads the file once, so a pipe works.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, IsTerminal as _, Read};
use std::path::{Path, PathBuf};

use clap::Args;
use flotte_api::Exit;
use flotte_api::backup::{Backup, Items, RestoreLine, RestoreState, Restored};
use flotte_cluster_backup::Verifier;
use serde_json::json;

use super::transfer::{Progress, STANDARD, file_error, items, size, summary, watched};
use crate::ctl::http::{Api, CtlError};
use crate::ctl::{pretty, write};

/// The start of a file is read in pieces of this size, up to the id of the backup.
const START_BYTES: u64 = 4_096;
const AGAIN: &str = "If the restore has begun, clients cannot connect until you repeat the command, or undo it with \
                     `flotte ctl restore --abort`";

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// The file that `flotte ctl backup` wrote, or `-` for stdin.
    #[arg(required_unless_present = "abort")]
    file: Option<PathBuf>,
    /// Only verify the file and show what it holds. This needs no cluster.
    #[arg(long)]
    check: bool,
    /// Restore everything, even if the backup exceeds limits for retained messages, sessions or queues.
    #[arg(long, conflicts_with = "check")]
    over_limits: bool,
    /// Do not add the backup's patterns of device topics to the cluster.
    #[arg(long, conflicts_with_all = ["check", "abort"])]
    without_device_topics: bool,
    /// Undo an interrupted restore: remove what it has loaded, and let clients connect again.
    #[arg(long, conflicts_with_all = ["file", "check", "over_limits"])]
    abort: bool,
}

impl Arguments {
    pub fn run(self, api: &Api, json: bool) -> Result<Exit, CtlError> {
        let (value, text) = watched(&api.target(), |progress| {
            let Some(path) = &self.file else {
                let state = undo(api)?;
                let text = match state.unfinished {
                    true => "the restore is undone, and clients can connect again\n",
                    false => "no restore is unfinished, so nothing was changed\n",
                };
                return Ok((json!(state), text.to_owned()));
            };
            let mut source = Source::open(path, progress)?;
            if self.check {
                let backup = source.verify()?;
                return Ok((json!(backup), summary(&backup) + "the file is complete\n"));
            }
            let restored = restore(api, &mut source, &self)?;
            Ok::<_, CtlError>((json!(restored), show(&restored)))
        })?;
        write(&if json { pretty(&value) } else { text })?;
        Ok(Exit::Done)
    }
}

fn undo(api: &Api) -> Result<RestoreState, CtlError> {
    let answer = api.stream("DELETE", "/restore", None)?;
    serde_json::from_reader(answer).map_err(|error| api.unexpected(&error))
}

fn restore(api: &Api, source: &mut Source<'_>, asked: &Arguments) -> Result<Restored, CtlError> {
    let mut start = Vec::new();
    while source.verifier.id().is_none() {
        // A file that ends too early fails here.
        let read = source.take(START_BYTES).read_to_end(&mut start);
        if source.checked(read)? == 0 {
            break;
        }
    }
    // Ask first, so that a refusal does not come after a long upload.
    let id = source.verifier.id().unwrap_or_default();
    api.stream("GET", &format!("/restore?backup={id:016x}"), None)?;
    let mut path = format!("/restore?over_limits={}", asked.over_limits);
    // Earlier releases refuse a parameter that they do not know.
    if asked.without_device_topics {
        path += "&without_device_topics=true";
    }
    let mut whole = start.as_slice().chain(&mut *source);
    let answer = api.stream("POST", &path, Some(&mut whole));
    let answer = source.failure.take().map_or(answer, Err)?;
    for line in BufReader::new(answer).lines().map_while(Result::ok) {
        match serde_json::from_str(&line).map_err(|error| api.unexpected(&error))? {
            RestoreLine::Percent(done) => source.progress.report(format!("restored {done} %")),
            RestoreLine::Restored(restored) => return Ok(*restored),
            RestoreLine::Error(why) => return Err(CtlError::Refused(format!("{why}. {AGAIN}"))),
        }
    }
    Err(CtlError::Unreachable {
        url: api.target(),
        reason: format!("the connection ended before the restore did. {AGAIN}"),
    })
}

fn show(restored: &Restored) -> String {
    let mut text = format!("restored {}", summary(&restored.backup));
    let left_out = [
        ("expired since the backup", restored.expired),
        (
            "replaced by clients, or of expired sessions",
            restored.skipped,
        ),
    ];
    for (why, some) in left_out {
        if let Some(some) = some.filter(|some| *some != Items::default()) {
            text += &format!("left out, {why}: {}\n", items(some));
        }
    }
    if restored.expired.is_none() {
        text += "an interrupted restore had loaded everything, so what it left out is not known\n";
    }
    for pattern in &restored.patterns_left_out {
        text += &format!("pattern not added: {pattern}\n");
    }
    for note in &restored.user_notes {
        text += &format!("warning: {note}\n");
    }
    for limit in &restored.over_limits {
        text += &format!("over a limit: {limit}\n");
    }
    text
}

/// A backup file that is verified while it is read. A read fails instead of returning damaged bytes or an early end.
struct Source<'a> {
    name: String,
    input: Box<dyn Read>,
    verifier: Verifier,
    bytes: u64,
    /// Why a read has failed.
    failure: Option<CtlError>,
    progress: &'a Progress,
}

impl<'a> Source<'a> {
    fn open(path: &Path, progress: &'a Progress) -> Result<Self, CtlError> {
        let (name, input): (_, Box<dyn Read>) = if path != Path::new(STANDARD) {
            let name = path.display().to_string();
            let file = File::open(path).map_err(|error| unreadable(&name, &error))?;
            (name, Box::new(file))
        } else if io::stdin().is_terminal() {
            let reason = "this is a terminal: redirect the backup into the command, and run `kubectl exec` with -i, without -t";
            return Err(file_error("stdin", reason, Exit::Usage));
        } else {
            ("stdin".to_owned(), Box::new(io::stdin().lock()))
        };
        Ok(Self {
            name,
            input,
            verifier: Verifier::default(),
            bytes: 0,
            failure: None,
            progress,
        })
    }

    /// Reads the whole file.
    fn verify(&mut self) -> Result<Backup, CtlError> {
        let read = io::copy(self, &mut io::sink());
        self.checked(read)?;
        let contents = self.verifier.finish();
        let contents = contents.map_err(|error| file_error(&self.name, error, Exit::Refused))?;
        Ok((&contents).into())
    }

    /// Replaces the error of a read with its reason.
    fn checked<T>(&mut self, read: io::Result<T>) -> Result<T, CtlError> {
        let failure = self.failure.take();
        read.map_err(|error| failure.unwrap_or_else(|| unreadable(&self.name, &error)))
    }

    fn read_verified(&mut self, piece: &mut [u8]) -> Result<usize, CtlError> {
        let read = self.input.read(piece);
        let bytes = read.map_err(|error| unreadable(&self.name, &error))?;
        let verified = match bytes {
            0 if !piece.is_empty() => self.verifier.finish().map(drop),
            _ => self.verifier.push(&piece[..bytes]),
        };
        verified.map_err(|error| file_error(&self.name, error, Exit::Refused))?;
        self.bytes += bytes as u64;
        self.progress.report(format!("read {}", size(self.bytes)));
        Ok(bytes)
    }
}

impl Read for Source<'_> {
    fn read(&mut self, piece: &mut [u8]) -> io::Result<usize> {
        self.read_verified(piece).map_err(|failure| {
            self.failure = Some(failure);
            io::ErrorKind::InvalidData.into()
        })
    }
}

fn unreadable(name: &str, error: &io::Error) -> CtlError {
    let reason = format!("the backup cannot be read: {error}");
    file_error(name, reason, Exit::Usage)
}
