//! `auth/token/lookup…`: the properties of a token.

use super::{Call, Route, Token, accessors, lease};
use crate::clock;
use crate::logical::{Access, Response, Schema, VaultError, data};
use crate::vault::Result;

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::new("lookup-self")
            .read("token-look-up-self-get", "Look up the calling token.")
            .returns(TOKEN)
            .run(own)
            .write("token-look-up-self-update", "Look up the calling token.")
            .returns(TOKEN)
            .run(own),
        Route::new("lookup")
            .read("token-look-up-get", "Look up the calling token.")
            .returns(TOKEN)
            .run(own)
            .write("token-look-up", "Look up a token.")
            .takes(TOKEN_LOOKUP)
            .returns(TOKEN)
            .run(named),
        Route::new("lookup-accessor")
            .write("token-look-up-accessor", "Look up a token by accessor.")
            .takes(ACCESSOR_REQUEST)
            .returns(TOKEN)
            .run(async |call| call.tokens().look_up_accessor(&call).await),
        Route::new("accessors")
            .access(Access::Sudo)
            .list("token-list-accessors", "List the accessors of all tokens.")
            .returns(TOKEN_NAMES)
            .run(async |call| accessors::list(&call.session).await),
    ]
}

async fn own(call: Call) -> Result<Response> {
    show(&call, call.token()?).await
}

async fn named(call: Call) -> Result<Response> {
    let asked = zeroize::Zeroizing::new(call.fields().text("token")?);
    if asked.is_empty() {
        return own(call).await;
    }
    let found = call.tokens().live_token(&call.session, &asked).await?;
    show(&call, &found.ok_or(VaultError::Forbidden("bad token"))?).await
}

async fn show(call: &Call, token: &Token) -> Result<Response> {
    let lifetime = lease::lifetime(&call.session, token).await?;
    Ok(data(token.entry.lookup(lifetime.as_deref(), clock::now())))
}

const TOKEN: Schema = Schema::new(
    "Token",
    "accessor           string!
     creation_time      integer!
     creation_ttl       integer!
     display_name       string!
     entity_id          string!
     expire_time        time?!
     explicit_max_ttl   integer!
     id                 string!
     identity_policies  [string]    Those of its entity and groups.
     issue_time         time?
     last_renewal       time
     last_renewal_time  integer
     meta               object?!
     num_uses           integer!    Remaining uses; 0 if unlimited.
     orphan             boolean!
     path               string!     The path that issued it.
     period             integer
     policies           [string]?!
     renewable          boolean
     role               string
     ttl                integer!    Remaining seconds; 0 if it does not expire.
     type               string!     service or batch.",
);
pub(super) const TOKEN_LOOKUP: Schema = Schema::new("TokenLookup", "token  string!  The token.");
const TOKEN_NAMES: Schema = Schema::new("TokenNames", "keys  [string]!");
pub(super) const ACCESSOR_REQUEST: Schema = Schema::new(
    "AccessorRequest",
    "accessor  string!  The token's accessor.",
);
