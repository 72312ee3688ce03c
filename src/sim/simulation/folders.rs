//! The real folders of persistent machines. No other part of the simulator touches a file.

use std::cell::OnceCell;
use std::path::PathBuf;
use std::{fs, io};

use tempfile::TempDir;

/// Dropping it removes them.
#[derive(Default)]
pub struct Folders(OnceCell<io::Result<TempDir>>);

impl Folders {
    /// The folder that belongs with a simulated disk. With `is_lost`, it is emptied first.
    pub fn of(&self, volume: &str, is_lost: bool) -> io::Result<PathBuf> {
        let root = self.0.get_or_init(tempfile::tempdir).as_ref();
        let folder = root
            .map_err(|it| io::Error::other(it.to_string()))?
            .path()
            .join(volume);
        if is_lost && folder.exists() {
            fs::remove_dir_all(&folder)?;
        }
        fs::create_dir_all(&folder).map(|()| folder)
    }
}
