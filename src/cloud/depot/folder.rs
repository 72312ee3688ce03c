//! Archives in a folder of this machine. A file has its name only when it was
//! synced, read back from the device and found sound; until then it ends in
//! `.partial`. Only their owner may read them.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, BufReader, BufWriter, Seek, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{Advice, fadvise, statvfs};
use tokio_util::sync::CancellationToken;

use super::{DepotError, Destination, Local, Parcel, Stoppable};

/// A folder and its allowance.
#[derive(Clone)]
pub struct Folder {
    pub(super) path: PathBuf,
    file_prefix: String,
    bytes_max: u64,
    /// Selects the names that do not count against the allowance.
    pub(super) is_exempt: Arc<dyn Fn(&str) -> bool + Send + Sync>,
}

/// The log of this node may be on the same disk.
const RESERVE_BYTES: u64 = 512 << 20;
const BUFFER_BYTES: usize = 1 << 20;

impl Folder {
    pub(super) fn new(destination: &Destination, local: &Local) -> Self {
        Self {
            path: PathBuf::from(&destination.path_prefix),
            file_prefix: format!("{}-", destination.file_prefix),
            bytes_max: local.local_max_space,
            is_exempt: Arc::new(|_| false),
        }
    }

    pub(super) fn place(&self) -> String {
        // With a slash at its end.
        format!("file://{}", self.path.join("").display())
    }

    pub(super) async fn store(
        &self,
        parcel: Parcel,
        stop: &CancellationToken,
    ) -> Result<(), DepotError> {
        let (folder, stop) = (self.clone(), stop.clone());
        let partial = self.partial(&parcel.name);
        let storing = move || {
            folder.check_room(folder.create_and_measure(1)?, parcel.bytes)?;
            let stored = folder.write(parcel, &stop);
            if stored.is_err() {
                // What is left is found by `remove`.
                let _ = fs::remove_file(&partial);
            }
            match stored {
                Err(_) if stop.is_cancelled() => Err(DepotError::Interrupted),
                stored => stored,
            }
        };
        blocking(storing).await
    }

    pub(super) async fn remove(&self, name: &str) -> Result<(), DepotError> {
        let paths = [self.path.join(name), self.partial(name)];
        let removing = move || {
            for path in paths {
                match fs::remove_file(&path) {
                    Err(error) if error.kind() != io::ErrorKind::NotFound => {
                        return Err(failed("remove", &path)(error));
                    }
                    _ => {}
                }
            }
            Ok(())
        };
        blocking(removing).await
    }

    pub(super) async fn sweep(&self, name: &str) {
        let partial = self.partial(name);
        // Most often there is none; one that stays is counted in the allowance.
        let _ = tokio::fs::remove_file(partial).await;
    }

    fn partial(&self, name: &str) -> PathBuf {
        self.path.join(format!("{name}.partial"))
    }

    pub(super) fn subfolder(&self, name: &str) -> Self {
        Self {
            path: self.path.join(name),
            ..self.clone()
        }
    }

    /// Stores a small parcel in `subfolder`, replacing a file of its name. Blocks.
    pub(super) fn store_within(&self, subfolder: &Self, parcel: Parcel) -> Result<(), DepotError> {
        if !subfolder.path.is_dir() {
            subfolder.create()?;
            self.sync()?;
        }
        let partial = subfolder.partial(&parcel.name);
        // A writer that was killed may have left one.
        let _ = fs::remove_file(&partial);
        let stored = subfolder.write(parcel, &CancellationToken::new());
        stored.inspect_err(|_| drop(fs::remove_file(&partial)))
    }

    fn create(&self) -> Result<(), DepotError> {
        let mut builder = DirBuilder::new();
        let created = builder.recursive(true).mode(0o700).create(&self.path);
        created.map_err(failed("create directory", &self.path))
    }

    fn sync(&self) -> Result<(), DepotError> {
        let folder = File::open(&self.path).and_then(|folder| folder.sync_all());
        folder.map_err(failed("fsync directory", &self.path))
    }

