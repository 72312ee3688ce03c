//! Writes one device's records on a thread of its own. A write can block forever, so it
//! must occupy neither the runtime nor the blocking pool, which storage needs.

use std::fs::{DirBuilder, File, Permissions};
use std::io::{self, IoSlice, Read, Write};
use std::net::{TcpStream, ToSocketAddrs, UdpSocket};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt, PermissionsExt};
use std::os::unix::net::{UnixDatagram, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

use crate::vault::lock;

/// The longest that a request waits for a device to accept one record.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(5);
/// The most records in one write.
const BATCH_MAX: usize = 64;
const BLOCKED: &str = "timed out writing the record";

pub(super) enum Destination {
    Discard,
    Stdout,
    /// Mode 0 leaves the permissions of an existing file alone.
    File {
        path: PathBuf,
        mode: u32,
    },
    Socket {
        transport: Transport,
        address: String,
        timeout: Duration,
    },
    Syslog {
        path: String,
        priority: usize,
        tag: String,
    },
}

#[derive(Clone, Copy)]
pub(super) enum Transport {
    Tcp,
    Udp,
    Unix,
    UnixDatagram,
}

type Job = (Vec<u8>, oneshot::Sender<Result<(), String>>);

/// The thread ends when this is dropped.
pub(super) struct Sink {
    device: String,
    jobs: mpsc::Sender<Job>,
    /// Records that the next caller to resume passes on.
    held: Mutex<Vec<Job>>,
    writing_since: Arc<Mutex<Option<Instant>>>,
    last_logged: Mutex<Option<Instant>>,
}

impl Sink {
    pub(super) fn start(device: &str, destination: Destination) -> Self {
        let (jobs, queue) = mpsc::channel();
        let writing_since = Arc::<Mutex<_>>::default();
        let since = Arc::clone(&writing_since);
        let thread = std::thread::Builder::new().name("audit".to_owned());
        if let Err(error) = thread.spawn(move || destination.serve(&queue, &since)) {
            tracing::error!(device, %error, "failed to start the audit device");
        }
        Self {
            device: device.to_owned(),
            jobs,
            held: Mutex::default(),
            writing_since,
            last_logged: Mutex::default(),
        }
    }

    pub(super) async fn write(&self, line: Vec<u8>) -> Result<(), String> {
        self.send(line).await.inspect_err(|error| {
            let mut last = lock(&self.last_logged);
            if last.is_none_or(|last| WAIT_MAX < last.elapsed()) {
                *last = Some(Instant::now());
                tracing::error!(
                    device = self.device,
                    error,
                    "audit device did not accept a record"
                );
            }
        })
    }

    async fn send(&self, line: Vec<u8>) -> Result<(), String> {
        // This also bounds the queue: nothing joins it behind a blocked write.
        if lock(&self.writing_since).is_some_and(|since| WAIT_MAX <= since.elapsed()) {
            return Err(BLOCKED.to_owned());
        }
        let (done, written) = oneshot::channel();
        lock(&self.held).push((line, done));
        // Waking the thread costs more than a record, so the requests that are ready share that.
        tokio::task::yield_now().await;
        let held = std::mem::take(&mut *lock(&self.held));
        for job in held {
            (self.jobs.send(job)).map_err(|_| "the device is not running")?;
        }
        let written = tokio::time::timeout(WAIT_MAX, written).await;
        written.ok().and_then(Result::ok).ok_or(BLOCKED)?
    }
}

impl Destination {
    fn serve(&self, queue: &mpsc::Receiver<Job>, writing_since: &Mutex<Option<Instant>>) {
        let (mut open, mut paused_until) = (None, Instant::now());
        let mut jobs = Vec::new();
        for first in queue {
            jobs.push(first);
            jobs.extend(queue.try_iter().take(BATCH_MAX - 1));
            jobs.retain(|(_, done)| !done.is_closed());
            *lock(writing_since) = Some(Instant::now());
            let mut accepted = open.as_ref().map_or(0, |file| write_together(file, &jobs));
            for (line, done) in jobs.drain(..) {
                if let Some(rest) = accepted.checked_sub(line.len()) {
                    accepted = rest;
                    let _ = done.send(Ok(()));
                    continue;
                }
                // Opening the file again ends a partial line.
                open.take_if(|_| 0 < std::mem::take(&mut accepted));
                if done.is_closed() || Instant::now() < paused_until {
                    continue;
                }
                *lock(writing_since) = Some(Instant::now());
                let written = self.write(&mut open, line);
                if written.as_ref().is_err_and(is_timeout) {
                    // Otherwise every request would wait for the same timeout.
                    paused_until = Instant::now() + WAIT_MAX;
                }
                let _ = done.send(written.map_err(|error| error.to_string()));
            }
            *lock(writing_since) = None;
        }
    }

    fn write(&self, open: &mut Option<File>, mut line: Vec<u8>) -> io::Result<()> {
        if let Self::Syslog { priority, tag, .. } = self {
            let time = chrono::Local::now().format("%b %e %T");
            let header = format!("<{priority}>{time} {tag}[{}]: ", std::process::id());
            line.splice(..0, header.into_bytes());
        }
        if let Some(mut file) = open.take().filter(|file| self.is_connected(file)) {
            match file.write_all(&line) {
                Ok(()) => *open = Some(file),
                Err(error) if is_timeout(&error) => return Err(error),
                Err(_) => {}
            }
        }
        if open.is_none() {
            let mut file = self.open()?;
            file.write_all(&line)?;
            *open = Some(file);
        }
        Ok(())
    }

    /// TCP accepts, and loses, the first write after its peer has closed.
    fn is_connected(&self, mut file: &File) -> bool {
        if !matches!(
            self,
            Self::Socket {
                transport: Transport::Tcp,
                ..
            }
        ) {
            return true;
        }
        rustix::io::ioctl_fionbio(file, true).is_ok()
            && file
                .read(&mut [0; 1024])
                .map_or_else(|error| is_timeout(&error), |bytes| 0 < bytes)
            && rustix::io::ioctl_fionbio(file, false).is_ok()
    }

    pub(super) fn open(&self) -> io::Result<File> {
        let (place, opened) = match self {
            Self::Discard => return File::options().write(true).open("/dev/null"),
            Self::Stdout => return Ok(io::stdout().as_fd().try_clone_to_owned()?.into()),
            Self::File { path, mode } => (path.display().to_string(), append(path, *mode)),
            Self::Socket {
                transport,
                address,
                timeout,
            } => (address.clone(), connect(*transport, address, *timeout)),
            Self::Syslog { path, .. } => {
                let datagram = connect(Transport::UnixDatagram, path, WAIT_MAX);
                (
                    path.clone(),
                    datagram.or_else(|_| connect(Transport::Unix, path, WAIT_MAX)),
                )
            }
        };
        opened.map_err(|error| io::Error::new(error.kind(), format!("open {place}: {error}")))
    }
}

/// Appends several records with one call, and returns the bytes written. Only a regular file takes
/// them: a pipe could interleave them with another writer's, and a datagram holds one record.
fn write_together(mut file: &File, jobs: &[Job]) -> usize {
    if jobs.len() < 2 || !file.metadata().is_ok_and(|about| about.is_file()) {
        return 0;
    }
    let lines: Vec<_> = jobs.iter().map(|(line, _)| IoSlice::new(line)).collect();
    file.write_vectored(&lines).unwrap_or(0)
}

fn is_timeout(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::TimedOut | io::ErrorKind::WouldBlock
    )
}

