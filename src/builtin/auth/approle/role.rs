//! A stored role and the index of its role ID.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::hashing::{ID_BYTES_MAX, Salt, hmac, uuid};
use super::networks;
use super::secret_id::Folders;
use crate::auth::roles;
use crate::auth::token_fields::{Deprecated, SECOND, TokenFields, nanoseconds};
use crate::logical::{Fields, Storage, VaultError, bad, object};
use crate::stored::Stored;

const INDEX: &str = "role_id/";

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Role {
    #[serde(skip)]
    pub(super) name: String,
    pub(super) role_id: String,
    hmac_key: String,
    pub(super) secret_id_num_uses: i64,
    pub(super) secret_id_ttl: i64,
    pub(super) bind_secret_id: bool,
    pub(super) secret_id_bound_cidrs: Option<Vec<String>>,
    // Two older forms of `secret_id_bound_cidrs`, which take precedence.
    #[serde(skip_serializing)]
    bound_cidr_list: String,
    #[serde(skip_serializing)]
    bound_cidr_list_list: Vec<String>,
    lower_case_role_name: bool,
    secret_id_prefix: String,
    #[serde(flatten)]
    pub(super) token: TokenFields,
}

impl Stored for Role {
    const KIND: &str = "AppRole role";
    const DEPRECATED: Deprecated = &[("policies", "policies"), ("period", "period")];
}

#[derive(Serialize, Deserialize)]
struct Index {
    name: String,
}

impl Stored for Index {
    const KIND: &str = "AppRole role ID index";
}

impl Role {
    pub(super) fn new(name: &str, folders: Folders) -> Self {
        Self {
            name: name.to_owned(),
            role_id: uuid(),
            hmac_key: uuid(),
            bind_secret_id: true,
            lower_case_role_name: true,
            secret_id_prefix: folders.secret_ids.to_owned(),
            ..Self::default()
        }
    }

    /// The request's writes apply only while the role is unchanged.
    pub(super) async fn find(
        storage: &dyn Storage,
        name: &str,
    ) -> Result<Option<Self>, VaultError> {
        let Some(mut role) = Self::get_for_update(storage, &roles::key(name)).await? else {
            return Ok(None);
        };
        role.name = name.to_lowercase();
        // Old versions of Vault hashed the name as it was spelled at creation.
        if !role.lower_case_role_name
            && let Some(spelled) = name_of(storage, &role.role_id).await?
        {
            role.name = spelled;
        }
        if !role.bound_cidr_list_list.is_empty() {
            role.secret_id_bound_cidrs = Some(role.bound_cidr_list_list.clone());
        } else if !role.bound_cidr_list.is_empty() {
            let blocks = role.bound_cidr_list.split(',');
            role.secret_id_bound_cidrs =
                Some(blocks.map(|block| block.trim().to_owned()).collect());
        }
        Ok(Some(role))
    }

    pub(super) async fn find_by_id(
        storage: &dyn Storage,
        id: &str,
    ) -> Result<Option<Self>, VaultError> {
        let Some(name) = name_of(storage, id).await? else {
            return Ok(None);
        };
        Ok(Self::find(storage, &name)
            .await?
            .filter(|role| role.role_id == id))
    }

    pub(super) fn update(&mut self, body: &Map<String, Value>) -> Result<(), VaultError> {
        let fields = Fields::of(Some(body));
        self.token.update(body, Self::DEPRECATED)?;
        if fields.has("role_id") {
            self.role_id = roles::required(fields, "role_id")?;
        }
        if ID_BYTES_MAX < self.role_id.len() {
            return bad(format!("role_id is longer than {ID_BYTES_MAX} bytes"));
        }
        self.bind_secret_id = fields
            .boolean("bind_secret_id")?
            .unwrap_or(self.bind_secret_id);
        for name in ["bound_cidr_list", "secret_id_bound_cidrs"] {
            if let Some(blocks) = networks::parse(fields, name)? {
                self.secret_id_bound_cidrs = (!body[name].is_null()).then_some(blocks);
            }
        }
        if fields.has("secret_id_num_uses") {
            self.secret_id_num_uses = fields.integer("secret_id_num_uses")?;
        }
        if self.secret_id_num_uses < 0 {
            return bad("secret_id_num_uses cannot be negative");
        }
        if fields.has_duration("secret_id_ttl") {
            self.secret_id_ttl = nanoseconds(fields, "secret_id_ttl")?;
        }
        if !self.bind_secret_id
            && self.login_cidrs().is_empty()
            && self.token.token_bound_cidrs.is_empty()
        {
            return Err(VaultError::Internal(
                "at least one constraint should be enabled on the role".to_owned(),
            ));
        }
        Ok(())
    }

    /// Writes the role, and moves its index entry from `previous_id`.
    pub(super) async fn save(
        &self,
        storage: &dyn Storage,
        previous_id: &str,
    ) -> Result<(), VaultError> {
        let salt = Salt::read_or_create(storage).await?;
        let key = salt.key(INDEX, &self.role_id);
        match Index::get_for_update(storage, &key).await? {
            Some(index) if index.name.eq_ignore_ascii_case(&self.name) => {}
            Some(_) => return Err(VaultError::Internal("role_id already in use".to_owned())),
            None => Index {
                name: self.name.clone(),
            }
            .put(storage, &key),
        }
        if previous_id != self.role_id {
            storage.delete(&salt.key(INDEX, previous_id));
        }
        self.put(storage, &roles::key(&self.name));
        Ok(())
    }

    /// Its secret IDs stop working with the loss of its HMAC key; tidying removes them.
    pub(super) async fn delete(&self, storage: &dyn Storage) -> Result<(), VaultError> {
        storage.delete(&self.index_key(storage).await?);
        storage.delete(&roles::key(&self.name));
        Ok(())
    }

    /// The entry that leads from the role ID to this role.
    pub(super) async fn index_key(&self, storage: &dyn Storage) -> Result<String, VaultError> {
        Ok(Salt::read(storage).await?.key(INDEX, &self.role_id))
    }

    pub(super) fn login_cidrs(&self) -> &[String] {
        self.secret_id_bound_cidrs.as_deref().unwrap_or_default()
    }

    pub(super) fn folders(&self) -> Folders {
        Folders::of(self.is_local())
    }

    fn is_local(&self) -> bool {
        self.secret_id_prefix == Folders::of(true).secret_ids
    }

    /// The folder of this role's secret IDs.
    pub(super) fn folder(&self) -> String {
        format!("{}{}/", self.folders().secret_ids, self.hmac(&self.name))
    }

    pub(super) fn hmac(&self, text: &str) -> String {
        hmac(&self.hmac_key, text)
    }

    pub(super) fn shown(&self) -> Map<String, Value> {
        let mut shown = self.token.shown(Self::DEPRECATED);
        shown.extend(object(json!({
            "bind_secret_id": self.bind_secret_id,
            "secret_id_bound_cidrs": self.secret_id_bound_cidrs,
            "secret_id_num_uses": self.secret_id_num_uses,
            "secret_id_ttl": self.secret_id_ttl / SECOND,
            "local_secret_ids": self.is_local(),
        })));
        shown
    }
}

pub(super) async fn name_of(
    storage: &dyn Storage,
    role_id: &str,
) -> Result<Option<String>, VaultError> {
    let key = Salt::read(storage).await?.key(INDEX, role_id);
    Ok(Index::get(storage, &key).await?.map(|index| index.name))
}
