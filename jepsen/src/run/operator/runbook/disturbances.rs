//! What goes wrong around a cluster: its clocks and its destination.

use std::time::Duration;

use anyhow::bail;
use futures_util::TryFutureExt as _;
use serde_json::json;
use tokio::time::sleep;

use super::{ARCHIVE, Operator};
use crate::run::operator::machine::CLOCK_JUMP;
use crate::run::operator::model::State;
use crate::run::operator::moment;
use crate::run::operator::step::Action;
use crate::run::operator::violation::{Invariant, Refused};

/// Longer than the time between two batches.
const UNMOUNT: Duration = Duration::from_secs(3);
const ARCHIVED: [&str; 3] = [".snap", ".base", ".batch"];

impl Operator<'_> {
    /// Sets clocks ahead for some seconds. A `busy` client tidies and fetches the CRL meanwhile.
    pub(super) async fn jump_clock(&self, action: &Action) -> anyhow::Result<()> {
        let (at, cluster) = (action.cluster, self.cluster(action.cluster));
        let hosts = match action.has("all") {
            true => Vec::from_iter(self.hosts(at, State::Up)),
            false => vec![self.active(at).await?],
        };
        let shift = |seconds| {
            hosts.iter().try_for_each(|host| {
                self.note(format!(
                    "# set the clock of {} {seconds} s ahead",
                    host.name
                ));
                host.set_clock(seconds)
            })
        };
        let end = sleep(Duration::from_secs(
            action.words[0].trim_end_matches('s').parse()?,
        ));
        shift(CLOCK_JUMP.as_secs().cast_signed())?;
        if action.has("busy") && cluster.serves_clients() && !cluster.is_disk_full {
            let body = json!({"tidy_cert_store": true, "tidy_revoked_certs": true});
            // The checks judge the effects, whatever the responses are.
            let _ = (self.request(at, "pki/tidy", body).await, self.crl(at).await);
        }
        end.await;
        shift(0)
    }

    pub(super) async fn disturb_destination(&self, action: &Action) -> anyhow::Result<()> {
        let destination = &self.site.destination;
        let lost = match action.words[0] {
            "cold" => return self.rebuild_despite_cold_files(action.cluster).await,
            "unmount" => {
                self.note(format!(
                    "umount backups; sleep {}; mount backups",
                    UNMOUNT.as_secs()
                ));
                destination.unmount()?;
                sleep(UNMOUNT).await;
                return destination.mount();
            }
            // A lifecycle rule deletes the older half.
            "expire" => {
                let mut files = destination.files(&ARCHIVED);
                files.truncate(files.len().div_ceil(2));
                files
            }
            _ => {
                let batches = destination.files(&[".batch"]);
                let middle = batches.len() / 2;
                Vec::from_iter(batches.into_iter().nth(middle))
            }
        };
        for file in lost {
            self.note(format!("rm {}", file.path.display()));
            destination.lose(&file);
        }
        Ok(())
    }

    /// Rebuilds a cluster's newest state while the files before its latest snapshot are unreadable.
    async fn rebuild_despite_cold_files(&self, at: usize) -> anyhow::Result<()> {
        let schedule = match self.cluster(at).acts() {
            true => self.schedule(at, ARCHIVE).await?,
            false => None,
        };
        let Some((Ok(stream), schedule)) = schedule.map(|it| (self.stream(&it), it)) else {
            bail!(Refused("it archives no changes".to_owned()));
        };
        let destination = &self.site.destination;
        let mut files = destination.files(&ARCHIVED);
        // Mounting hides a snapshot or a base file that a node wrote to the empty mount point.
        let url = schedule.status["snapshot_url"].as_str().unwrap_or_default();
        if !files.iter().any(|it| url.ends_with(&it.name()))
            || self.stream_of_latest_snapshot(&schedule).is_err()
        {
            bail!(Refused("its latest snapshot is lost".to_owned()));
        }
        // The stream's last batch says where it ends, however old it is.
        let mut batches = destination.files(&[".batch"]).into_iter().map(|it| it.path);
        let last = batches.rfind(|it| it.starts_with(destination.path.join(&stream)));
        let latest = moment::parse(&schedule.status["snapshot_start"]) - Duration::from_secs(1);
        files.retain(|it| it.written < latest && Some(&it.path) != last.as_ref());
        let is_ambiguous = self.rebuild_newest(None).await.is_err();
        let rebuild = async || self.rebuild_newest(is_ambiguous.then_some(&stream)).await;
        rebuild().await?;
        self.note(format!(
            "# move {} older files to cold storage",
            files.len()
        ));
        // Retention may delete a file while the command reads the others.
        let twice = rebuild().or_else(|_| rebuild());
        if let Err(error) = destination.while_cold(&files, twice).await? {
            let claim = "rebuild needs a file that is older than the latest snapshot";
            bail!(Invariant::Windows.broken(claim, error.to_string()));
        }
        Ok(())
    }
}