fn append(path: &Path, mode: u32) -> io::Result<File> {
    if let Some(folder) = path.parent() {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(folder)?;
    }
    let mut file = File::options()
        .append(true)
        .create(true)
        .mode(0o600)
        .open(path)?;
    let about = file.metadata()?;
    if about.is_file() {
        if mode != 0 && about.permissions().mode() & 0o7777 != mode {
            file.set_permissions(Permissions::from_mode(mode))?;
        }
        // A full disk can leave half a record; the next one must start its own line.
        let mut last = [0];
        let read = File::open(path)
            .and_then(|file| file.read_exact_at(&mut last, about.len().saturating_sub(1)));
        if read.is_ok() && last != *b"\n" {
            file.write_all(b"\n")?;
        }
    }
    Ok(file)
}

fn connect(transport: Transport, address: &str, timeout: Duration) -> io::Result<File> {
    let timeout = if timeout.is_zero() { WAIT_MAX } else { timeout };
    let unresolved = || io::Error::other("the name has no address");
    let socket: OwnedFd = match transport {
        Transport::Tcp => {
            let mut stream = Err(unresolved());
            for peer in address.to_socket_addrs()? {
                stream = stream.or_else(|_| TcpStream::connect_timeout(&peer, timeout));
            }
            let stream = stream?;
            stream.set_write_timeout(Some(timeout))?;
            stream.set_nodelay(true)?;
            stream.into()
        }
        Transport::Udp => {
            let peer = address.to_socket_addrs()?.next().ok_or_else(unresolved)?;
            let socket = UdpSocket::bind(if peer.is_ipv4() {
                "0.0.0.0:0"
            } else {
                "[::]:0"
            })?;
            socket.connect(peer)?;
            socket.into()
        }
        Transport::Unix => {
            let stream = UnixStream::connect(address)?;
            stream.set_write_timeout(Some(timeout))?;
            stream.into()
        }
        Transport::UnixDatagram => {
            let socket = UnixDatagram::unbound()?;
            socket.connect(address)?;
            socket.set_write_timeout(Some(timeout))?;
            socket.into()
        }
    };
    Ok(socket.into())
}
