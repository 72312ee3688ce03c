//! A small volume in memory that can be filled. Needs root, or the scheduler.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use rustix::fs::{FallocateFlags, fallocate, statvfs};

use crate::loop_disk::run;

/// A mounted tmpfs. Dropping it unmounts it.
pub struct Volume {
    path: PathBuf,
    /// The scheduler limits this node's folder instead.
    node: Option<usize>,
}

impl Volume {
    pub fn mount(path: &Path) -> anyhow::Result<Self> {
        ensure!(rustix::process::geteuid().is_root(), "mounting needs root");
        let [kind, size, name] = ["-ttmpfs", "-osize=128m", "jepsen"].map(AsRef::as_ref);
        run("mount", &[kind, size, name, path.as_ref()])?;
        Ok(Self {
            path: path.into(),
            node: None,
        })
    }

    pub fn scheduled(path: &Path, node: usize) -> Self {
        Self {
            path: path.into(),
            node: Some(node),
        }
    }

    /// Takes all free space but `left_bytes`.
    pub fn fill(&self, left_bytes: u64) -> anyhow::Result<()> {
        if let Some(node) = self.node {
            crate::scheduler::command(format!("fill {node} {left_bytes} {}", self.path.display()));
            return Ok(());
        }
        let attempt = || {
            let (file, space) = (File::create(self.ballast())?, statvfs(&self.path)?);
            let bytes = (space.f_bavail * space.f_frsize).saturating_sub(left_bytes);
            fallocate(file, FallocateFlags::empty(), 0, bytes.max(1)).context("fill the volume")
        };
        // The node may allocate a segment after the measurement.
        attempt().or_else(|_| attempt())
    }

    /// Undoes [`Volume::fill`].
    pub fn free(&self) -> anyhow::Result<()> {
        if let Some(node) = self.node {
            crate::scheduler::command(format!("free {node}"));
        }
        Ok(fs::write(self.ballast(), "")?)
    }

    fn ballast(&self) -> PathBuf {
        self.path.join("ballast")
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        if self.node.is_none()
            && let Err(error) = run("umount", &[self.path.as_ref()])
        {
            eprintln!("harness: {error:#}");
        }
    }
}
