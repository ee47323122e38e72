//! One node gets a damaged, outdated, cloned or tight disk. It must come back without help.

use std::path::{Path, PathBuf};

use flotte_tests::admin;
use flotte_tests::faults::disk;
use flotte_tests::run::until_blocking;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::{Arena, ENDED_LIMIT, READY_LIMIT};

/// What a tight disk has free.
const TIGHT_MIB: u64 = 160;

impl Arena {
    /// Flips a bit in one file of a stopped node, cuts the file, or removes it.
    pub fn damage(&mut self, node: u8, seed: u64) {
        let (mut rng, dir) = (StdRng::seed_from_u64(seed), self.node(node).data_dir());
        let kinds = [
            ("snapshots", ".snap"),
            ("journal", ".seg"),
            ("state", "db"),
            ("state", ""),
        ];
        let size = |path: &PathBuf| path.metadata().expect("it exists").len();
        let mut turns = kinds.iter().cycle().skip(seed as usize % kinds.len());
        let path = loop {
            let (folder, part) = turns.next().expect("it is endless");
            let files = disk::named(&dir.join(folder), part);
            if let Some(path) = files
                .choose(&mut rng)
                .filter(|path| path.is_file() && size(path) > 0)
            {
                break path.clone();
            }
        };
        let bytes = std::fs::read(&path).expect("a file");
        let at =
            rng.random_range(0..=bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0)) as u64;
        let how = *["flip", "flip", "cut", "remove"]
            .choose(&mut rng)
            .expect("there are some");
        println!("n{node}: {how} {} at {at}", path.display());
        match how {
            "flip" => disk::flip(&path, at),
            "cut" => disk::cut(&path, at),
            _ => std::fs::remove_file(&path).expect("a file"),
        }
    }

    pub fn copy_disk(&mut self, node: u8) -> PathBuf {
        disk::snapshot(self.node(node))
    }

    /// Moves a copy back to a stopped node.
    pub fn restore_disk(&mut self, node: u8, copy: &Path) {
        disk::restore(self.node(node), copy);
        std::fs::remove_dir_all(copy).expect("a directory");
    }

    /// Starts a node as a service manager does, until it serves. Returns whether it has replaced its data.
    pub fn supervise(&mut self, node: u8) -> bool {
        let broker = self.node(node);
        broker.respawn();
        if let Some(end) = broker.wait_ready_or_end(READY_LIMIT) {
            assert_eq!(end.code(), Some(1), "{}", broker.log());
            broker.respawn();
        }
        broker.wait_ready_within(READY_LIMIT);
        let set_aside = disk::named(broker.data_dir(), "left-");
        self.wait_whole();
        set_aside
            .iter()
            .for_each(|old| std::fs::remove_dir_all(old).expect("a directory"));
        disk::sync(self.node(node).data_dir());
        !set_aside.is_empty()
    }

    /// Starts a copy of a running node on the guest's machine.
    pub fn run_clone(&mut self, node: u8) {
        let copy = self.copy_disk(node);
        self.wait_all_ready();
        let (code, log) = self
            .invitation
            .clone()
            .data_dir(&copy)
            .run_to_end(ENDED_LIMIT);
        assert!(code == Some(73) && log.contains("is a clone"), "{log}");
    }

    /// Lets other files take most of a node's volume.
    pub fn tighten(&self, node: u8) {
        let free = self.ask(node, |address| {
            admin::metric(address, "flotte_disk_free_bytes")
        });
        let free_mib = free.expect("the node answers") as u64 >> 20;
        self.volumes[usize::from(node - 1)].occupy(free_mib - TIGHT_MIB);
    }

    pub fn has_given_up_a_replica(&self, node: u8) -> bool {
        self.status(node)["problems"]
            .to_string()
            .contains("has too little memory or disk")
    }

    pub fn loosen(&self, node: u8) {
        let volume = &self.volumes[usize::from(node - 1)];
        volume.free();
        disk::sync(&volume.data());
        until_blocking(READY_LIMIT, "room for all replicas", || {
            (!self.has_given_up_a_replica(node)).then_some(())
        });
        self.wait_whole();
    }
}
