//! The routes. Most operations have one path for the default issuer and one that names an issuer.

use serde_json::json;

use super::certificates::{self, CERTIFICATES};
use super::issuers::{Issuer, Key};
use super::revocation::{self, REVOKED};
use super::{acme, authorities, crl, issuing, management, ocsp, role, schemas, tidy, urls};
use crate::logical::{Access, Body, Context, Method, Name, Route, Schema};
use crate::unsupported;

type Routes = Vec<Route<Context>>;

pub(super) fn all() -> Routes {
    let others = [
        unsupported("CEL roles", &["cel/{*rest}"]),
        unsupported(
            "signing CRLs from input",
            &[
                "issuer/{name}/resign-crls",
                "issuer/{name}/sign-revocation-list",
            ],
        ),
        unsupported(
            "this path of the PKI engine",
            &["certs/detailed", "certs/detailed/", "tidy-cancel"],
        ),
    ];
    let groups = [
        issuing(),
        public(),
        generation(),
        imports_and_keys(),
        management(),
        revocation(),
        settings(),
    ];
    groups
        .into_iter()
        .chain(others)
        .flatten()
        .chain(acme::routes())
        .collect()
}

/// A POST that takes and returns an object.
fn post(
    pattern: &'static str,
    id: &'static str,
    summary: &'static str,
    takes: Schema,
) -> Route<Context> {
    Route::new(pattern)
        .write(id, summary)
        .takes(takes)
        .returns(Schema::OBJECT)
}

fn get(pattern: &'static str, id: &'static str, summary: &'static str) -> Route<Context> {
    Route::new(pattern)
        .read(id, summary)
        .returns(Schema::OBJECT)
}

/// A tokenless GET that returns bytes.
fn download(pattern: &'static str, id: &'static str, summary: &'static str) -> Route<Context> {
    let route = Route::new(pattern)
        .access(Access::Unauthenticated)
        .read(id, summary);
    route
        .responds(200, Body::Bytes("application/octet-stream"))
        .responds(204, Body::Empty)
}

/// A standby serves these for a role with `no_store`.
fn issuing() -> Routes {
    let route = |(pattern, id), summary, takes| {
        post(pattern, id, summary, takes)
            .on_any_node()
            .with_caller()
    };
    let issue = [
        ("issue/{role}", "pki-issue-with-role"),
        (
            "issuer/{issuer_ref}/issue/{role}",
            "pki-issuer-issue-with-role",
        ),
    ];
    let sign = [
        ("sign/{role}", "pki-sign-with-role"),
        (
            "issuer/{issuer_ref}/sign/{role}",
            "pki-issuer-sign-with-role",
        ),
    ];
    let verbatim = [
        ("sign-verbatim", "pki-sign-verbatim"),
        ("sign-verbatim/{role}", "pki-sign-verbatim-with-role"),
        (
            "issuer/{issuer_ref}/sign-verbatim",
            "pki-issuer-sign-verbatim",
        ),
        (
            "issuer/{issuer_ref}/sign-verbatim/{role}",
            "pki-issuer-sign-verbatim-with-role",
        ),
    ];
    let mut routes = Vec::from(issue.map(|it| {
        route(it, "Issue a certificate and its key.", schemas::ISSUE).run(issuing::issue)
    }));
    routes.extend(
        sign.map(|it| route(it, "Sign a CSR within a role.", schemas::SIGN).run(issuing::sign)),
    );
    routes.extend(verbatim.map(|it| {
        route(it, "Sign a CSR as it is.", schemas::SIGN_VERBATIM).run(issuing::sign_verbatim)
    }));
    routes.extend([
        Route::new("roles")
            .list("pki-list-roles", "List the roles.")
            .run(async |cx: Context| cx.list_stored("role/").await),
        get("roles/{name}", "pki-read-role", "Read a role.")
            .name(Name::GENERIC)
            .run(role::read)
            .write("pki-write-role", "Create or replace a role.")
            .takes(schemas::ROLE)
            .returns(Schema::OBJECT)
            .run(role::write)
            .patch("pki-patch-role", "Change a role.")
            .takes(schemas::ROLE)
            .returns(Schema::OBJECT)
            .run(role::write)
            .delete("pki-delete-role", "Delete a role.")
            .run(async |cx: Context| {
                cx.storage().delete(&role::path(cx.param("name")));
                Ok(())
            }),
    ]);
    routes
}

