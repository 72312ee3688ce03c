//! `sys/init`: creates a single-node cluster in OpenBao's layout, so OpenBao can open its archives.

use std::time::{Duration, SystemTime};

use serde_json::json;
use zeroize::Zeroizing;

use super::Seal;
use super::auto_unseal::maintain_seal;
use super::migration::refuse_own_migration;
use crate::barrier;
use crate::barrier::{Barrier, KEYRING_PATH, Keyring, RootKey, UnsealKey};
use crate::logical::bad;
use crate::physical::PhysicalError;
use crate::vault::auto_seal::{Shares, put_seal_under};
use crate::vault::mounts::{MountEntry, Table};
use crate::vault::policies::put_built_in;
use crate::vault::storage::seal_config::SealConfig;
use crate::vault::storage::{
    AUDIT, Batch, CLUSTER_INFO, Committed, INDEX_HEADER_KEY, LOCAL_AUDIT, PEER_KEYRING, TOKEN_SALT,
};
use crate::vault::{
    InitRequest, InitResponse, Result, VaultError, random_hex, rfc3339, tokens, uuid,
};

impl Seal {
    pub(crate) async fn init(&self, request: InitRequest) -> Result<InitResponse> {
        if self.seals().current.is_none() {
            return create_cluster(self, seal_config(&request)?).await;
        }
        let response = create_cluster(self, recovery_config(&request)?).await?;
        // The keys are returned even if unsealing fails; it is retried.
        if maintain_seal(self).await {
            self.storage.wait_until_serving().await;
        }
        Ok(response)
    }
}

async fn create_cluster(owner: &Seal, config: SealConfig) -> Result<InitResponse> {
    may_init(owner).await?;
    owner.joiner.refuse_with_self_init()?;
    let _turn = owner.init_turn.try_lock().map_err(|_| {
        VaultError::TooMany("another request to initialize this node is in progress")
    })?;
    // Slow and unauthenticated, so it runs outside the lock that unseals and joins need.
    owner.joiner.refuse_beside_a_cluster().await?;
    let _guard = owner.transition.lock().await;
    may_init(owner).await?;
    let unseal_key = UnsealKey::generate();
    let shares = split(&unseal_key, &config)?;
    let keyring = Keyring::generate(RootKey::generate(), rfc3339(SystemTime::now()));
    let barrier = Barrier::new(keyring).map_err(internal)?;

    let mut batch = Batch::new(&barrier);
    batch.expect(KEYRING_PATH, None);
    let (seal, keyring) = (owner.seals().current, barrier.keyring());
    let first = Shares {
        key: &unseal_key,
        config: &config,
        emergency_unseal: false,
    };
    put_seal_under(seal.as_ref(), &mut batch, keyring, first).await?;
    put_cluster(owner, &mut batch)?;
    put_tables(&mut batch);
    put_built_in(&mut batch);
    let salt = uuid();
    batch.put(TOKEN_SALT, salt.as_bytes());
    let root_token = tokens::put_root_token(&mut batch, &salt);
    commit_first(owner, batch).await?;
    Ok(InitResponse { shares, root_token })
}

/// Bootstraps a cluster with the entries of `batch`. The caller holds the transition lock.
pub(super) async fn commit_first(seal: &Seal, batch: Batch<'_>) -> Result<()> {
    seal.backend.bootstrap(*barrier::random_bytes()).await?;
    let written = seal.storage.commit(batch).await;
    if written.is_ok() {
        seal.storage.make_known().await;
    }
    // The node stays sealed until it is given shares, so it stops Raft.
    seal.backend.stop().await;
    match written? {
        Committed::Applied => Ok(()),
        Committed::Conflict => Err(VaultError::Physical(PhysicalError::Refused {
            reason: "cluster already has state".to_owned(),
        })),
    }
}

/// Checks only this node's state.
pub(super) async fn may_init(seal: &Seal) -> Result<()> {
    if seal.initialized().await {
        return Err(VaultError::AlreadyInitialized);
    }
    refuse_own_migration(seal.backend.as_ref()).await?;
    seal.storage.refuse_during_restore()
}

fn put_cluster(seal: &Seal, batch: &mut Batch<'_>) -> Result<()> {
    let name = seal.storage.options().cluster_name.clone();
    let name = name.unwrap_or_else(|| format!("vault-cluster-{}", random_hex()));
    let info = json!({"name": name, "id": uuid()}).to_string();
    batch.put(CLUSTER_INFO, info.as_bytes());
    batch.put(INDEX_HEADER_KEY, uuid().as_bytes());
    if seal.backend.membership().is_none() {
        return Ok(());
    }
    seal.members.put_initial_autopilot(batch);
    let peer_keyring = seal.members.generate_keyring();
    if peer_keyring.is_empty() {
        return Err(VaultError::Internal(
            "failed to generate peer TLS keyring".to_owned(),
        ));
    }
    batch.put(PEER_KEYRING, &peer_keyring);
    Ok(())
}

