//! Small objects in subfolders of a destination, as continuous archiving stores them.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use object_store::path::PathPart;
use object_store::{Error, ObjectStoreExt as _};
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

use super::bucket::Bucket;
use super::folder::{Folder, blocking, failed};
use super::{Depot, DepotError, Parcel};

/// Measuring local subfolders reads every name in them.
const MEASURE_INTERVAL: Duration = Duration::from_secs(60);
const NAMES_MAX: usize = 4 << 20;

/// Whether a destination has a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Presence {
    /// It exists, and nothing suggests that it cannot be read.
    Readable,
    /// It exists but cannot be read, as in cold storage.
    Unreadable,
    /// The destination says that it does not exist.
    Missing,
    /// The destination gave this error, which is no evidence of loss.
    Unknown(String),
}

/// How [`Objects::presence`] looks at an object in a bucket.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Probe {
    /// Reads none of it.
    Metadata,
    /// Reads one byte, because an object in cold storage shows only then.
    FirstByte,
}

/// The result of [`Objects::find`].
pub enum Found {
    /// What [`Objects::get`] returns.
    Content(Vec<u8>),
    /// The destination says that it does not exist.
    Missing,
    /// The credentials may not read it, or it is in cold storage.
    Refused,
}

/// A destination's subfolders. Names hold only letters, digits, `.`, `_` and `-`.
#[derive(Clone)]
pub struct Objects {
    depot: Arc<Depot>,
    /// When the local subfolders were last measured, and their bytes including those written since.
    used: Arc<Mutex<Option<(Instant, u64)>>>,
    /// Why the last [`Self::put`] could not read its object back.
    unverified: Arc<Mutex<Option<String>>>,
}

impl Objects {
    /// Contacts nothing yet.
    #[must_use]
    pub fn new(depot: Depot) -> Self {
        Self {
            depot: Arc::new(depot),
            used: Arc::default(),
            unverified: Arc::default(),
        }
    }

    /// The same destination, where the files and folders that `is_exempt` selects do not count
    /// against `local_max_space`.
    #[must_use]
    pub fn exempting(&self, is_exempt: impl Fn(&str) -> bool + Send + Sync + 'static) -> Self {
        let Depot::Folder(local) = &*self.depot else {
            return self.clone();
        };
        let mut local = local.clone();
        local.is_exempt = Arc::new(is_exempt);
        Self {
            depot: Arc::new(Depot::Folder(local)),
            ..self.clone()
        }
    }

    /// The destination itself, which holds the snapshots.
    #[must_use]
    pub fn depot(&self) -> &Depot {
        &self.depot
    }

    /// As [`Depot::place`].
    #[must_use]
    pub fn place(&self) -> String {
        self.depot.place()
    }

    /// As [`Depot::store`], but a snapshot that a bucket does not give back is stored all the same.
    /// The inner error then says why it is not verified.
    pub async fn store(
        &self,
        parcel: Parcel,
        stop: &CancellationToken,
    ) -> Result<Result<(), DepotError>, DepotError> {
        match &*self.depot {
            Depot::Folder(local) => local.store(parcel, stop).await.map(Ok),
            Depot::Bucket(bucket) => bucket.store(parcel, stop).await,
        }
    }

    /// Why the last [`Self::put`] stored its object without verifying it.
    pub async fn unverified(&self) -> Option<String> {
        self.unverified.lock().await.clone()
    }

    /// Stores `content`, and reads it back if the destination allows that. A local folder keeps
    /// `headroom` bytes free for the next snapshots, without which retention would never free any.
    pub async fn put(
        &self,
        (folder, name): (&str, &str),
        content: Vec<u8>,
        headroom: u64,
    ) -> Result<(), DepotError> {
        let content = Bytes::from(content);
        match &*self.depot {
            Depot::Folder(local) => {
                self.reserve(local, content.len() as u64, headroom).await?;
                let (parent, inner) = (local.clone(), local.subfolder(folder));
                let parcel = parcel(name, content);
                blocking(move || parent.store_within(&inner, parcel)).await
            }
            Depot::Bucket(bucket) => {
                let (path, shown) = (bucket.path(folder), format!("{folder}/{name}"));
                let path = path.join(PathPart::from(name));
                let stored = bucket.store.put(&path, content.clone().into()).await;
                stored.map_err(|error| bucket.failed("upload", &shown, &error))?;
                let (verify, never) = (parcel(name, content).verify, CancellationToken::new());
                let verified = bucket.verify(&shown, verify, &never).await?;
                *self.unverified.lock().await = verified.err().map(|it| it.to_string());
                Ok(())
            }
        }
    }