fn public() -> Routes {
    let (ca, list, any) = (
        "Read an issuer's certificate.",
        "Read a CRL.",
        "Read a certificate.",
    );
    let open = |route: Route<Context>| route.access(Access::Unauthenticated);
    vec![
        download("ca", "pki-read-ca-der", ca).run(|cx| certificates::default_issuer(cx, "der")),
        download("ca/pem", "pki-read-ca-pem", ca).run(|cx| certificates::default_issuer(cx, "pem")),
        download("ca_chain", "pki-read-ca-chain-pem", "Read the default issuer's chain.").run(|cx| certificates::default_issuer(cx, "chain")),
        download("issuer/{issuer_ref}/der", "pki-read-issuer-der", ca).run(|cx| certificates::issuer(cx, "der")),
        download("issuer/{issuer_ref}/pem", "pki-read-issuer-pem", ca).run(|cx| certificates::issuer(cx, "pem")),
        open(get("issuer/{issuer_ref}/json", "pki-read-issuer-json", ca)).run(|cx| certificates::issuer(cx, "json")),
        open(get("cert/{serial}", "pki-read-cert", any)).run(certificates::read),
        download("cert/{serial}/raw", "pki-read-cert-raw-der", any).run(|cx| certificates::read_raw(cx, "der")),
        download("cert/{serial}/raw/pem", "pki-read-cert-raw-pem", any).run(|cx| certificates::read_raw(cx, "pem")),
        // These two must precede `crl/{*form}`.
        get("crl/rotate", "pki-rotate-crl", "Rebuild the CRLs.").on_active().run(crl::rotate),
        get("crl/rotate-delta", "pki-rotate-delta-crl", "Rebuild the CRLs.").on_active().run(crl::rotate),
        download("crl", "pki-read-crl-der", list).run(crl::fetch),
        download("crl/{*form}", "pki-read-crl", list).run(crl::fetch),
        open(get("issuer/{issuer_ref}/crl", "pki-issuer-read-crl", list)).run(crl::fetch),
        download("issuer/{issuer_ref}/crl/{*form}", "pki-issuer-read-crl-in-form", list).run(crl::fetch),
        download("ocsp/{*req}", "pki-query-ocsp-with-get-req", "Answer an OCSP request.").run(ocsp::respond),
        open(Route::new("ocsp").on_any_node())
            .write("pki-query-ocsp", "Answer an OCSP request.")
            .responds(200, Body::Bytes("application/ocsp-response"))
            .run(ocsp::respond),
        open(Route::new("issuers")).list("pki-list-issuers", "List the issuers.").run(|cx| {
            management::list(cx, |it: &Issuer| {
                json!({"issuer_name": it.name, "key_id": it.key_id, "serial_number": it.serial_number})
            })
        }),
    ]
}

fn generation() -> Routes {
    let root = |pattern, id, is_rotation| {
        post(pattern, id, "Generate a root.", schemas::ROOT)
            .run(move |cx| authorities::generate_root(cx, is_rotation))
    };
    let request = |pattern, id| {
        post(
            pattern,
            id,
            "Generate an intermediate's CSR.",
            schemas::INTERMEDIATE,
        )
        .run(authorities::generate_intermediate)
    };
    let sign = |pattern, id| {
        post(
            pattern,
            id,
            "Sign an intermediate's CSR.",
            schemas::SIGN_INTERMEDIATE,
        )
        .run(authorities::sign_intermediate)
    };
    let cross = |pattern, id| {
        post(pattern, id, "Cross-sign a root.", schemas::SIGN_SELF_ISSUED)
            .run(authorities::sign_self_issued)
    };
    vec![
        root("root/generate/{exported}", "pki-generate-root", false),
        root(
            "issuers/generate/root/{exported}",
            "pki-issuers-generate-root",
            false,
        ),
        root("root/rotate/{exported}", "pki-rotate-root", true),
        request(
            "intermediate/generate/{exported}",
            "pki-generate-intermediate",
        ),
        request(
            "issuers/generate/intermediate/{exported}",
            "pki-issuers-generate-intermediate",
        ),
        request("intermediate/cross-sign", "pki-cross-sign-intermediate"),
        sign("root/sign-intermediate", "pki-root-sign-intermediate"),
        sign(
            "issuer/{issuer_ref}/sign-intermediate",
            "pki-issuer-sign-intermediate",
        ),
        cross("root/sign-self-issued", "pki-root-sign-self-issued").access(Access::Sudo),
        cross(
            "issuer/{issuer_ref}/sign-self-issued",
            "pki-issuer-sign-self-issued",
        ),
    ]
}

