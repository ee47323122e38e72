//! Cleans up after a test process, even if it crashes. A shell waits for EOF on its input, kills the remaining brokers, and
//! removes the temporary directory, namespaces and bridges. A shared cluster may still run when the last test ends.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, OnceLock, PoisonError};

/// Reads `+ PID`, `- PID`, `namespace NAME`, `bridge NAME` and `volume PATH` lines; at the end of its input kills the
/// processes left and removes the rest and directory `$1`.
const SCRIPT: &str = r#"
trap '' INT TERM HUP
alive=' '
namespaces=' '
bridges=' '
volumes=' '
while read -r sign what; do
    case "$sign" in
        namespace) namespaces="$namespaces $what" ;;
        bridge) bridges="$bridges $what" ;;
        volume) volumes="$what $volumes" ;;
        +) alive="$alive$what " ;;
        -) case "$alive" in *" $what "*) alive="${alive%%" $what "*} ${alive#*" $what "}" ;; esac ;;
    esac
done
for pid in $alive; do kill -9 "$pid" 2>/dev/null; done
for name in $namespaces; do ip netns del "$name" 2>/dev/null; done
for name in $bridges; do ip link del "$name" 2>/dev/null; done
for path in $volumes; do umount --lazy "$path" 2>/dev/null; done
rm -rf -- "$1"
"#;

struct Reaper {
    shell: Mutex<Child>,
    root: PathBuf,
}

fn reaper() -> &'static Reaper {
    static REAPER: OnceLock<Reaper> = OnceLock::new();
    REAPER.get_or_init(|| {
        let root = tempfile::Builder::new().prefix("flotte-tests-").tempdir();
        let root = root.expect("a temporary directory can be made").keep();
        let mut shell = Command::new("sh");
        shell.args(["-c", SCRIPT, "reaper"]).arg(&root);
        shell
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let shell = Mutex::new(shell.spawn().expect("sh starts"));
        Reaper { shell, root }
    })
}

/// The temporary directory that is removed when this process ends.
pub fn root() -> &'static Path {
    &reaper().root
}

/// The process is killed when this test process ends.
pub fn watch(pid: u32) {
    tell("+", &pid.to_string());
}

/// Call this after waiting for the process, because its PID may be reused.
pub fn forget(pid: u32) {
    tell("-", &pid.to_string());
}

/// The network namespace is removed when this test process ends, if it still exists.
pub fn watch_namespace(name: &str) {
    tell("namespace", name);
}

/// The bridge is removed when this test process ends, if it still exists.
pub fn watch_bridge(name: &str) {
    tell("bridge", name);
}

/// The file system is unmounted when this test process ends, if it still is there.
pub fn watch_volume(path: &Path) {
    tell("volume", &path.display().to_string());
}

fn tell(word: &str, what: &str) {
    let mut shell = reaper()
        .shell
        .lock()
        .unwrap_or_else(PoisonError::into_inner);
    let input = shell.stdin.as_mut().expect("the shell has a pipe");
    let written = writeln!(input, "{word} {what}");
    assert!(written.is_ok(), "the reaper is gone: {written:?}");
}
