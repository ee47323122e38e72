//! The data directory and its small state: node id, incarnation, bootstrap grant, clock leads and the last known peer addresses.
//! The state is stored in sled. Every write is synced before the node relies on it.

mod format;
mod lock;
mod observed;
pub mod quarantine;
pub mod recovery;
mod rejoin;
mod reserve;
mod starts;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::fs::File;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use flotte_cluster_process::clock::wall_ms;
use flotte_cluster_process::descriptors::{is_shortage, patiently_where};
use flotte_cluster_process::dirs;
use flotte_cluster_process::task::long_step;
use flotte_cluster_types::grant::Grant;
use flotte_cluster_types::id::{GroupId, NodeId};
pub use lock::Lock;
use lock::wait_for_sled;
pub use observed::Observed;

/// sled defaults to 1 GiB, but this store holds only a few hundred bytes.
const SLED_CACHE_BYTES: u64 = 1 << 20;
/// Minimum free disk space for a write to this store.
const WRITE_BYTES: u64 = 2 << 20;
/// The file in which sled stores all data.
const DB: &str = "state/db";

/// Why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// Another process holds the lock.
    #[error("data directory {0} is locked: another process uses it")]
    Locked(PathBuf),
    /// The directory holds unrelated files, or has a layout that this version does not know.
    #[error("{0} is not a data directory of this version: {1}")]
    Foreign(PathBuf, String),
    /// The node has left its cluster, which rejects its id permanently.
    #[error(
        "the node of data directory {0} has left its cluster: to join again, use another directory or remove this one"
    )]
    Left(PathBuf),
    /// The node is no longer a member of its cluster, which rejects its id permanently.
    #[error(
        "the cluster refuses the node of data directory {0}: {1}: to join again, use another directory or remove this one"
    )]
    Refused(PathBuf, String),
    /// A recovery has replaced the node's cluster.
    #[error(
        "data directory {0} is of a cluster that was given up: {1}. This directory may hold newer messages than that cluster, so \
         keep a copy. To join that cluster, use an empty data directory. If the recovery was a mistake, stop that cluster, delete \
         the file `superseded` here, and see \"Interrupt or undo\" in deploy/docs/recovery.md"
    )]
    Superseded(PathBuf, String),
    /// The stored data is damaged.
    #[error("data directory {0} is corrupt: {1}")]
    Corrupt(PathBuf, String),
    /// The disk failed.
    #[error("data directory {0}: {1}")]
    Io(PathBuf, io::Error),
}

impl StoreError {
    /// Whether the disk is full. In that case nothing was written.
    pub fn is_full(&self) -> bool {
        matches!(self, StoreError::Io(_, e) if e.kind() == io::ErrorKind::StorageFull)
    }

    /// Whether there are too many open files. In that case the operation can be retried.
    fn is_shortage(&self) -> bool {
        matches!(self, StoreError::Io(_, e) if is_shortage(e))
    }
}

/// The small state of one node, open and locked.
#[derive(Debug)]
pub struct Store {
    dir: PathBuf,
    db: sled::Db,
    /// The file of `db`, kept open for syncing. Some callers write under a lock and must not wait for a descriptor.
    file: File,
    _lock: Lock,
}

impl Store {
    /// Opens and locks a data directory. Creates it if it does not exist.
    pub fn open(dir: &Path) -> Result<Store, StoreError> {
        patiently_where(StoreError::is_shortage, || Store::open_once(dir))
    }

