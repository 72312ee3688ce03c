//! A wall clock per node, without root and without a hook in the server.
//!
//! Monotonic clocks stay untouched: the kernel compares timeouts against the real ones, so
//! faking them hangs the process. The simulator covers their drift.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::loop_disk::run;
use crate::process::Process;

/// The file from which a node reads its clock's offset.
pub struct Clock(File);

/// Builds the library that nodes preload.
pub fn compile(directory: &Path) -> anyhow::Result<PathBuf> {
    let (source, library) = (directory.join("clock.c"), directory.join("clock.so"));
    fs::write(&source, include_str!("clock.c"))?;
    let [shared, pic, output, dl] = ["-shared", "-fPIC", "-o", "-ldl"].map(AsRef::as_ref);
    run(
        "cc",
        &[shared, pic, output, library.as_ref(), source.as_ref(), dl],
    )?;
    Ok(library)
}

impl Clock {
    pub fn attach(library: &Path, process: &mut Process) -> io::Result<Self> {
        let path = library.with_file_name(format!("{}.clock", process.name()));
        let clock = Self(File::create(&path)?);
        clock.set_offset(0)?;
        process.set_variable("LD_PRELOAD", library.to_owned());
        process.set_variable("JEPSEN_CLOCK", path);
        Ok(clock)
    }

    pub fn set_offset(&self, seconds: i64) -> io::Result<()> {
        self.0.write_all_at(&seconds.to_ne_bytes(), 0)
    }
}