/// Zero shares defer the creation of recovery keys.
fn recovery_config(request: &InitRequest) -> Result<SealConfig> {
    if !request.unsupported.is_empty() {
        let names = request.unsupported.join(",");
        return bad(format!("parameters {names} not applicable to an auto seal"));
    }
    match (request.secret_shares, request.secret_threshold) {
        (0, 0) => Ok(SealConfig::shamir(0, 0)),
        _ => seal_config(request),
    }
}

pub(crate) fn seal_config(request: &InitRequest) -> Result<SealConfig> {
    let (pgp, recovery): (Vec<&str>, Vec<&str>) = request
        .unsupported
        .iter()
        .map(String::as_str)
        .partition(|name| name.contains("pgp") && !name.starts_with("recovery"));
    if !recovery.is_empty() {
        return bad(format!(
            "parameters {} not applicable to seal type shamir",
            recovery.join(",")
        ));
    }
    let invalid = |text: &str| bad(format!("invalid seal configuration: {text}"));
    let (shares, threshold) = (request.secret_shares, request.secret_threshold);
    if shares < 1 {
        return invalid("shares must be at least one");
    }
    if threshold < 1 {
        return invalid("threshold must be at least one");
    }
    if 1 < shares && threshold == 1 {
        return invalid("threshold must be greater than one for multiple shares");
    }
    let Ok(shares) = u8::try_from(shares) else {
        return invalid("shares must be less than 256");
    };
    let Ok(threshold) = u8::try_from(threshold) else {
        return invalid("threshold must be less than 256");
    };
    if shares < threshold {
        return invalid("threshold cannot be larger than shares");
    }
    if !pgp.is_empty() {
        return invalid(&format!("{} is not supported", pgp.join(",")));
    }
    Ok(SealConfig::shamir(shares, threshold))
}

pub(crate) fn split(
    unseal_key: &UnsealKey,
    config: &SealConfig,
) -> Result<Vec<Zeroizing<Vec<u8>>>> {
    if config.secret_shares == 0 {
        return Ok(Vec::new());
    }
    // As in Vault and OpenBao, a single share is the key itself.
    if config.secret_shares == 1 {
        return Ok(vec![Zeroizing::new(unseal_key.as_bytes().to_vec())]);
    }
    let fill = |bytes: &mut [u8]| aws_lc_rs::rand::fill(bytes).is_ok();
    let shares = usize::from(config.secret_shares);
    let threshold = usize::from(config.secret_threshold);
    crate::seal::split(unseal_key.as_bytes(), shares, threshold, fill).map_err(internal)
}

fn put_tables(batch: &mut Batch<'_>) {
    let system = MountEntry::new(
        Table::Secret,
        "sys/",
        "system",
        "system endpoints used for control, policy and debugging",
    );
    let identity = MountEntry::new(Table::Secret, "identity/", "identity", "identity store");
    let cubbyhole = MountEntry::new(
        Table::LocalSecret,
        "cubbyhole/",
        "cubbyhole",
        "per-token private secret storage",
    );
    let token = MountEntry::new(Table::Auth, "token/", "token", "token based credentials");
    let entries = [
        system
            .with("seal_wrap", json!(true))
            .with("config", json!({"passthrough_request_headers": ["Accept"]})),
        identity.with(
            "config",
            json!({"passthrough_request_headers": ["Authorization"]}),
        ),
        cubbyhole,
        token,
    ];
    for entry in &entries {
        batch.put(&entry.storage_path(), &entry.to_json());
        if entry.kind() == "identity" {
            put_identity_defaults(batch, &entry.data_prefix());
        }
    }
    let no_devices = br#"{"type":"audit","entries":null}"#;
    batch.put(AUDIT, no_devices);
    batch.put(LOCAL_AUDIT, no_devices);
}

// An OpenBao standby cannot create these entries, and logs errors if they are missing.
fn put_identity_defaults(batch: &mut Batch<'_>, prefix: &str) {
    const DAY: Duration = Duration::from_secs(86_400);
    let day_nanoseconds: u64 = 86_400_000_000_000;
    let defaults = [
        (
            "oidc_provider/assignment/allow_all",
            json!({"group_ids": ["*"], "entity_ids": ["*"]}),
        ),
        (
            "oidc_provider/provider/default",
            json!({"issuer": "", "allowed_client_ids": ["*"], "scopes_supported": []}),
        ),
        (
            "oidc_tokens/named_keys/default",
            json!({
                "signing_algorithm": "RS256",
                "verification_ttl": day_nanoseconds,
                "rotation_period": day_nanoseconds,
                "key_ring": null,
                "signing_key": null,
                "next_signing_key": null,
                "next_rotation": rfc3339(SystemTime::now() + DAY),
                "allowed_client_ids": ["*"],
            }),
        ),
    ];
    for (path, value) in defaults {
        batch.put(&format!("{prefix}{path}"), format!("{value}\n").as_bytes());
    }
}

fn internal(error: impl std::error::Error) -> VaultError {
    VaultError::Internal(error.to_string())
}

#[cfg(test)]
impl Seal {
    pub(crate) async fn lock_init(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.init_turn.lock().await
    }
}