    fn open_once(dir: &Path) -> Result<Store, StoreError> {
        let failed = |e| StoreError::Io(dir.to_owned(), e);
        dirs::create(dir).map_err(failed)?;
        let lock = Lock::take(dir)?;
        clear_unfinished(dir).map_err(failed)?;
        free_capacity(dir).map_err(failed)?;
        format::check(dir)?;
        rejoin::finish(dir).map_err(failed)?;
        recovery::finish(dir).map_err(failed)?;
        if let Some(why) = recovery::superseded(dir).map_err(failed)? {
            return Err(StoreError::Superseded(dir.to_owned(), why));
        }
        let config = sled::Config::new()
            .path(dir.join("state"))
            .cache_capacity(SLED_CACHE_BYTES)
            .flush_every_ms(None);
        let has_journal = has_journal(dir).map_err(failed)?;
        let known = std::fs::metadata(dir.join(DB)).is_ok_and(|db| db.len() > 0);
        if has_journal && !known {
            return Err(lost(dir));
        }
        // sled would create this directory world-readable.
        dirs::create(&dir.join("state")).map_err(failed)?;
        wait_for_sled(dir);
        let db = config.open().map_err(|e| sled_error(dir, e))?;
        // sled does not sync the directory entries of its files.
        dirs::sync(&dir.join("state")).map_err(failed)?;
        dirs::sync(dir).map_err(failed)?;
        let store = Store {
            dir: dir.to_owned(),
            db,
            file: File::open(dir.join(DB)).map_err(failed)?,
            _lock: lock,
        };
        if has_journal && store.number("node_id")?.is_none() {
            return Err(lost(dir));
        }
        if !has_journal && let Some(id) = rejoin::kept_cluster(dir).map_err(failed)? {
            store.set_cluster_id(id)?;
        }
        if store.number("left")?.is_some() {
            return Err(StoreError::Left(dir.to_owned()));
        }
        match store.bytes("refused")? {
            None => Ok(store),
            Some(why) => {
                let why = String::from_utf8_lossy(&why).into_owned();
                Err(StoreError::Refused(dir.to_owned(), why))
            }
        }
    }

    /// Records a start of the node, and returns the times of the last ones, oldest first.
    pub fn add_start(&self, now_ms: u64) -> Vec<u64> {
        starts::add(&self.dir, now_ms)
    }

    /// Records that this node has left its cluster permanently.
    pub fn set_left(&self) -> Result<(), StoreError> {
        self.put_number("left", 1)
    }

    /// Records that the cluster rejects this node permanently.
    pub fn set_refused(&self, why: &str) -> Result<(), StoreError> {
        self.put("refused", why.as_bytes())
    }

    /// Makes the next start move all data aside, generate a new node id and join the cluster at one of `addresses`.
    pub fn mark_join(&self, addresses: &[String]) -> Result<(), StoreError> {
        let now_s = wall_ms() / 1_000;
        let failed = |e| StoreError::Io(self.dir.clone(), e);
        rejoin::mark(&self.dir, addresses, now_s, None).map_err(failed)
    }

    /// The addresses that a previous incarnation was told to join.
    pub fn joined(&self) -> Result<Vec<String>, StoreError> {
        let failed = |e| StoreError::Io(self.dir.clone(), e);
        rejoin::joined(&self.dir).map_err(failed)
    }

    /// Free and total bytes of the directory's volume.
    pub fn space(&self) -> io::Result<(u64, u64)> {
        space(&self.dir)
    }

    /// Reserves some space for when the disk is full, as far as `spare` allows. `free` and `total` are from [`Store::space`].
    pub fn keep_reserve(&self, free: u64, total: u64, spare: u64) -> io::Result<()> {
        reserve::keep(&self.dir, free, total, spare)
    }

