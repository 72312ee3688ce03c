//! Ways to authenticate of type `userpass`: people with names and passwords, who get
//! a token for them. Entries are OpenBao's, at `auth/UUID/user/NAME`; passwords are
//! hashed with bcrypt.

mod user;

use std::ops::RangeInclusive;
use std::sync::Arc;

use tokio::sync::Semaphore;
use zeroize::Zeroizing;

use super::rollback::compare_folder;
use super::token_fields::{check_same_policies, schema};
use crate::logical::{
    Access, AuthMethod, Backend, Class, Context, Credential, Grant, Issued, Name, Reply, Response,
    Route, Schema, Storage, VaultError, bad, data, is_generic_name,
};
use crate::stored::Stored;
use user::{Changes, User};

pub const BACKEND: Backend = Backend {
    types: &["userpass"],
    versions: &[""],
    level: 0,
    class: Class::Auth(AuthMethod {
        renew: |storage, token| Box::pin(renew(storage, token)),
        rollback: |it| Box::pin(compare_folder(it, "user", ("user/", "users/"))),
        periodic: &[],
        report: None,
        login_role: None,
    }),
    routes,
};

const NAME_BYTES_MAX: usize = 256;
/// More than bcrypt looks at.
const PASSWORD_BYTES_MAX: usize = 72;
/// As OpenBao's.
const COST: u32 = 10;
/// What OpenBao accepts in a new hash.
const NEW_COSTS: RangeInclusive<u32> = 5..=12;
/// Of a stored hash. Beyond it, one login would take minutes.
const COST_MAX: u32 = 16;
/// Of a password that nobody knows: an unknown name takes as long as a known one.
const NOBODY: &str = "$2a$10$7EqJtq98hPqEX7fNZaFWoOhi5Y2yB8q0nIBxWzqzK1GZQ4pGmOZ8y";

/// Hashing a new password takes a core for a tenth of a second.
static HASHING: Semaphore = Semaphore::const_new(1);

const USERNAME: Name = Name {
    canonical: canonical_name,
    reference: |name| is_generic_name(name).then(|| name.to_lowercase()),
    ignores_case: true,
};
/// Below `users/NAME/`, OpenBao checks the name as it was sent.
const OWNER: Name = Name {
    canonical: canonical_name,
    ignores_case: true,
    ..Name::VERBATIM
};

fn routes() -> Vec<Route<Context>> {
    vec![
        Route::new("login/{*username}")
            .access(Access::Login(Credential::Password("username")))
            .name(USERNAME)
            .write("userpass-login", "Log in with a password.")
            .takes(PASSWORD_REQUEST)
            .returns(Schema::NO_DATA)
            .run(login),
        Route::new("users")
            .list("userpass-list-users", "List the users.")
            .run(async |cx: Context| cx.list_stored(&key_of("")).await),
        Route::new("users/{username}")
            .name(USERNAME)
            .stored_at(|params| key_of(params.get("username")))
            .read("userpass-read-user", "Read a user's token settings.")
            .returns(USER)
            .run(read)
            .write(
                "userpass-write-user",
                "Create a user, or change the given fields.",
            )
            .takes(USER_REQUEST)
            .run(|cx| write(cx, Changes::Everything))
            .delete("userpass-delete-user", "Delete a user.")
            .run(delete),
        Route::new("users/{username}/password")
            .name(OWNER)
            .write("userpass-reset-password", "Change a user's password.")
            .takes(USER_REQUEST.only("PasswordChange", &["password", "password_hash"]))
            .run(|cx| write(cx, Changes::Password)),
        Route::new("users/{username}/policies")
            .name(OWNER)
            .write(
                "userpass-update-policies",
                "Set the policies for later logins.",
            )
            .takes(USER_POLICIES_REQUEST)
            .run(|cx| write(cx, Changes::Policies)),
    ]
}

async fn read(cx: Context) -> Result<Response, VaultError> {
    let user = User::get(cx.storage(), &key_of(cx.param("username"))).await?;
    Ok(data(user.ok_or(VaultError::NotFound)?.shown()))
}

