//! The socket file of `listener "unix"`.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt, PermissionsExt, chown};
use std::path::PathBuf;

use tokio::net::{UnixListener, UnixSocket, UnixStream};

/// Where the socket is and who may connect to it.
#[derive(Clone, Debug)]
pub(crate) struct SocketFile {
    pub(crate) path: PathBuf,
    pub(crate) mode: Option<u32>,
    /// A name or a numeric ID.
    pub(crate) user: Option<String>,
    /// A name or a numeric ID.
    pub(crate) group: Option<String>,
}

impl SocketFile {
    /// Replaces a socket left by a crash, but no live socket and no other file.
    pub(super) async fn bind(&self) -> io::Result<UnixListener> {
        let user = self
            .user
            .as_deref()
            .map(|name| id("/etc/passwd", name))
            .transpose()?;
        let group = self
            .group
            .as_deref()
            .map(|name| id("/etc/group", name))
            .transpose()?;
        if fs::symlink_metadata(&self.path).is_ok_and(|file| file.file_type().is_socket())
            && let Err(error) = UnixStream::connect(&self.path).await
            && error.kind() == io::ErrorKind::ConnectionRefused
        {
            fs::remove_file(&self.path)?;
        }
        let socket = UnixSocket::new_stream()?;
        socket.bind(&self.path)?;
        // Clients cannot connect before `listen`, so none bypasses the permissions.
        if let Some(mode) = self.mode {
            fs::set_permissions(&self.path, Permissions::from_mode(mode))?;
        }
        chown(&self.path, user, group)?;
        socket.listen(1024)
    }
}

fn id(database: &str, name: &str) -> io::Result<u32> {
    if let Ok(id) = name.parse() {
        return Ok(id);
    }
    let found = fs::read_to_string(database)?.lines().find_map(|line| {
        let mut fields = line.strip_prefix(name)?.strip_prefix(':')?.split(':');
        fields.nth(1)?.parse().ok()
    });
    found.ok_or_else(|| io::Error::other(format!("{name:?} is not in {database}: use its ID")))
}