fn imports_and_keys() -> Routes {
    let import = |pattern, id, takes_keys| {
        post(pattern, id, "Import issuers.", schemas::IMPORT)
            .run(move |cx| authorities::import(cx, takes_keys))
    };
    vec![
        import("config/ca", "pki-configure-ca", true),
        import("issuers/import/bundle", "pki-issuers-import-bundle", true),
        import("issuers/import/cert", "pki-issuers-import-cert", false),
        import(
            "intermediate/set-signed",
            "pki-set-signed-intermediate",
            false,
        ),
        post(
            "keys/generate/{exported}",
            "pki-generate-key",
            "Generate a key.",
            schemas::GENERATE_KEY,
        )
        .run(authorities::generate_key),
        post(
            "keys/import",
            "pki-import-key",
            "Import a key.",
            schemas::IMPORT_KEY,
        )
        .run(authorities::import_key),
    ]
}

fn management() -> Routes {
    vec![
        get("issuer/{issuer_ref}", "pki-read-issuer", "Read an issuer.")
            .run(management::read_issuer)
            .write("pki-write-issuer", "Replace an issuer's settings.")
            .takes(schemas::ISSUER)
            .returns(Schema::OBJECT)
            .run(management::update_issuer)
            .also(Method::Patch)
            .delete("pki-delete-issuer", "Delete an issuer, and keep its key.")
            .may_return(Schema::NO_DATA)
            .run(management::delete_issuer),
        Route::new("root")
            .access(Access::Sudo)
            .delete("pki-delete-root", "Delete all issuers and keys.")
            .returns(Schema::NO_DATA)
            .run(management::delete_root),
        Route::new("keys")
            .list("pki-list-keys", "List the keys.")
            .run(|cx| management::list(cx, |it: &Key| json!({"key_name": it.name}))),
        get(
            "key/{key_ref}",
            "pki-read-key",
            "Read a key's name and type.",
        )
        .run(management::read_key)
        .write("pki-write-key", "Rename a key.")
        .takes(Schema::new("PkiKeyName", "key_name  string  The new name."))
        .returns(Schema::OBJECT)
        .run(management::rename_key)
        .delete("pki-delete-key", "Delete a key that no issuer uses.")
        .run(management::delete_key),
        post(
            "root/replace",
            "pki-replace-root",
            "Make the issuer `next` the default.",
            schemas::REPLACE_ROOT,
        )
        .run(|cx| management::configure_default::<Issuer>(cx, "next")),
    ]
}

fn revocation() -> Routes {
    vec![
        post(
            "revoke",
            "pki-revoke",
            "Revoke a certificate.",
            schemas::REVOKE,
        )
        .run(|cx| revocation::revoke(cx, false)),
        post(
            "revoke-with-key",
            "pki-revoke-with-key",
            "Revoke a certificate by its key.",
            schemas::REVOKE_WITH_KEY,
        )
        .run(|cx| revocation::revoke(cx, true)),
        post(
            "issuer/{issuer_ref}/revoke",
            "pki-revoke-issuer",
            "Revoke an issuer.",
            Schema::new("PkiRevokeIssuerRequest", ""),
        )
        .run(management::revoke_issuer),
        Route::new("certs")
            .list("pki-list-certs", "List the serial numbers.")
            .run(|cx| certificates::list(cx, CERTIFICATES)),
        Route::new("certs/revoked")
            .list("pki-list-revoked-certs", "List the revoked serial numbers.")
            .run(|cx| certificates::list(cx, REVOKED)),
        Route::new("tidy")
            .write(
                "pki-tidy",
                "Start deleting the records of expired certificates.",
            )
            .takes(schemas::TIDY)
            .responds(202, Body::Data(Schema::NO_DATA))
            .run(tidy::start),
        get(
            "tidy-status",
            "pki-tidy-status",
            "Read the last tidy operation's progress.",
        )
        .run(tidy::status),
    ]
}

/// One handler reads and writes each of these.
fn settings() -> Routes {
    let routes = [
        post(
            "config/urls",
            "pki-configure-urls",
            "The URLs in issued certificates.",
            schemas::URLS,
        )
        .run(urls::configure),
        post(
            "config/cluster",
            "pki-configure-cluster",
            "The values for URL templates.",
            schemas::CLUSTER,
        )
        .run(urls::configure_cluster),
        post(
            "config/crl",
            "pki-configure-crl",
            "The settings of CRLs and OCSP.",
            schemas::CRL,
        )
        .run(crl::configure),
        post(
            "config/auto-tidy",
            "pki-configure-auto-tidy",
            "The schedule for tidying.",
            schemas::AUTO_TIDY,
        )
        .run(tidy::configure),
        post(
            "config/issuers",
            "pki-configure-issuers",
            "The default issuer.",
            schemas::DEFAULT_ISSUER,
        )
        .run(|cx| management::configure_default::<Issuer>(cx, "")),
        post(
            "config/keys",
            "pki-configure-keys",
            "The default key.",
            schemas::DEFAULT_KEY,
        )
        .run(|cx| management::configure_default::<Key>(cx, "")),
    ];
    routes.map(|route| route.also(Method::Read)).into()
}
