//! Creates the directories of a node. A new directory survives a power cut only after its parent has been synced. The directories
//! hold client messages, so only their owner may access them.

use std::fs::{DirBuilder, File, Permissions, create_dir, rename, set_permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::Path;

use crate::descriptors::retry_on_shortage;

/// Access only for the user that the node runs as.
const MODE: u32 = 0o700;

/// Creates a private directory. Missing ancestors get the default mode. The parent of each new directory is synced. An existing
/// directory keeps its mode, because its owner may have widened it on purpose.
pub fn create(dir: &Path) -> io::Result<()> {
    create_by(dir, &|dir| {
        DirBuilder::new().mode(MODE).create(dir)?;
        // The umask may have cleared bits. Change the mode only in that case, because some mounts reject mode changes.
        let mode = dir.metadata()?.permissions().mode();
        match mode & MODE == MODE {
            true => Ok(()),
            false => set_permissions(dir, Permissions::from_mode(MODE)),
        }
    })
}

fn create_by(dir: &Path, make: &dyn Fn(&Path) -> io::Result<()>) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    let parent = match dir.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    create_by(parent, &|dir| create_dir(dir))?;
    match make(dir) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists && dir.is_dir() => {}
        made => made?,
    }
    sync(parent)
}

/// Replaces a small file in `dir` durably. After a crash, the file has either its old or its new content.
pub fn write(dir: &Path, name: &str, text: &str) -> io::Result<()> {
    let new = dir.join(format!("{name}.new"));
    let mut file = File::create(&new)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    rename(new, dir.join(name))?;
    sync(dir)
}

/// Makes new names in a directory durable.
pub fn sync(dir: &Path) -> io::Result<()> {
    retry_on_shortage(|| File::open(dir))?.sync_all()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn missing_parents_are_created_and_existing_content_stays() {
        let dir = tempfile::tempdir().unwrap();
        let deep = dir.path().join("a/b/c");
        create(&deep).unwrap();
        let mode = |dir: &Path| dir.metadata().unwrap().permissions().mode() & 0o777;
        assert_eq!(mode(&deep), 0o700);
        set_permissions(&deep, Permissions::from_mode(0o750)).unwrap();
        std::fs::write(deep.join("kept"), "x").unwrap();
        create(&deep).unwrap();
        assert!(deep.join("kept").exists());
        assert_eq!(mode(&deep), 0o750, "the mode is unchanged");
        assert!(
            create(&deep.join("kept/d")).is_err(),
            "a file is in the way"
        );
    }
}
