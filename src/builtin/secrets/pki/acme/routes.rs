//! The routes of the four kinds of directory, and those that configure them.

use super::request::{self, Action, Public};
use super::{binding, config};
use crate::logical::{Access, Body, Context, Name, Route, Schema};

type Routes = Vec<Route<Context>>;

/// The patterns of one resource in each kind of directory.
macro_rules! in_directories {
    ($resource:literal) => {
        [
            concat!("acme/", $resource),
            concat!("roles/{role}/acme/", $resource),
            concat!("issuer/{issuer_ref}/acme/", $resource),
            concat!("issuer/{issuer_ref}/roles/{role}/acme/", $resource),
        ]
    };
}

const JWS: Schema = Schema::new(
    "AcmeRequest",
    "protected  string!  The JWS header, in base64url.
     payload    string!  The request in base64url, or empty to read.
     signature  string!  Its signature, in base64url.",
);
const CONFIG: Schema = Schema::new(
    "PkiAcmeConfigRequest",
    "enabled                        boolean               Serve ACME. It needs the path in config/cluster.
     default_directory_policy       string=sign-verbatim  For directories without a role: forbid, role:NAME, or sign-verbatim for any name.
     allowed_roles                  [string]=*            The roles that have a directory.
     allowed_issuers                [string]=*            The issuers that may sign.
     allow_role_ext_key_usage       boolean               Use a role's extended key usages instead of ServerAuth alone.
     eab_policy                     string=not-required   Who needs a binding key: not-required, new-account-required or always-required.
     dns_resolver                   string                The DNS server for validations, as IP:PORT. Default: the system's.
     max_ttl                        duration=7776000      The longest lifetime of a certificate.
     challenge_permitted_ip_ranges  [string]              If it is not empty, validations connect only to these addresses or CIDR ranges.
     challenge_excluded_ip_ranges   [string]              They never connect to these.",
);

pub(crate) fn all() -> Routes {
    [settings(), public(), signed()]
        .into_iter()
        .flatten()
        .collect()
}

fn settings() -> Routes {
    let ids = [
        "pki-generate-eab-key",
        "pki-generate-eab-key-for-role",
        "pki-generate-eab-key-for-issuer",
        "pki-generate-eab-key-for-issuer-and-role",
    ];
    let new_keys = in_directories!("new-eab")
        .into_iter()
        .zip(ids)
        .map(|(pattern, id)| {
            Route::new(pattern)
                .write(
                    id,
                    "Generate a key that binds one account of this directory.",
                )
                .returns(Schema::OBJECT)
                .run(binding::create)
        });
    let others = [
        Route::new("config/acme")
            .read("pki-read-acme-configuration", "Read the settings of ACME.")
            .returns(Schema::OBJECT)
            .run(config::configure)
            .write("pki-configure-acme", "Change the settings of ACME.")
            .takes(CONFIG)
            .returns(Schema::OBJECT)
            .run(config::configure),
        Route::new("eab")
            .list("pki-list-eab-keys", "List the unused binding keys.")
            .run(binding::list),
        Route::new("eab/{key_id}")
            .name(Name::GENERIC)
            .delete("pki-delete-eab-key", "Delete an unused binding key.")
            .may_return(Schema::NO_DATA)
            .run(binding::delete),
    ];
    new_keys.chain(others).collect()
}

/// OpenAPI describes the protocol once, for the directory `acme/`.
fn documented(
    patterns: [&'static str; 4],
    id: &'static str,
) -> impl Iterator<Item = (Route<Context>, &'static str)> {
    let routes = patterns.map(|it| Route::new(it).access(Access::Unauthenticated));
    routes.into_iter().zip([id, "", "", ""])
}

fn public() -> Routes {
    let resources = [
        (
            in_directories!("directory"),
            Public::Directory,
            "pki-read-acme-directory",
            200,
        ),
        (
            in_directories!("new-nonce"),
            Public::Nonce,
            "pki-read-acme-new-nonce",
            204,
        ),
        (
            in_directories!("renewal-info/{id}"),
            Public::RenewalInfo,
            "pki-read-acme-renewal-info",
            200,
        ),
    ];
    let routes = resources
        .into_iter()
        .flat_map(|(patterns, resource, id, status)| {
            let body = if status == 204 {
                Body::Empty
            } else {
                Body::Json(Schema::OBJECT)
            };
            documented(patterns, id).map(move |(route, id)| {
                (route.read(id, "For ACME clients: see RFC 8555 and RFC 9773."))
                    .responds(status, body)
                    .run(move |cx| request::get(cx, resource))
                    .write("", "The same as a signed request.")
                    .takes(JWS)
                    .run(move |cx| request::post(cx, Action::Read(resource)))
            })
        });
    routes.collect()
}

fn signed() -> Routes {
    use Action::*;
    let resources = [
        (
            in_directories!("new-account"),
            NewAccount,
            "pki-write-acme-new-account",
        ),
        (
            in_directories!("account/{id}"),
            Account,
            "pki-write-acme-account",
        ),
        (
            in_directories!("key-change"),
            KeyChange,
            "pki-write-acme-key-change",
        ),
        (in_directories!("orders"), Orders, "pki-write-acme-orders"),
        (in_directories!("orders/{after}"), Orders, ""),
        (
            in_directories!("new-order"),
            NewOrder,
            "pki-write-acme-new-order",
        ),
        (in_directories!("order/{id}"), Order, "pki-write-acme-order"),
        (
            in_directories!("order/{id}/finalize"),
            Finalize,
            "pki-write-acme-finalize",
        ),
        (
            in_directories!("order/{id}/cert"),
            Certificate,
            "pki-write-acme-certificate",
        ),
        (
            in_directories!("authorization/{id}"),
            Authorization,
            "pki-write-acme-authorization",
        ),
        (
            in_directories!("challenge/{id}/{type}"),
            Challenge,
            "pki-write-acme-challenge",
        ),
        (
            in_directories!("revoke-cert"),
            Revoke,
            "pki-write-acme-revoke-cert",
        ),
    ];
    let routes = resources.into_iter().flat_map(|(patterns, action, id)| {
        documented(patterns, id).map(move |(route, id)| {
            (route.write(id, "For ACME clients: see RFC 8555."))
                .takes(JWS)
                .responds(200, Body::Bytes("*/*"))
                .run(move |cx| request::post(cx, action))
        })
    });
    routes.collect()
}
