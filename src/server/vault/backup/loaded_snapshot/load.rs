//! Verifies that an archive is this cluster's, or rebuilds an earlier state, then writes its
//! entries to a file in key order.

use std::fs::File;
use std::io;
use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use super::entries::LoadedReader;
use super::{LoadedSnapshot, Origin, refuse_second, shares};
use crate::barrier::UnsealKey;
use crate::depot::Depot;
use crate::logical::{bad, data};
use crate::vault::backup::archived::{Archived, OpeningEntries};
use crate::vault::backup::external::is_own;
use crate::vault::backup::restore::verified_archive;
use crate::vault::backup::{Backups, Point};
use crate::vault::seal::OpenError;
use crate::vault::storage::{Session, Unsealed};
use crate::vault::{Response, Result, Scratch, VaultError, blocking};

/// The data of secrets engines. Nothing else is extracted, so old tokens and keys stay unreadable.
const SECRETS: &str = "logical/";

/// An archive of this cluster, and the keys that it was encrypted under.
struct OwnArchive {
    archived: Archived,
    unsealed: Arc<Unsealed>,
}

impl Backups {
    pub(crate) fn may_load_snapshot(&self) -> Result<()> {
        refuse_second(self.loaded_snapshot.present().as_deref())
    }

    /// `shares` are for a snapshot that this node's keys and seal do not open.
    pub(crate) async fn load(&self, spooled: File, shares: Option<&str>) -> Result<Response> {
        let key = shares.map(shares::combined).transpose()?;
        let loaded = self.begin_load(|cluster| self.loaded_snapshot.begin(cluster, None))?;
        match self.own_archive(spooled, key).await {
            Ok(_) if !self.loaded_snapshot.holds(&loaded) => {
                bad("the snapshot was unloaded while it was being verified")
            }
            Ok(own) => {
                self.extract(&loaded, own);
                Ok(data(loaded.json()))
            }
            Err(error) => {
                self.loaded_snapshot.remove(&loaded.id);
                Err(error)
            }
        }
    }

    /// As [`Self::load`], for a snapshot that a schedule stored. Loads in the background.
    pub(crate) fn load_stored_snapshot(
        &self,
        depot: Depot,
        file: String,
        origin: Origin,
    ) -> Result<Response> {
        let loaded =
            self.begin_load(|cluster| self.loaded_snapshot.begin(cluster, Some(origin)))?;
        let told = data(loaded.json());
        let (backups, stop) = (self.this.clone(), loaded.stop.clone());
        let scratch = Arc::clone(&self.scratch);
        let loaded = Arc::downgrade(&loaded);
        tokio::spawn(async move {
            let keep = move |input: &mut dyn io::Read| {
                let kept = scratch.keep(input);
                kept.map_err(|error| error.to_string())
            };
            let fetched = depot.fetch(&file, keep, &stop).await;
            let Some(backups) = backups.upgrade() else {
                return;
            };
            let own = match fetched {
                Ok(spooled) => backups.own_archive(spooled, None).await,
                Err(error) => bad(error.to_string()),
            };
            let Some(loaded) = loaded.upgrade() else {
                return;
            };
            match own {
                Ok(own) => backups.extract(&loaded, own),
                Err(error) => loaded.end(Err(error)),
            }
        });
        Ok(told)
    }

    /// Rebuilds the state at `point` in the background, until it is unloaded.
    pub(super) fn load_earlier(self: &Arc<Self>, point: Point) -> Result<Response> {
        let loaded =
            self.begin_load(|cluster| self.loaded_snapshot.begin_earlier(cluster, point))?;
        let response = data(loaded.json());
        let (backups, stop) = (Arc::clone(self), loaded.stop.clone());
        let loaded = Arc::downgrade(&loaded);
        tokio::spawn(async move {
            let turn = stop.run_until_cancelled(backups.loaded_snapshot.turn.lock());
            let Some(_turn) = turn.await else { return };
            // Dropping a rebuild would leave its blocking work running beside the next.
            let outcome = backups.secrets_at(point, stop.clone()).await;
            if let Some(loaded) = loaded.upgrade() {
                loaded.end(outcome);
            }
        });
        Ok(response)
    }

    /// The rebuild authenticates its files, so there is no seal to check.
    async fn secrets_at(&self, point: Point, stop: CancellationToken) -> Result<Session> {
        let state = self.schedules.state_at(point).await?;
        let scratch = Arc::clone(&self.scratch);
        let extracting = blocking(move || {
            let opening = OpeningEntries::with_mounts((state.source.entries)());
            let entries =
                (state.source.entries)().map(|it| Ok((it.key().to_owned(), it.value().to_vec())));
            let secrets = extracted(entries, 0, &scratch, &stop)?;
            match state.failure.get() {
                Some(error) => Err(VaultError::Internal(error.clone())),
                None => Ok((opening, secrets)),
            }
        });
        let (opening, secrets) = extracting.await?;
        let live = self.storage.session().await?;
        let keys = own_keys(self.seal.reopen_or_unwrap(&live.unsealed, &opening).await)?;
        Ok(Session::new(Arc::new(secrets), keys))
    }

