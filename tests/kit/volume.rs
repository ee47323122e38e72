//! A small file system in memory for the data of one node, which a test can fill to the last byte, or cut the power of.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::{FallocateFlags, fallocate};

use crate::broker::fresh_dir;
use crate::reaper;

/// It goes away on drop.
pub struct Volume {
    path: PathBuf,
    /// Holds the image, where this one is on a loop device.
    backing: Option<Box<Volume>>,
}

impl Volume {
    /// None where nothing may be mounted.
    pub fn mount(mib: u32) -> Option<Self> {
        let volume = Self::unmounted(None);
        let size = format!("size={mib}m");
        run(
            "mount",
            &["-t", "tmpfs", "-o", &size, "tmpfs"],
            &volume.path,
        )
        .ok()?;
        Some(volume)
    }

    /// An ext4 on a loop device, whose power can be cut. The error says why this machine cannot do that.
    pub fn mount_ext4(mib: u32) -> Result<Self, String> {
        let backing = Self::mount(mib + 1).ok_or("nothing may be mounted")?;
        let volume = Self::unmounted(Some(Box::new(backing)));
        run("truncate", &["-s", &format!("{mib}M")], &volume.image())?;
        run("mkfs.ext4", &["-q", "-m", "0"], &volume.image())?;
        volume.attach()?;
        volume.power_off()?;
        volume.power_on()?;
        Ok(volume)
    }

    fn unmounted(backing: Option<Box<Self>>) -> Self {
        let path = fresh_dir("volume");
        reaper::watch_volume(&path);
        Self { path, backing }
    }

    pub fn can_lose_power(&self) -> bool {
        self.backing.is_some()
    }

    /// Shuts the file system down without a flush of its log: what was not synced is lost. ext4 has the ioctl of XFS for that.
    pub fn power_off(&self) -> Result<(), String> {
        run("xfs_io", &["-x", "-c", "shutdown"], &self.path)
    }

    /// Mounts what is left after [`Volume::power_off`]. No file of it may be open.
    pub fn power_on(&self) -> Result<(), String> {
        self.detach()?;
        std::fs::create_dir(&self.path).map_err(|e| e.to_string())?;
        self.attach()
    }

    /// Where the node keeps its data.
    pub fn data(&self) -> PathBuf {
        self.path.join("data")
    }

    /// Leaves not a byte, and gives none back meanwhile where it was full before.
    pub fn fill(&self) {
        let file = OpenOptions::new()
            .append(true)
            .create(true)
            .open(self.filler());
        let mut file = file.expect("a file without a byte takes no room");
        if self.backing.is_some() {
            // Far cheaper than writing. It fails, and ext4 keeps what it has allocated until then.
            let _ = fallocate(&file, FallocateFlags::empty(), 0, 1 << 34);
        }
        for size in [1 << 20, 4 << 10] {
            while file.write_all(&vec![1; size]).is_ok() {}
        }
    }

    pub fn free(&self) {
        std::fs::remove_file(self.filler()).expect("it was filled");
        // Otherwise a power cut brings the file back.
        let synced = std::fs::File::open(&self.path).and_then(|dir| dir.sync_all());
        synced.expect("the directory is there");
    }

    fn filler(&self) -> PathBuf {
        self.path.join("filler")
    }

    fn image(&self) -> PathBuf {
        let backing = self.backing.as_ref().expect("it is on a loop device");
        backing.path.join("image")
    }

    /// With a long commit interval, so that the file system does not make up for a sync that a node forgot.
    fn attach(&self) -> Result<(), String> {
        let image = self.image().display().to_string();
        let options = "loop,commit=300,noauto_da_alloc";
        run("mount", &["-t", "ext4", "-o", options, &image], &self.path)
    }

    /// Each process of `ip netns exec` has a copy of all mounts. Removing the directory ends these copies, too.
    fn detach(&self) -> Result<(), String> {
        run("umount", &["--lazy"], &self.path)?;
        std::fs::remove_dir(&self.path).map_err(|e| e.to_string())
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        let _ = self.detach();
    }
}

fn run(program: &str, args: &[&str], path: &Path) -> Result<(), String> {
    let done = Command::new(program).args(args).arg(path).output();
    let done = done.map_err(|e| format!("{program}: {e}"))?;
    if done.status.success() {
        return Ok(());
    }
    let why = String::from_utf8_lossy(&done.stderr);
    Err(format!("{program}: {}", why.trim().replace('\n', " ")))
}
