//! `holdfast operator raft join`: as `bao operator raft join`, and with `-wait`
//! it tells how joining goes until the node is a member.

use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use clap::Args;
use http::Method;
use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::client::{Client, Connection, one_line};
use super::output::{Format, Output, pairs, print};

/// The exit codes.
pub(super) const HELP: &str = "\
ADDRESS is the API URL of a member, such as https://10.0.0.1:8200, or an auto-join string, such as
\"provider=aws tag_key=role tag_value=holdfast\". Omit it when raft is only ha_storage: the
node finds the leader in storage. Certificates and keys are PEM text or @FILE.

Exit codes:
  0  success; with -wait: the node is a member
  1  the server refused, is unreachable, or did not finish joining; see standard error
  2  invalid arguments";

const JOIN: &str = "sys/storage/raft/join";
const STATUS: &str = "sys/storage/raft/join/status";
const LOOK: Duration = Duration::from_millis(500);
/// A server that does not answer for so long is given up.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// Flags of `operator raft join`.
#[derive(Args, Debug)]
pub(super) struct Join {
    /// API address of a cluster member, or an auto-join string.
    #[arg(value_name = "ADDRESS", default_value = "", hide_default_value = true)]
    leader: String,
    /// Keep retrying in the background.
    #[arg(long)]
    retry: bool,
    /// Show progress and wait until the node is a member.
    #[arg(long)]
    wait: bool,
    /// Join as a permanent non-voter.
    #[arg(long)]
    non_voter: bool,
    /// URL scheme for addresses found by auto-join.
    #[arg(long, value_name = "SCHEME", default_value = "https")]
    auto_join_scheme: String,
    /// Port for addresses found by auto-join. Defaults to the discovered port, or 8200.
    #[arg(long, value_name = "PORT", default_value_t = 0)]
    auto_join_port: u16,
    /// CA certificate used to verify the member's certificate.
    #[arg(long, value_name = "PEM", default_value = "")]
    leader_ca_cert: String,
    /// Client certificate to present to the member.
    #[arg(long, value_name = "PEM", default_value = "")]
    leader_client_cert: String,
    /// Private key for the client certificate presented to the member.
    #[arg(long, value_name = "PEM", default_value = "")]
    leader_client_key: String,
    /// Name expected in the member's certificate.
    #[arg(long, value_name = "NAME", default_value = "")]
    leader_tls_servername: String,
    /// Output format (BAO_FORMAT; default: table).
    #[arg(long, value_enum)]
    format: Option<Format>,
    #[command(flatten)]
    server: Connection,
}

impl Join {
    /// Runs it.
    ///
    /// # Errors
    /// Why the node did not get where it was to get.
    pub(super) async fn run(&self) -> anyhow::Result<()> {
        let server = self.server.client()?;
        let format = Format::resolve(self.format)?;
        let answer = server.call(Method::POST, JOIN, &self.body()?).await?;
        let output = Output::new(format, None);
        if !self.wait {
            let joined = &answer["joined"];
            let table = || pairs([("Joined".to_owned(), joined.to_string())]);
            return match format {
                // On one line, as released.
                Format::Json => print(&json!({"joined": joined}).to_string()),
                _ => output.data(&json!({"joined": joined}), table),
            };
        }
        let last = Following::default().follow(&server, format).await?;
        if format != Format::Table {
            output.data(&last, String::new)?;
        }
        Ok(())
    }

    fn body(&self) -> anyhow::Result<Value> {
        let key = Zeroizing::new(text_or_file("-leader-client-key", &self.leader_client_key)?);
        let mut body = json!({
            "leader_ca_cert": text_or_file("-leader-ca-cert", &self.leader_ca_cert)?,
            "leader_client_cert": text_or_file("-leader-client-cert", &self.leader_client_cert)?,
            "leader_client_key": *key,
            "leader_tls_servername": self.leader_tls_servername,
            "non_voter": self.non_voter,
            "retry": self.retry,
        });
        let leader = self.leader.trim();
        // As `bao` tells them apart.
        if leader.contains("provider=") {
            body["auto_join"] = leader.into();
            body["auto_join_scheme"] = self.auto_join_scheme.clone().into();
            body["auto_join_port"] = self.auto_join_port.into();
        } else {
            body["leader_api_addr"] = leader.into();
        }
        Ok(body)
    }
}

fn text_or_file(flag: &str, given: &str) -> anyhow::Result<String> {
    match given.strip_prefix('@') {
        Some(path) => holdfast_formats::text::read(path)
            .map(|text| text.to_string())
            .with_context(|| format!("{flag}: read {path}")),
        None => Ok(given.to_owned()),
    }
}

/// What was told of a join so far.
#[derive(Default)]
struct Following {
    phase: String,
    line: String,
}

/// What a look at the status means.
#[derive(Debug, PartialEq, Eq)]
enum Seen {
    Going(String),
    Member,
    Failed(String),
}