    async fn reserve(&self, local: &Folder, bytes: u64, headroom: u64) -> Result<(), DepotError> {
        let mut known = self.used.lock().await;
        // After a refusal the next call measures again.
        let recent = known
            .take()
            .filter(|(at, _)| at.elapsed() < MEASURE_INTERVAL);
        let local = local.clone();
        let reserving = move || {
            let snapshots = local.create_and_measure(0)?;
            let (at, used) = match recent {
                Some(recent) => recent,
                None => {
                    let all = local.create_and_measure(1)?;
                    (Instant::now(), all.saturating_sub(snapshots))
                }
            };
            local.check_room(snapshots + used, bytes.saturating_add(headroom))?;
            Ok((at, used + bytes))
        };
        *known = Some(blocking(reserving).await?);
        Ok(())
    }

    /// The first `bytes_max` + 1 bytes of an object.
    pub async fn get(
        &self,
        (folder, name): (&str, &str),
        bytes_max: u64,
    ) -> Result<Vec<u8>, DepotError> {
        let take = move |input: &mut dyn Read| {
            let mut content = Vec::new();
            let read = input.take(bytes_max + 1).read_to_end(&mut content);
            read.map(|_| content).map_err(|error| error.to_string())
        };
        self.read(&format!("{folder}/{name}"), take).await
    }

    /// Gives the object or snapshot at `path` to `take`, which may block.
    pub async fn read<T: Send + 'static>(
        &self,
        path: &str,
        take: impl FnOnce(&mut dyn Read) -> Result<T, String> + Send + 'static,
    ) -> Result<T, DepotError> {
        match &*self.depot {
            Depot::Folder(local) => {
                let path = local.path.join(path);
                let reading = move || {
                    let mut file = File::open(&path).map_err(failed("open", &path))?;
                    take(&mut file).map_err(|text| failed("read", &path)(io::Error::other(text)))
                };
                blocking(reading).await
            }
            Depot::Bucket(bucket) => bucket.fetch(path, take, &CancellationToken::new()).await,
        }
    }

    /// Looks for the object or snapshot at `path`, without downloading it.
    pub async fn presence(&self, path: &str, probe: Probe) -> Presence {
        let found = match &*self.depot {
            Depot::Bucket(bucket) => object_presence(bucket, path, probe).await,
            Depot::Folder(local) => {
                let path = local.path.join(path);
                blocking(move || file_presence(&path)).await
            }
        };
        found.unwrap_or_else(|error| Presence::Unknown(error.to_string()))
    }

    /// As [`Self::get`], for an object that may be missing or unreadable.
    pub async fn find(&self, path: (&str, &str), bytes_max: u64) -> Result<Found, DepotError> {
        let error = match self.get(path, bytes_max).await {
            Ok(content) => return Ok(Found::Content(content)),
            Err(error) => error,
        };
        let path = format!("{}/{}", path.0, path.1);
        let Depot::Bucket(bucket) = &*self.depot else {
            return match self.presence(&path, Probe::Metadata).await {
                Presence::Missing => Ok(Found::Missing),
                Presence::Unreadable => Ok(Found::Refused),
                _ => Err(error),
            };
        };
        match bucket.store.get(&bucket.path(&path)).await {
            Err(Error::NotFound { .. }) => Ok(Found::Missing),
            Err(refusal) if is_refusal(&refusal) => Ok(Found::Refused),
            _ => Err(error),
        }
    }

    /// Passes `state` and each name in `folder` that sorts after `after` to `visit`, in any order.
    /// A missing folder is empty.
    pub async fn scan<S: Send + 'static>(
        &self,
        (folder, after): (&str, &str),
        mut state: S,
        visit: impl Fn(&mut S, &str) + Send + 'static,
    ) -> Result<S, DepotError> {
        let bucket = match &*self.depot {
            Depot::Bucket(bucket) => bucket,
            Depot::Folder(local) => {
                let (path, after) = (local.path.join(folder), after.to_owned());
                return blocking(move || {
                    let listed = each_name(&path, |name| {
                        if *after < *name {
                            visit(&mut state, name);
                        }
                    });
                    listed.map(|()| state).map_err(failed("list", &path))
                })
                .await;
            }
        };
        let prefix = bucket.path(folder);
        let mut objects = match after {
            "" => bucket.store.list(Some(&prefix)),
            _ => {
                let offset = prefix.clone().join(PathPart::from(after));
                bucket.store.list_with_offset(Some(&prefix), &offset)
            }
        };
        let failed = |error| bucket.failed("list", folder, &error);
        while let Some(object) = objects.try_next().await.map_err(failed)? {
            if let Some(name) = object.location.filename().filter(|name| after < *name) {
                visit(&mut state, name);
            }
        }
        Ok(state)
    }

    /// The sorted names of the snapshots and subfolders that start with `prefix`.
    pub async fn top_level(&self, prefix: &str) -> Result<Vec<String>, DepotError> {
        let own = prefix.to_owned();
        let add = move |names: &mut Vec<String>, name: &str| {
            if name.starts_with(&own) && names.len() <= NAMES_MAX {
                names.push(name.to_owned());
            }
        };
        let mut names = Vec::new();
        if let Depot::Bucket(bucket) = &*self.depot {
            let listed = bucket.store.list_with_delimiter(Some(&bucket.folder)).await;
            let listed = listed.map_err(|error| bucket.failed("list", "", &error))?;
            let objects = listed.objects.iter().map(|it| &it.location);
            let found = listed.common_prefixes.iter().chain(objects);
            found
                .filter_map(|it| it.filename())
                .for_each(|name| add(&mut names, name));
        } else {
            names = self.scan(("", ""), names, add).await?;
        }
        if NAMES_MAX < names.len() {
            let text = format!("{} has over {NAMES_MAX} snapshots", self.place());
            return Err(DepotError::Settings(text));
        }
        names.sort();
        Ok(names)
    }

    /// Removes an object, if it exists.
    pub async fn remove(&self, (folder, name): (&str, &str)) -> Result<(), DepotError> {
        self.depot.remove(&format!("{folder}/{name}")).await
    }

    /// Removes `folder` if it is empty. A bucket has no empty folders.
    pub async fn remove_folder(&self, folder: &str) {
        if let Depot::Folder(local) = &*self.depot {
            let _ = tokio::fs::remove_dir(local.path.join(folder)).await;
        }
    }
}

