//! `flotte ctl backup`: downloads a backup and verifies it on the way. The file gets its name only when it is complete.

pub(crate) mod restore;
pub(crate) mod transfer;

use std::fs::{File, Permissions};
use std::io::{self, IsTerminal as _, Read as _, Seek as _, Write};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use clap::Args;
use flotte_api::Exit;
use flotte_api::backup::Backup;
use flotte_cluster_backup::{FileError, Verifier};
use rustix::fs::{AtFlags, CWD, linkat};
use serde_json::json;

use super::backup::transfer::{
    PIECE_BYTES, Progress, STANDARD, file_error, size, summary, watched,
};
use super::http::{Api, CtlError};
use super::{pretty, write};

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// The file to write; it replaces an existing one. With `-` the backup goes to stdout, and the summary to stderr.
    file: PathBuf,
}

impl Arguments {
    /// Whether the backup itself goes to stdout.
    pub fn takes_stdout(&self) -> bool {
        self.file == Path::new(STANDARD)
    }

    pub fn run(self, api: &Api, json: bool) -> Result<Exit, CtlError> {
        let shown = |backup: Backup| match json {
            true => pretty(&json!(backup)),
            false => summary(&backup),
        };
        if !self.takes_stdout() {
            write(&shown(to_file(api, &self.file)?))?;
            return Ok(Exit::Done);
        }
        if io::stdout().is_terminal() {
            let reason = "a terminal would damage the backup: redirect the output to a file, and run `kubectl exec` without -t";
            return Err(file_error("stdout", reason, Exit::Usage));
        }
        let out = &mut io::stdout().lock();
        let backup = watched(&api.target(), |progress| {
            download(api, "stdout", out, progress)
        })?;
        let _ = io::stderr().write_all(shown(backup).as_bytes());
        Ok(Exit::Done)
    }
}

/// Writes to a file without a name, so that nothing stays behind if the process is killed.
fn to_file(api: &Api, path: &Path) -> Result<Backup, CtlError> {
    let name = path.display().to_string();
    let unusable = |reason: String| file_error(&name, reason, Exit::Usage);
    let is_special = path.symlink_metadata().is_ok_and(|found| !found.is_file());
    if is_special || name.ends_with('/') {
        let reason = "this is not a regular file: name a file, or use `-` for stdout";
        return Err(unusable(reason.into()));
    }
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    let dir = dir.unwrap_or(Path::new("."));
    let mut file = tempfile::tempfile_in(dir).map_err(|error| {
        let (dir, kind) = (dir.display(), error.kind());
        unusable(format!(
            "no file can be created in {dir} ({kind}): choose another directory, or use `-` for stdout"
        ))
    })?;
    let backup = watched(&api.target(), |progress| {
        download(api, &name, &mut file, progress)
    })?;
    give_name(&mut file, dir, path).map_err(|error| unwritten(&name, &error))?;
    Ok(backup)
}

fn give_name(file: &mut File, dir: &Path, path: &Path) -> io::Result<()> {
    file.set_permissions(Permissions::from_mode(0o600))?;
    file.sync_all()?;
    let open = format!("/proc/self/fd/{}", file.as_raw_fd());
    let link = |name: &Path| Ok(linkat(CWD, &open, CWD, name, AtFlags::SYMLINK_FOLLOW)?);
    let named = match tempfile::Builder::new().make_in(dir, link) {
        Ok(linked) => linked.into_temp_path(),
        // Some file systems, such as NFS, cannot link a file that has no name.
        Err(_) => {
            let mut copy = tempfile::NamedTempFile::new_in(dir)?;
            file.rewind()?;
            io::copy(file, copy.as_file_mut())?;
            copy.as_file().sync_all()?;
            copy.into_temp_path()
        }
    };
    named.persist(path)?;
    File::open(dir)?.sync_all()
}

fn download(
    api: &Api,
    name: &str,
    out: &mut dyn Write,
    progress: &Progress,
) -> Result<Backup, CtlError> {
    let mut body = api.stream("GET", "/backup", None)?;
    let (mut verifier, mut piece, mut total) = (Verifier::default(), vec![0; PIECE_BYTES], 0);
    // A broken connection shows below, as a file without its end.
    while let Ok(bytes @ 1..) = body.read(&mut piece) {
        let piece = &piece[..bytes];
        verifier.push(piece).map_err(|error| match error {
            FileError::Failed(_) => CtlError::Refused(error.to_string()),
            _ => api.unexpected(&error),
        })?;
        let written = out.write_all(piece).and_then(|()| out.flush());
        written.map_err(|error| unwritten(name, &error))?;
        total += bytes as u64;
        progress.report(format!("written {}", size(total)));
    }
    let contents = verifier.finish().map_err(|_| CtlError::Unreachable {
        url: api.target(),
        reason: "the connection ended before the backup was complete: see the log of the node, then try again".into(),
    })?;
    Ok((&contents).into())
}

fn unwritten(name: &str, error: &io::Error) -> CtlError {
    let reason = format!("the backup cannot be written: {error}");
    file_error(name, reason, Exit::DiskFailed)
}
