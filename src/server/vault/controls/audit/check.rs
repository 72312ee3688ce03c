//! Predicts whether audit devices would work on this node. It sends no record, and leaves no file.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;

use futures_util::future::join_all;
use rustix::fs::OFlags;
use tokio::sync::oneshot;

use super::paths::DEVICES_MAX;
use super::sink::{Destination, WAIT_MAX};
use crate::logical::bad;
use crate::vault::{AuditDevice, AuditSettings, Result};

/// The devices that this node would have if storage held `stored`, by path, each with the reason
/// why it would accept no record.
pub(crate) async fn check(
    stored: Vec<AuditDevice>,
    settings: &AuditSettings,
) -> Result<BTreeMap<String, Option<String>>> {
    if DEVICES_MAX < stored.len() {
        return bad(format!(
            "at most {DEVICES_MAX} audit devices can be checked"
        ));
    }
    // A stanza overrides the stored device at its path.
    let devices = stored.iter().chain(&settings.devices);
    let devices: BTreeMap<_, _> = devices.map(|it| (&it.path, it)).collect();
    let checks = devices.into_values().map(check_device);
    let failures = join_all(checks).await.into_iter();
    Ok(failures.collect())
}

async fn check_device(device: &AuditDevice) -> (String, Option<String>) {
    let checking = async {
        let destination = device.format().and(device.destination())?;
        // As with a device's writes, this may block forever.
        let (done, checked) = oneshot::channel();
        let thread = std::thread::Builder::new().name("audit".to_owned());
        let started = thread.spawn(move || done.send(try_opening(&destination)));
        started.map_err(|error| error.to_string())?;
        match tokio::time::timeout(WAIT_MAX, checked).await {
            Ok(Ok(opened)) => opened.map_err(|error| error.to_string()),
            _ => Err("timed out opening the device".to_owned()),
        }
    };
    (device.path.clone(), checking.await.err())
}

fn try_opening(destination: &Destination) -> io::Result<()> {
    match destination {
        Destination::File { path, mode } => try_appending(path, *mode)
            .map_err(|error| io::Error::other(format!("open {}: {error}", path.display()))),
        other => other.open().map(drop),
    }
}

fn try_appending(path: &Path, mode: u32) -> io::Result<()> {
    // Without this flag, a pipe that has no reader would block.
    let flags = OFlags::NONBLOCK.bits().cast_signed();
    let mut file = match File::options().append(true).custom_flags(flags).open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            // The device would create the missing folders.
            let folder = path.ancestors().find(|it| it.symlink_metadata().is_ok());
            return tempfile::tempfile_in(folder.unwrap_or(Path::new(".")))?.write_all(b"\n");
        }
        opened => opened?,
    };
    let about = file.metadata()?;
    if !about.is_file() {
        return file.write(&[]).map(drop);
    }
    // The device would change the mode, which only the owner may do.
    if mode != 0 && about.permissions().mode() & 0o7777 != mode {
        file.set_permissions(about.permissions())?;
    }
    let space = rustix::fs::fstatvfs(&file)?;
    match space.f_bavail == 0 && 0 < space.f_blocks {
        true => Err(io::ErrorKind::StorageFull.into()),
        false => Ok(()),
    }
}