    /// Releases at least `bytes` of the reserved space. Returns `false` if that is not possible.
    pub fn lend_reserve(&self, bytes: u64) -> bool {
        reserve::lend(&self.dir, bytes).unwrap_or(false)
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// This node's id. It is generated randomly on the first call for a directory.
    pub fn node_id(&self) -> Result<NodeId, StoreError> {
        if let Some(id) = self.number("node_id")? {
            return Ok(NodeId(id));
        }
        // 53 bits, so a JSON number holds the id exactly.
        let id = rand::random_range(1..1_u64 << 53);
        self.put_number("node_id", id)?;
        Ok(NodeId(id))
    }

    /// Increments the incarnation number. The new number is on disk before it is returned.
    pub fn next_incarnation(&self) -> Result<u64, StoreError> {
        let next = self.number("incarnation")?.unwrap_or(0) + 1;
        self.put_number("incarnation", next)?;
        Ok(next)
    }

    /// Jumps past the incarnations that an old copy of the disk has missed.
    pub fn skip_incarnations(&self) -> Result<(), StoreError> {
        self.put_number(
            "incarnation",
            self.number("incarnation")?.unwrap_or(0) + 10_000,
        )
    }

    /// The id of this node's cluster, or 0 if it has none yet.
    pub fn cluster_id(&self) -> Result<u64, StoreError> {
        Ok(self.number("cluster_id")?.unwrap_or(0))
    }

    pub fn set_cluster_id(&self, id: u64) -> Result<(), StoreError> {
        self.put_number("cluster_id", id)
    }

    /// The bootstrap grant that this node gave.
    pub fn grant(&self) -> Result<Option<Grant>, StoreError> {
        let bytes = self.bytes("grant")?.unwrap_or_default();
        if bytes.is_empty() {
            return Ok(None);
        }
        let number = |bytes: &[u8]| Some(u64::from_be_bytes(bytes.try_into().ok()?));
        let grant = bytes.split_at_checked(8).and_then(|(holder, attempt)| {
            Some(Grant {
                holder: NodeId(number(holder)?),
                attempt: number(attempt)?,
            })
        });
        let wrong = || StoreError::Corrupt(self.dir.clone(), "`grant` is not a grant".into());
        grant.map(Some).ok_or_else(wrong)
    }

    /// Stores the bootstrap grant that this node gives. `None` releases the grant.
    pub fn set_grant(&self, grant: Option<Grant>) -> Result<(), StoreError> {
        let bytes = grant.map(|grant| [grant.holder.0, grant.attempt].map(u64::to_be_bytes));
        self.put(
            "grant",
            bytes.as_ref().map_or(&[], |bytes| bytes.as_flattened()),
        )
    }

    /// The attempt number that this node uses to request grants.
    pub fn attempt(&self) -> Result<u64, StoreError> {
        Ok(self.number("attempt")?.unwrap_or(0))
    }

    /// Stores the attempt number for future grant requests.
    pub fn set_attempt(&self, attempt: u64) -> Result<(), StoreError> {
        self.put_number("attempt", attempt)
    }

    /// The nodes with which this node began to found the cluster. Empty if it never began.
    pub fn founders(&self) -> Result<Vec<NodeId>, StoreError> {
        let bytes = self.bytes("founders")?.unwrap_or_default();
        Ok(bytes
            .chunks_exact(8)
            .map(|c| NodeId(u64::from_be_bytes(c.try_into().unwrap_or_default())))
            .collect())
    }

    /// Stores the nodes with which this node founds the cluster.
    pub fn set_founders(&self, founders: &[NodeId]) -> Result<(), StoreError> {
        let bytes: Vec<u8> = founders.iter().flat_map(|id| id.0.to_be_bytes()).collect();
        self.put("founders", &bytes)
    }

    /// The last known addresses of other nodes.
    pub fn addresses(&self) -> Result<Vec<(NodeId, String)>, StoreError> {
        self.by_node("addresses")
    }

    pub fn set_addresses(&self, addresses: &[(NodeId, String)]) -> Result<(), StoreError> {
        self.put_by_node("addresses", addresses)
    }

    /// The last known IP addresses of the nodes that advertise a host name.
    pub fn ips(&self) -> Result<Vec<(NodeId, IpAddr)>, StoreError> {
        self.by_node("ips")
    }

    pub fn set_ips(&self, ips: &[(NodeId, IpAddr)]) -> Result<(), StoreError> {
        self.put_by_node("ips", ips)
    }

    /// How many ms this node's wall clock was ahead of the state time of each group.
    pub fn clock_leads(&self) -> Result<BTreeMap<GroupId, u64>, StoreError> {
        let bytes = self.bytes("clock_leads")?.unwrap_or_default();
        let entry = |line: &str| {
            let (group, lead_ms) = line.split_once(' ')?;
            Some((GroupId(group.parse().ok()?), lead_ms.parse().ok()?))
        };
        let text = String::from_utf8_lossy(&bytes);
        Ok(text.lines().filter_map(entry).collect())
    }

    pub fn set_clock_leads(&self, leads: &BTreeMap<GroupId, u64>) -> Result<(), StoreError> {
        let lines = leads.iter().map(|(group, ms)| format!("{} {ms}", group.0));
        self.put("clock_leads", Vec::from_iter(lines).join("\n").as_bytes())
    }

    fn by_node<T: FromStr>(&self, key: &str) -> Result<Vec<(NodeId, T)>, StoreError> {
        let bytes = self.bytes(key)?.unwrap_or_default();
        let entry = |line: &str| {
            let (id, value) = line.split_once(' ')?;
            Some((NodeId(id.parse().ok()?), value.parse().ok()?))
        };
        Ok(String::from_utf8_lossy(&bytes)
            .lines()
            .filter_map(entry)
            .collect())
    }

    fn put_by_node(&self, key: &str, values: &[(NodeId, impl Display)]) -> Result<(), StoreError> {
        let lines = values.iter().map(|(id, value)| format!("{} {value}", id.0));
        self.put(key, Vec::from_iter(lines).join("\n").as_bytes())
    }

    fn number(&self, key: &str) -> Result<Option<u64>, StoreError> {
        let Some(bytes) = self.bytes(key)? else {
            return Ok(None);
        };
        let bytes = <[u8; 8]>::try_from(bytes.as_slice());
        let wrong = |_| StoreError::Corrupt(self.dir.clone(), format!("`{key}` is not a number"));
        Ok(Some(u64::from_be_bytes(bytes.map_err(wrong)?)))
    }

    fn put_number(&self, key: &str, value: u64) -> Result<(), StoreError> {
        self.put(key, &value.to_be_bytes())
    }

    fn bytes(&self, key: &str) -> Result<Option<Vec<u8>>, StoreError> {
        Ok(self
            .db
            .get(key)
            .map_err(|e| sled_error(&self.dir, e))?
            .map(|v| v.to_vec()))
    }

    /// Returns once the value is on stable storage.
    fn put(&self, key: &str, value: &[u8]) -> Result<(), StoreError> {
        long_step(|| patiently_where(StoreError::is_shortage, || self.put_blocking(key, value)))
    }

    /// sled's own flush does not fsync.
    fn put_blocking(&self, key: &str, value: &[u8]) -> Result<(), StoreError> {
        free_capacity(&self.dir).map_err(|e| StoreError::Io(self.dir.clone(), e))?;
        self.db
            .insert(key, value)
            .map_err(|e| sled_error(&self.dir, e))?;
        self.db.flush().map_err(|e| sled_error(&self.dir, e))?;
        let synced = self.file.sync_data();
        synced.map_err(|e| StoreError::Io(self.dir.clone(), e))
    }
}

/// Free and total bytes of the volume of `dir`. Without a free inode, none of them can be used.
pub fn space(dir: &Path) -> io::Result<(u64, u64)> {
    let stat = rustix::fs::statvfs(dir)?;
    let bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize);
    let is_useless = stat.f_favail == 0 && lacks_inodes(dir);
    let free = if is_useless { 0 } else { stat.f_bavail };
    Ok((bytes(free), bytes(stat.f_blocks)))
}