fn file_presence(path: &Path) -> Result<Presence, DepotError> {
    match File::open(path).map_err(|it| (it.kind(), it)) {
        Ok(_) => Ok(Presence::Readable),
        Err((io::ErrorKind::NotFound, _)) => Ok(Presence::Missing),
        Err((io::ErrorKind::PermissionDenied, _)) if path.exists() => Ok(Presence::Unreadable),
        Err((_, error)) => Err(failed("open", path)(error)),
    }
}

/// S3 responds with 403 for a missing object if the credentials may not list, but also for every
/// object if they are revoked. Only 404 therefore counts as missing.
async fn object_presence(
    bucket: &Bucket,
    path: &str,
    probe: Probe,
) -> Result<Presence, DepotError> {
    let location = bucket.path(path);
    match bucket.store.head(&location).await {
        Ok(_) if probe == Probe::Metadata => Ok(Presence::Readable),
        Ok(_) => match bucket.store.get_range(&location, 0..1).await {
            Err(error) if is_refusal(&error) => Ok(Presence::Unreadable),
            // Some stores mishandle ranges.
            _ => Ok(Presence::Readable),
        },
        Err(Error::NotFound { .. }) => Ok(Presence::Missing),
        Err(error) => Err(bucket.failed("check", path, &error)),
    }
}

/// S3 responds with 403 for an object in cold storage, and Azure with 409.
fn is_refusal(error: &Error) -> bool {
    matches!(
        error,
        Error::PermissionDenied { .. } | Error::AlreadyExists { .. }
    )
}

const DIFFERS: &str = "it does not match the data written";

fn parcel(name: &str, content: Bytes) -> Parcel {
    let expected = content.clone();
    let verify = move |input: &mut dyn Read| {
        let mut stored = Vec::new();
        let read = (input.take(expected.len() as u64 + 1)).read_to_end(&mut stored);
        read.map_err(|error| error.to_string())?;
        (stored == expected).then_some(()).ok_or(DIFFERS.to_owned())
    };
    Parcel {
        name: name.to_owned(),
        bytes: content.len() as u64,
        write: Box::new(move |output| output.write_all(&content)),
        verify: Box::new(verify),
    }
}

fn each_name(path: &Path, mut visit: impl FnMut(&str)) -> io::Result<()> {
    match fs::read_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        entries => entries?.try_for_each(|entry| {
            visit(&entry?.file_name().to_string_lossy());
            Ok(())
        }),
    }
}
