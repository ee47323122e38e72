//! A directory that changes like a mounted Kubernetes Secret: all its files are links through `..data`, and that link is swapped.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;

use crate::broker::fresh_dir;
use crate::fresh;

pub struct Secret(PathBuf);

impl Secret {
    pub fn empty() -> Self {
        Secret(fresh_dir("secret"))
    }

    pub fn path(&self, name: &str) -> String {
        self.0.join(name).display().to_string()
    }

    /// Replaces all files at once.
    pub fn set(&self, files: &[(&str, &str)]) {
        let swap = || {
            let version = fresh("..version");
            fs::create_dir(self.0.join(&version))?;
            for (name, text) in files {
                fs::write(self.0.join(&version).join(name), text)?;
                if !self.0.join(name).is_symlink() {
                    symlink(format!("..data/{name}"), self.0.join(name))?;
                }
            }
            symlink(version, self.0.join("..data_tmp"))?;
            fs::rename(self.0.join("..data_tmp"), self.0.join("..data"))
        };
        swap().expect("the directory belongs to this test");
    }
}