/// Some file systems report no free inodes although they have no limit. So an attempt to make a file decides.
pub fn lacks_inodes(dir: &Path) -> bool {
    let is_reported =
        rustix::fs::statvfs(dir).is_ok_and(|stat| stat.f_files > 0 && stat.f_favail == 0);
    let path = dir.join("inode.tmp");
    let make = || std::fs::File::create(&path).and_then(|_| std::fs::remove_file(&path));
    is_reported && make().is_err_and(|error| error.kind() == io::ErrorKind::StorageFull)
}

/// Frees a full disk at startup by deleting preallocated segments and unfinished snapshots. These files are not open yet.
fn clear_unfinished(dir: &Path) -> io::Result<()> {
    if space(dir)?.0 >= WRITE_BYTES {
        return Ok(());
    }
    for folder in ["journal", "snapshots"] {
        let Ok(files) = std::fs::read_dir(dir.join(folder)) else {
            continue;
        };
        for file in files {
            let path = file?.path();
            if path.extension().is_some_and(|extension| extension == "tmp") {
                tracing::warn!(path = %path.display(), "the disk is full: removing a temporary file");
                std::fs::remove_file(path)?;
            }
        }
    }
    Ok(())
}

/// Releases the reserved space if the disk is full, because a node cannot start or rejoin without writing to this store. Fails if
/// there is still too little space: sled corrupts its files on a full disk.
fn free_capacity(dir: &Path) -> io::Result<()> {
    if space(dir)?.0 >= WRITE_BYTES {
        return Ok(());
    }
    if reserve::spend(dir)? {
        tracing::warn!(dir = %dir.display(), "the disk is full: releasing the reserved space");
        // Btrfs frees the blocks only with its next commit.
        let _ = std::fs::File::open(dir).and_then(|dir| Ok(rustix::fs::syncfs(dir)?));
    }
    let (free, _) = space(dir)?;
    let why = match free {
        WRITE_BYTES.. => return Ok(()),
        _ if lacks_inodes(dir) => "its volume has no free inodes",
        _ => "its volume is full: 2 MiB have to be free",
    };
    Err(io::Error::new(io::ErrorKind::StorageFull, why))
}