    /// Returns the bytes that count against `local_max_space`, down to `depth` subfolders.
    pub(super) fn create_and_measure(&self, depth: u8) -> Result<u64, DepotError> {
        self.create()?;
        let counts = |name: &str| name.starts_with(&self.file_prefix) && !(self.is_exempt)(name);
        used(&self.path, &counts, depth).map_err(failed("read directory", &self.path))
    }

    /// Refuses `bytes` more, before anything is written.
    pub(super) fn check_room(&self, used: u64, bytes: u64) -> Result<(), DepotError> {
        if self.bytes_max < used.saturating_add(bytes) {
            let max = self.bytes_max;
            return Err(DepotError::Allowance { bytes, used, max });
        }
        let disk = statvfs(&self.path).map_err(io::Error::from);
        let disk = disk.map_err(failed("check free space in", &self.path))?;
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        if free < bytes.saturating_add(RESERVE_BYTES) {
            let reserve = RESERVE_BYTES;
            return Err(DepotError::DiskFull {
                bytes,
                free,
                reserve,
            });
        }
        Ok(())
    }

    fn write(&self, parcel: Parcel, stop: &CancellationToken) -> Result<(), DepotError> {
        let (path, partial) = (self.path.join(&parcel.name), self.partial(&parcel.name));
        let mut options = OpenOptions::new();
        options.read(true).write(true).create_new(true).mode(0o600);
        let file = options.open(&partial).map_err(failed("create", &partial))?;
        let mut output = BufWriter::with_capacity(
            BUFFER_BYTES,
            Stoppable {
                inner: &file,
                stop: stop.clone(),
            },
        );
        let written = (parcel.write)(&mut output).and_then(|()| output.flush());
        written.map_err(failed("write", &partial))?;
        drop(output);
        file.sync_all().map_err(failed("sync", &partial))?;
        self.verify(&file, parcel.verify, stop, &partial)?;
        fs::rename(&partial, &path).map_err(failed("rename", &partial))?;
        self.sync()
    }

    fn verify(
        &self,
        mut file: &File,
        verify: impl FnOnce(&mut dyn io::Read) -> Result<(), String>,
        stop: &CancellationToken,
        path: &Path,
    ) -> Result<(), DepotError> {
        // What memory remembers of the file proves nothing about the disk.
        let _ = fadvise(file, 0, None, Advice::DontNeed);
        file.rewind().map_err(failed("read", path))?;
        let inner = BufReader::with_capacity(BUFFER_BYTES, file);
        let mut input = Stoppable {
            inner,
            stop: stop.clone(),
        };
        verify(&mut input).map_err(|reason| DepotError::Damaged {
            url: format!("file://{}", path.display()),
            reason,
        })
    }
}

/// Bytes of the files whose names `counts` selects, and of everything in such subfolders down to
/// `depth`.
fn used(path: &Path, counts: &dyn Fn(&str) -> bool, depth: u8) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        if !counts(&entry.file_name().to_string_lossy()) {
            continue;
        }
        let size = |metadata: fs::Metadata| match metadata.is_dir() && 0 < depth {
            true => used(&entry.path(), &|_| true, depth - 1),
            false => Ok(metadata.len()),
        };
        match entry.metadata().and_then(size) {
            // Removed meanwhile.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            size => bytes += size?,
        }
    }
    Ok(bytes)
}

pub(super) fn failed(
    action: &'static str,
    path: &Path,
) -> impl FnOnce(io::Error) -> DepotError + use<> {
    let path = path.display().to_string();
    move |source| DepotError::File {
        action,
        path,
        source,
    }
}

pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, DepotError> + Send + 'static,
) -> Result<T, DepotError> {
    match tokio::task::spawn_blocking(work).await {
        Ok(outcome) => outcome,
        Err(_) => Err(DepotError::Interrupted),
    }
}