async fn write(cx: Context, changes: Changes) -> Result<(), VaultError> {
    let (key, fields) = (key_of(cx.param("username")), cx.fields());
    let known = User::get_for_update(cx.storage(), &key).await?;
    if known.is_none() && changes != Changes::Everything {
        return Err(VaultError::Internal("username does not exist".to_owned()));
    }
    let is_new = known.is_none();
    let mut user = known.unwrap_or_default();
    if changes != Changes::Password {
        user.set(cx.body(), changes)?;
    }
    if changes != Changes::Policies {
        let password = Zeroizing::new(fields.text("password")?);
        let hash = fields.text("password_hash")?;
        match (password.is_empty(), hash.is_empty()) {
            (true, true) if is_new || changes == Changes::Password => {
                return bad("must provide either password or password_hash");
            }
            (true, true) => {}
            (false, false) => return bad("provide either password or password_hash"),
            (false, true) => user.set_hash(&hashed(password).await?),
            (true, false) => match cost(&hash) {
                Some(cost) if NEW_COSTS.contains(&cost) => user.set_hash(&hash),
                Some(_) => return bad("password_hash must have a bcrypt cost from 5 to 12"),
                None => return bad("password_hash is not a valid bcrypt hash"),
            },
        }
    }
    user.put(cx.storage(), &key);
    Ok(())
}

async fn delete(cx: Context) -> Result<(), VaultError> {
    cx.storage().delete(&key_of(cx.param("username")));
    Ok(())
}

async fn login(cx: Context) -> Result<Reply, VaultError> {
    let name = cx.param("username");
    let password = Zeroizing::new(cx.fields().text("password")?);
    if password.is_empty() {
        return bad("missing password");
    }
    // No token is issued if the user is changed or deleted meanwhile.
    let user = User::get_for_update(cx.storage(), &key_of(name)).await?;
    let hash = user
        .as_ref()
        .and_then(User::hash)
        .filter(|hash| cost(hash).is_some_and(|cost| cost <= COST_MAX));
    let is_known = hash.is_some();
    let verify = move || {
        bcrypt::verify(password.as_bytes(), hash.as_deref().unwrap_or(NOBODY)).unwrap_or(false)
            && password.len() <= PASSWORD_BYTES_MAX
    };
    let is_right = tokio::task::spawn_blocking(verify)
        .await
        .map_err(internal)?;
    Ok(match user.filter(|_| is_right && is_known) {
        Some(user) => user.grant(name)?.into(),
        None => Reply::InvalidCredentials {
            is_known,
            message: "invalid username or password",
        },
    })
}

async fn renew(storage: Arc<dyn Storage>, token: Issued) -> Result<Grant, VaultError> {
    let name = token.metadata.get("username").map_or("", String::as_str);
    let Some(user) = User::get(&*storage, &key_of(&name.to_lowercase())).await? else {
        return bad("the user no longer exists, not renewing");
    };
    let grant = user.grant(name)?;
    check_same_policies(&grant, &token)?;
    Ok(grant)
}

fn key_of(name: &str) -> String {
    format!("user/{name}")
}

fn canonical_name(name: &str) -> Option<String> {
    let is_kept = |letter: char| letter.is_alphanumeric() || "_-.@+".contains(letter);
    ((1..=NAME_BYTES_MAX).contains(&name.len()) && name.chars().all(is_kept))
        .then(|| name.to_lowercase())
}

async fn hashed(password: Zeroizing<String>) -> Result<String, VaultError> {
    if PASSWORD_BYTES_MAX < password.len() {
        return bad("bcrypt: password length exceeds 72 bytes");
    }
    let _turn = HASHING.acquire().await;
    let hash = move || bcrypt::hash_with_result(password.as_bytes(), COST);
    let parts = tokio::task::spawn_blocking(hash).await.map_err(internal)?;
    Ok(parts
        .map_err(internal)?
        .format_for_version(bcrypt::Version::TwoA))
}

fn internal(error: impl ToString) -> VaultError {
    VaultError::Internal(error.to_string())
}

fn cost(hash: &str) -> Option<u32> {
    Some(hash.parse::<bcrypt::HashParts>().ok()?.get_cost())
}

const USER: Schema = schema!(
    response "User",
    "policies     [string]  Deprecated.
     ttl          integer   Deprecated.
     max_ttl      integer   Deprecated.
     bound_cidrs  [string]  Deprecated."
);
const USER_REQUEST: Schema = schema!(
    request "UserRequest",
    "password       string  Of at most 72 bytes.
     password_hash  string  A bcrypt hash, instead of the password.",
    OLDER_LIMITS
);
const USER_POLICIES_REQUEST: Schema = Schema::new(
    "UserPoliciesRequest",
    "token_policies  [string]  The policies of later tokens.
     policies        [string]  Their older name.",
);
const PASSWORD_REQUEST: Schema =
    Schema::new("PasswordRequest", "password  string!  The user's password.");
