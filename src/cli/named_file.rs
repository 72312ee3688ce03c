//! Opens the files that a command line names: regular files, pipes, devices, descriptors
//! such as `/dev/stdout`, symbolic links to any of them, and `-`.
//!
//! Only a regular file is ever replaced or removed.

use std::ffi::OsStr;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;

/// The kernel's limit on a chain of symbolic links.
const LINKS_MAX: usize = 40;
/// Ends the name of a partial file.
const RANDOM_LETTERS: usize = 6;

/// What a name stands for after following symbolic links.
enum Target {
    /// A duplicate of standard input, output or error. Reopening one by name would lose its
    /// position, and fails for a socket or another user's pipe.
    Standard(File),
    /// A pipe, a device or another open descriptor.
    Stream(PathBuf),
    /// A regular file, which may not exist yet.
    Regular(PathBuf),
}

impl Target {
    fn of(name: &Path, dash: impl AsFd) -> io::Result<Self> {
        if name == Path::new("-") {
            return Self::standard(dash);
        }
        let mut path = std::path::absolute(name)?;
        for _ in 0..LINKS_MAX {
            let folder = fs::canonicalize(path.parent().unwrap_or(&path))?;
            // These links name an open file, which its path may no longer reach.
            if folder.starts_with("/proc") && folder.ends_with("fd") {
                let is_own = folder.starts_with(fs::canonicalize("/proc/self")?);
                return match path.file_name().and_then(|name| name.to_str()) {
                    Some("0") if is_own => Self::standard(io::stdin()),
                    Some("1") if is_own => Self::standard(io::stdout()),
                    Some("2") if is_own => Self::standard(io::stderr()),
                    _ => Ok(Self::Stream(path)),
                };
            }
            match fs::symlink_metadata(&path) {
                Ok(found) if found.is_symlink() => {
                    // The kernel refuses a link that another user planted in /tmp.
                    path.try_exists()?;
                    path = folder.join(fs::read_link(&path)?);
                }
                Ok(found) if !found.is_file() => return Ok(Self::Stream(path)),
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => return Ok(Self::Regular(path)),
            }
        }
        Err(rustix::io::Errno::LOOP.into())
    }

    fn standard(stream: impl AsFd) -> io::Result<Self> {
        Ok(Self::Standard(stream.as_fd().try_clone_to_owned()?.into()))
    }
}

/// Opens `name` for one sequential read. `-` is standard input.
pub(super) fn open(name: &Path) -> io::Result<File> {
    match Target::of(name, io::stdin())? {
        Target::Standard(file) => Ok(file),
        Target::Stream(path) | Target::Regular(path) => File::open(path),
    }
}

/// An input that can be opened more than once and read at any offset.
pub(super) struct Rereadable {
    path: PathBuf,
    _copy: Option<File>,
}

impl Rereadable {
    /// Copies anything but a regular file to an unlinked temporary file. The copy stops early
    /// unless the input starts with one of `magics`, because a device may never end.
    pub fn open(name: &Path, magics: &[&[u8]]) -> io::Result<Self> {
        let mut stream = match Target::of(name, io::stdin())? {
            Target::Regular(path) => return Ok(Self { path, _copy: None }),
            Target::Standard(file) => file,
            Target::Stream(path) => File::open(path)?,
        };
        let mut start = Vec::new();
        (&mut stream).take(512).read_to_end(&mut start)?;
        let mut copy = || {
            let mut copy = tempfile::tempfile()?;
            copy.write_all(&start)?;
            if magics.iter().any(|magic| start.starts_with(magic)) {
                io::copy(&mut stream, &mut copy)?;
            }
            Ok(copy)
        };
        let copy = copy().map_err(|error: io::Error| {
            let folder = std::env::temp_dir();
            let text = format!("copy it to {} (TMPDIR): {error}", folder.display());
            io::Error::new(error.kind(), text)
        })?;
        Ok(Self {
            path: format!("/proc/self/fd/{}", copy.as_raw_fd()).into(),
            _copy: Some(copy),
        })
    }

    /// Names a regular file with the input's contents for as long as `self` exists.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// An output. Dropping it without [`Self::finish`] leaves a regular file as it was.
pub(super) enum Output {
    Stream(File),
    Replacement(NamedTempFile, PathBuf),
}

impl Output {
    /// `-` is standard output. A regular file gets mode 0600.
    pub fn create(name: &Path) -> io::Result<Self> {
        match Target::of(name, io::stdout())? {
            Target::Standard(file) => Ok(Self::Stream(file)),
            Target::Stream(path) => {
                // Whoever opened the descriptor has chosen whether to truncate its file.
                let appends = fs::metadata(&path)?.is_file();
                let mut options = OpenOptions::new();
                let file = options.write(true).append(appends).open(path)?;
                Ok(Self::Stream(file))
            }
            Target::Regular(path) => {
                let mut prefix = path.file_name().unwrap_or_default().to_owned();
                prefix.push(".partial-");
                let folder = path.parent().unwrap_or(&path);
                remove_abandoned(folder, &prefix);
                let file = tempfile::Builder::new()
                    .prefix(&prefix)
                    .rand_bytes(RANDOM_LETTERS)
                    .tempfile_in(folder)?;
                // Without locks, `remove_abandoned` removes nothing.
                let _ = file.as_file().try_lock();
                Ok(Self::Replacement(file, path))
            }
        }
    }

    pub fn file(&self) -> &File {
        match self {
            Self::Stream(file) => file,
            Self::Replacement(file, _) => file.as_file(),
        }
    }

    /// Whether messages would end up in the output, as after `2>&1`.
    pub fn is_standard_error(&self) -> bool {
        is_same(self.file(), io::stderr())
    }

    /// Makes the output durable, and gives a regular file its name.
    pub fn finish(self) -> io::Result<()> {
        let kind = self.file().metadata()?.file_type();
        if kind.is_file() || kind.is_block_device() {
            self.file().sync_all()?;
        }
        if let Self::Replacement(file, path) = self {
            file.persist(&path)?;
            // A drop box may be writable but not readable.
            if let Some(Ok(folder)) = path.parent().map(File::open) {
                folder.sync_all()?;
            }
        }
        Ok(())
    }
}

/// Removes the partial files of killed commands. A running command locks its own before it
/// writes to it.
fn remove_abandoned(folder: &Path, prefix: &OsStr) {
    for entry in folder.read_dir().into_iter().flatten().flatten() {
        let name = entry.file_name();
        if name.len() == prefix.len() + RANDOM_LETTERS
            && name.as_bytes().starts_with(prefix.as_bytes())
            && entry
                .metadata()
                .is_ok_and(|it| it.is_file() && 0 < it.len())
            && File::open(entry.path()).is_ok_and(|file| file.try_lock_shared().is_ok())
        {
            let _ = fs::remove_file(entry.path());
        }
    }
}

/// Whether `name` is the regular file that standard output is redirected to.
pub(super) fn is_standard_output(name: &Path) -> bool {
    name.is_file() && File::open(name).is_ok_and(|file| is_same(file, io::stdout()))
}

fn is_same(one: impl AsFd, other: impl AsFd) -> bool {
    match (rustix::fs::fstat(one), rustix::fs::fstat(other)) {
        (Ok(one), Ok(other)) => (one.st_dev, one.st_ino) == (other.st_dev, other.st_ino),
        _ => false,
    }
}