/// Whether the directory has a journal. If so, it must have a node id, because the id is written first.
fn has_journal(dir: &Path) -> io::Result<bool> {
    match std::fs::read_dir(dir.join("journal")) {
        Ok(mut files) => Ok(files.next().is_some()),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(e) => Err(e),
    }
}

/// The error for a journal without a node id. With a new id the node would never serve, because its groups wait for the old id.
fn lost(dir: &Path) -> StoreError {
    let why = format!(
        "its file {DB} is missing, empty or zeroed, so the journal has no node identity; restore that \
         file, or join again with an empty directory"
    );
    StoreError::Corrupt(dir.to_owned(), why)
}

fn sled_error(dir: &Path, error: sled::Error) -> StoreError {
    match error {
        sled::Error::Io(e) => StoreError::Io(dir.to_owned(), e),
        other => StoreError::Corrupt(dir.to_owned(), format!("its file {DB}: {other}")),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn identity_stays_and_incarnations_rise() {
        let dir = tempfile::tempdir().unwrap();
        let first = Store::open(dir.path()).unwrap();
        let id = first.node_id().unwrap();
        assert_eq!(first.next_incarnation().unwrap(), 1);
        assert_eq!(first.cluster_id().unwrap(), 0);
        first.set_cluster_id(7).unwrap();
        let grant = Grant {
            holder: NodeId(3),
            attempt: 4,
        };
        first.set_grant(Some(grant)).unwrap();
        first.set_attempt(2).unwrap();
        first.set_founders(&[NodeId(1), NodeId(2)]).unwrap();
        drop(first);
        let second = Store::open(dir.path()).unwrap();
        assert_eq!(second.node_id().unwrap(), id);
        assert_eq!(second.next_incarnation().unwrap(), 2);
        assert_eq!(second.cluster_id().unwrap(), 7);
        assert_eq!(second.grant().unwrap(), Some(grant));
        assert_eq!(second.attempt().unwrap(), 2);
        assert_eq!(second.founders().unwrap(), [NodeId(1), NodeId(2)]);
        second
            .set_addresses(&[(NodeId(1), "a:1".into()), (NodeId(2), "b:2".into())])
            .unwrap();
        assert_eq!(
            second.addresses().unwrap()[1],
            (NodeId(2), "b:2".to_owned())
        );
        second.set_grant(None).unwrap();
        assert_eq!(second.grant().unwrap(), None);
    }

    /// The node holds its bootstrap lock during this write, so it must not wait for a descriptor.
    #[test]
    fn storing_a_grant_needs_no_new_descriptor() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path()).unwrap();
        flotte_cluster_process::descriptors::without_any(move || store.set_grant(None).unwrap());
    }

    #[test]
    fn a_lost_identity_beside_a_journal_is_refused_and_its_file_named() {
        let damages: [fn(&Path); 3] = [
            |db| std::fs::remove_file(db).unwrap(),
            |db| std::fs::write(db, "").unwrap(),
            |db| {
                let length = std::fs::metadata(db).unwrap().len();
                std::fs::write(db, vec![0; usize::try_from(length).unwrap()]).unwrap();
            },
        ];
        for damage in damages {
            let dir = tempfile::tempdir().unwrap();
            let store = Store::open(dir.path()).unwrap();
            store.node_id().unwrap();
            drop(store);
            std::fs::create_dir(dir.path().join("journal")).unwrap();
            std::fs::write(dir.path().join("journal/0000000000000001.seg"), "x").unwrap();
            Store::open(dir.path()).unwrap();
            damage(&dir.path().join(DB));
            for _ in 0..2 {
                let refused = Store::open(dir.path()).unwrap_err();
                assert!(matches!(refused, StoreError::Corrupt(..)), "{refused:?}");
                assert!(refused.to_string().contains("state/db"), "{refused}");
            }
        }
    }

    /// Between its fork and its exec, a child process holds a copy of each descriptor.
    #[test]
    fn a_copy_of_the_descriptor_does_not_keep_the_directory_locked() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path()).unwrap();
        let _copy = store._lock.0.try_clone().unwrap();
        drop(store);
        Store::open(dir.path()).unwrap();
    }

    #[test]
    fn the_directory_of_a_node_that_has_left_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        Store::open(dir.path()).unwrap().set_left().unwrap();
        assert!(matches!(Store::open(dir.path()), Err(StoreError::Left(_))));
    }

    #[test]
    fn the_directory_of_a_refused_node_reports_the_reason() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path()).unwrap();
        store.set_refused("its disk is an older copy").unwrap();
        drop(store);
        for _ in 0..2 {
            let refused = Store::open(dir.path()).unwrap_err();
            assert!(matches!(refused, StoreError::Refused(..)), "{refused:?}");
            let words = refused.to_string();
            assert!(words.contains("its disk is an older copy"), "{words}");
        }
    }

    #[test]
    fn a_directory_in_use_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let _held = Store::open(dir.path()).unwrap();
        assert!(matches!(
            Store::open(dir.path()),
            Err(StoreError::Locked(_))
        ));
    }

    #[test]
    fn a_foreign_directory_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("precious"), "x").unwrap();
        assert!(matches!(
            Store::open(dir.path()),
            Err(StoreError::Foreign(..))
        ));
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("format"), "flotte-data 99\n").unwrap();
        assert!(matches!(
            Store::open(dir.path()),
            Err(StoreError::Foreign(..))
        ));
    }

    #[test]
    fn a_damaged_format_file_is_written_again_but_a_newer_one_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let id = || Store::open(dir.path()).and_then(|store| store.node_id());
        let (first, path) = (id().unwrap(), dir.path().join("format"));
        std::fs::create_dir_all(dir.path().join("journal/segment")).unwrap();
        for text in [
            "",
            "flotte-da",
            "flotte-data ",
            "flotte-date 1\n",
            "flotte-data 1",
        ] {
            std::fs::write(&path, text).unwrap();
            assert_eq!(id().unwrap(), first, "{text}");
        }
        std::fs::remove_file(&path).unwrap();
        assert_eq!(id().unwrap(), first);
        std::fs::write(&path, "flotte-data 2\n").unwrap();
        assert!(matches!(id(), Err(StoreError::Foreign(..))));
    }

    #[test]
    fn a_new_volume_may_hold_the_zone_of_its_pod() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("zone"), "a").unwrap();
        Store::open(dir.path()).unwrap();
    }

    #[test]
    fn opening_waits_for_a_late_thread_of_sled() {
        let dir = tempfile::tempdir().unwrap();
        drop(Store::open(dir.path()).unwrap());
        let late = File::open(dir.path().join(DB)).unwrap();
        late.lock().unwrap();
        std::thread::scope(|scope| {
            scope.spawn(move || {
                std::thread::sleep(Duration::from_millis(200));
                drop(late);
            });
            Store::open(dir.path()).unwrap();
        });
    }
}