    /// Takes a place, which only the active node may hold. `claim` gets the cluster's id.
    fn begin_load(
        &self,
        claim: impl FnOnce(String) -> Result<Arc<LoadedSnapshot>>,
    ) -> Result<Arc<LoadedSnapshot>> {
        self.storage.observe();
        let cluster_id = self.storage.keys().map(|keys| keys.cluster.id.clone());
        let loaded = claim(cluster_id.unwrap_or_default())?;
        if !self.storage.is_active() {
            self.loaded_snapshot.clear();
            return Err(VaultError::Standby);
        }
        Ok(loaded)
    }

    /// Verifies an archive and finds its keys. The current keys lead to them if it is this
    /// cluster's, even if it predates a rotation or postdates a restore.
    async fn own_archive(&self, spooled: File, key: Option<UnsealKey>) -> Result<OwnArchive> {
        let archived = verified_archive(spooled, &Arc::default()).await?;
        if archived.archive.lost_ranges().is_some() {
            return bad("the snapshot is partial, so it can be restored but not loaded");
        }
        // Take the keys after the verification, so that they do not outlive a seal during it.
        let live = self.storage.session().await?;
        let unsealed = match (self.verified_keys(&live, &archived).await, key) {
            (Err(_), Some(key)) => shares::open(self, &live, &archived, key).await?,
            (Err(VaultError::BadRequest(text)), None) => {
                return bad(format!("{text}. {GIVE_SHARES}"));
            }
            (verified, _) => verified?,
        };
        Ok(OwnArchive { archived, unsealed })
    }

    async fn verified_keys(&self, live: &Session, archived: &Archived) -> Result<Arc<Unsealed>> {
        let unsealed = own_keys(
            self.seal
                .reopen_or_unwrap(&live.unsealed, &archived.opening)
                .await,
        )?;
        // Another cluster may use the same key service.
        if !is_own(live, &unsealed) {
            return bad(FOREIGN);
        }
        let session = Session::new(Arc::new(archived.opening.clone()), Arc::clone(&unsealed));
        let check = async |state| {
            archived
                .check_seal(self.seal.archive_seal(state).await?)
                .await
        };
        // After a seal migration, the server seals an earlier moment with the present seal.
        if let Err(error) = check(&session).await
            && check(live).await.is_err()
        {
            return bad(format!("{OTHER_SEAL}: {error}"));
        }
        Ok(unsealed)
    }

    /// Extracts the entries in the background, until `loaded` is dropped or canceled.
    fn extract(&self, loaded: &Arc<LoadedSnapshot>, own: OwnArchive) {
        let scratch = Arc::clone(&self.scratch);
        let (loaded, stop) = (Arc::downgrade(loaded), loaded.stop.clone());
        tokio::task::spawn_blocking(move || {
            let entries = own.archived.entries();
            let entries = entries.and_then(|it| extracted(it, own.archived.bytes, &scratch, &stop));
            let session = entries.map(|entries| Session::new(Arc::new(entries), own.unsealed));
            if let Some(loaded) = loaded.upgrade() {
                loaded.end(session);
            }
        });
    }
}

const OTHER_SEAL: &str = "the snapshot is not from this cluster, or the seal of its time is no \
     longer configured";
const GIVE_SHARES: &str = "If it is from the other cluster of a DR pair, or newer than this \
     cluster's volume images, give its key shares with -unseal-key-file";
const FOREIGN: &str =
    "the snapshot is not from this cluster: this cluster's keys cannot decrypt it";

fn own_keys(opened: Result<Unsealed, OpenError>) -> Result<Arc<Unsealed>> {
    match opened {
        // The id may differ: a cluster bootstrapped from an archive keeps the original's keys.
        Ok(unsealed) => Ok(Arc::new(unsealed)),
        Err(OpenError::WrongRootKey) => bad(FOREIGN),
        Err(OpenError::Other(error)) => bad(format!("{FOREIGN}: {error}")),
    }
}

fn extracted(
    entries: impl Iterator<Item = io::Result<(String, Vec<u8>)>>,
    bytes: u64,
    scratch: &Scratch,
    stop: &CancellationToken,
) -> Result<LoadedReader> {
    let entries = entries.map(|entry| match stop.is_cancelled() {
        true => Err(io::Error::other("loading was canceled")),
        false => entry,
    });
    let is_secret = |(key, _): &(String, Vec<u8>)| key.starts_with(SECRETS);
    let entries = entries.filter(|entry| entry.as_ref().map_or(true, is_secret));
    LoadedReader::extract(scratch, bytes, entries)
}