impl Following {
    /// Prints each phase and its progress, until the node is a member.
    async fn follow(mut self, server: &Client, format: Format) -> anyhow::Result<Value> {
        let mut heard = Instant::now();
        loop {
            match server.exchange(Method::GET, STATUS, &Value::Null).await {
                Ok(reply) => {
                    let answer = server.accept(STATUS, reply)?;
                    heard = Instant::now();
                    match self.look(&answer) {
                        Seen::Member => {
                            self.tell("joined: the node is a member", format);
                            return Ok(answer);
                        }
                        Seen::Failed(reason) => bail!("{reason}"),
                        Seen::Going(line) => self.tell(&line, format),
                    }
                }
                Err(error) if SILENCE_MAX < heard.elapsed() => return Err(error),
                Err(_) => {}
            }
            tokio::time::sleep(LOOK).await;
        }
    }

    fn tell(&mut self, line: &str, format: Format) {
        if self.line != line && format == Format::Table {
            println!("{}", one_line(line));
        }
        line.clone_into(&mut self.line);
    }

    fn look(&mut self, status: &Value) -> Seen {
        let phase = status["phase"].as_str().unwrap_or_default().to_owned();
        let before = std::mem::replace(&mut self.phase, phase);
        let errors = errors_of(status);
        let because = |text: &str| match errors.is_empty() {
            true => text.to_owned(),
            false => format!("{text}: {}", errors.join("; ")),
        };
        match self.phase.as_str() {
            // What it is, it will know then.
            _ if status["opening"].is_object() => Seen::Going("storage is being opened".to_owned()),
            "joined" => Seen::Member,
            "not_joining" => Seen::Failed(because("the node is not joining a cluster")),
            "removed" => Seen::Failed("the cluster removed this node".to_owned()),
            "waiting_for_shares" if before == "answering" => {
                Seen::Failed(because("the cluster did not admit the node"))
            }
            "waiting_for_shares" => Seen::Going(
                "waiting for shares: unseal this node with the cluster's keys".to_owned(),
            ),
            "searching" => Seen::Going(because("searching for a leader")),
            "answering" => Seen::Going(because("answering the leader's challenge")),
            "receiving" => Seen::Going(received(&status["progress"])),
            other => Seen::Going(other.to_owned()),
        }
    }
}

/// In bytes while there is a snapshot: until it is applied no entry counts.
fn received(progress: &Value) -> String {
    let number = |name: &str| progress[name].as_u64();
    let (done, all, what) = match number("snapshot_bytes_offered") {
        Some(offered) => (number("snapshot_bytes_received"), Some(offered), "bytes"),
        None => (number("applied_index"), number("commit_index"), "entries"),
    };
    let (done, all) = (done.unwrap_or_default(), all.unwrap_or_default());
    format!("receiving data: {done} of {all} {what}")
}

/// The last error of each target that has one.
fn errors_of(status: &Value) -> Vec<String> {
    let targets = status["targets"].as_array().into_iter().flatten();
    let error = |target: &Value| {
        let reason = target["last_error"].as_str()?;
        let address = target["leader_api_addr"].as_str().unwrap_or_default();
        Some(format!("{address}: {reason}"))
    };
    targets.filter_map(error).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn look(phases: &[Value]) -> Seen {
        let mut following = Following::default();
        let seen = phases.iter().map(|status| following.look(status));
        seen.last().expect("a status")
    }

    #[test]
    fn phases_become_lines_and_ends() {
        let refused = json!([{"leader_api_addr": "https://a", "last_error": "in use"}]);
        let answering = json!({"phase": "answering", "targets": []});
        let held = json!({"phase": "waiting_for_shares", "targets": refused});
        assert_eq!(look(&[json!({"phase": "joined"})]), Seen::Member);
        let opening = json!({"phase": "not_joining", "opening": {"phase": "reading_log"}});
        assert!(matches!(look(&[opening]), Seen::Going(_)));
        assert!(matches!(look(std::slice::from_ref(&held)), Seen::Going(_)));
        assert_eq!(
            look(&[answering, held]),
            Seen::Failed("the cluster did not admit the node: https://a: in use".to_owned())
        );
        assert_eq!(
            look(&[json!({"phase": "not_joining", "targets": refused})]),
            Seen::Failed("the node is not joining a cluster: https://a: in use".to_owned())
        );
        let progress = json!({"applied_index": 3, "commit_index": 9});
        assert_eq!(
            look(&[json!({"phase": "receiving", "progress": progress})]),
            Seen::Going("receiving data: 3 of 9 entries".to_owned())
        );
        let progress = json!({
            "applied_index": 0, "commit_index": 0,
            "snapshot_bytes_received": 512, "snapshot_bytes_offered": 2048,
        });
        assert_eq!(
            look(&[json!({"phase": "receiving", "progress": progress})]),
            Seen::Going("receiving data: 512 of 2048 bytes".to_owned())
        );
    }

    #[test]
    fn certificates_are_text_or_a_file() {
        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join("ca.pem");
        std::fs::write(&file, "from the file").expect("written");
        let named = format!("@{}", file.display());
        assert_eq!(text_or_file("-x", &named).expect("read"), "from the file");
        assert_eq!(text_or_file("-x", "text").expect("text"), "text");
        assert!(text_or_file("-x", "@/nonexistent").is_err());
    }
}
