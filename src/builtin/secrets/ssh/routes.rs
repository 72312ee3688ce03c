//! The routes, and the fields of their requests.

use super::records::RECORDS;
use super::revocation::REVOKED;
use super::{krl, management, records, revocation, role, signing};
use crate::logical::{Access, Body, Context, Method, Name, Route, Schema};
use crate::unsupported;

type Routes = Vec<Route<Context>>;

const NEW_ISSUER: &str = "
    generate_signing_key  boolean=true    Generate the key, unless the request has one.
    key_type              string=ssh-rsa  rsa, ec or ed25519, or OpenSSH's name of the algorithm.
    key_bits              integer         The size. Default: 4096 for rsa, and 256 for ec.
    private_key           string          An unencrypted key to import, in PEM or OpenSSH's format.
    public_key            string          Its public key, as in a .pub file.";
const CONTENT: &str = "
    cert_type         string=user  user or host.
    valid_principals  string       User or host names, with commas. Default: the role's default_user.
    ttl               duration     The lifetime. Default: the role's or the mount's.
    key_id            string       What sshd logs, if the role has allow_user_key_ids.
    critical_options  {string}     They replace the role's default_critical_options.
    extensions        {string}     They replace the role's default_extensions.";

const CA: Schema = Schema::new(
    "SshCaRequest",
    "issuer_name  string  Ignored: name an issuer at issuers/import, or rename it.",
)
.including(&[NEW_ISSUER]);
const IMPORT: Schema = Schema::new(
    "SshImportIssuerRequest",
    "issuer_name  string   A name for the issuer.
     set_default  boolean  Make it the default. The first issuer always is.",
)
.including(&[NEW_ISSUER]);
const SIGN: Schema =
    Schema::new("SshSignRequest", "public_key  string!  As in a .pub file.").including(&[CONTENT]);
const ISSUE: Schema = Schema::new(
    "SshIssueRequest",
    "key_type  string=rsa  rsa, ec or ed25519.
     key_bits  integer     The size. Default: 4096 for rsa, and 256 for ec.",
)
.including(&[CONTENT]);
const REVOKE: Schema = Schema::new(
    "SshRevokeRequest",
    "serial_number  string  Of a recorded certificate, in hexadecimal or in decimal as sshd logs it.
     key_id         string  Revoke every recorded certificate with this key ID.
     signed_key     string  The certificate itself, which needs no record.",
);
const ROLE: Schema = Schema::new(
    "SshRoleRequest",
    "key_type                            string!      It must be ca.
     issuer_ref                          string       The issuer. Default: the mount's default.
     allow_user_certificates             boolean      Sign user certificates.
     allow_host_certificates             boolean      Sign host certificates.
     allowed_users                       string       The users' principals, with commas, or * for all.
     allowed_users_template              boolean      Fill in identity templates in them.
     default_user                        string       The principals if the request names none.
     default_user_template               boolean      Fill in identity templates in them.
     allowed_domains                     string       The hosts' domains, with commas, or * for all.
     allowed_domains_template            boolean      Fill in identity templates in them.
     allow_bare_domains                  boolean      Allow those names themselves.
     allow_subdomains                    boolean      Allow the names below them.
     allow_commas_in_identity_templates  boolean      Let one value of an identity allow several names.
     allow_wildcards_in_identity_templates  boolean   Let such a value contain *.
     allow_empty_principals              boolean      Sign without principals, which is valid for everyone.
     ttl                                 duration     The lifetime. Default: the mount's.
     max_ttl                             duration     The longest. Default: the mount's.
     not_before_duration                 duration=30  How far the start is backdated.
     allowed_critical_options            string       Those that a request may set. Empty allows all.
     default_critical_options            {string}     Those of a request that sets none.
     allowed_extensions                  string       Those that a request may set, or * for all.
     default_extensions                  {string}     Those of a request that sets none.
     default_extensions_template         boolean      Fill in identity templates in their values.
     allow_user_key_ids                  boolean      Let a request set key_id.
     key_id_format                       string       With {{token_display_name}}, {{role_name}} and {{public_key_hash}}.
     allowed_user_key_lengths            object       The allowed key types, each with its sizes in bits.
     algorithm_signer                    string       For an RSA issuer: rsa-sha2-256, the default, or rsa-sha2-512.
     record_certificates                 boolean      Keep a record, so that revoke finds a serial_number or key_id.
     cidr_list                           string       Ignored: it applies only to one-time passwords.
     exclude_cidr_list                   string       Ignored: it applies only to one-time passwords.
     port                                integer=22   Ignored: it applies only to one-time passwords.
     key_bits                            integer=1024 Ignored: it applied only to dynamic keys.",
);

pub(super) fn all() -> Routes {
    const OTP: &str = "one-time passwords (key_type=otp)";
    let verify = unsupported(OTP, &["verify"]).into_iter();
    [
        certificates(),
        roles(),
        issuers(),
        unsupported(OTP, &["creds/{role}", "lookup", "config/zeroaddress"]),
        verify
            .map(|it| it.access(Access::Unauthenticated))
            .collect(),
        unsupported("dynamic keys", &["keys/{name}", "tidy/dynamic-keys"]),
    ]
    .into_iter()
    .flatten()
    .collect()
}

fn certificates() -> Routes {
    // A standby serves these, unless the role records its certificates.
    let with_role = |pattern| {
        Route::new(pattern)
            .name(role::NAME)
            .on_any_node()
            .with_caller()
    };
    vec![
        with_role("sign/{role}")
            .write("ssh-sign-certificate", "Sign a public key.")
            .takes(SIGN)
            .returns(Schema::OBJECT)
            .run(signing::sign),
        with_role("issue/{role}")
            .write("ssh-issue-certificate", "Generate a key and sign it.")
            .takes(ISSUE)
            .returns(Schema::OBJECT)
            .run(signing::issue),
        Route::new("revoke")
            .write("ssh-revoke", "Revoke certificates.")
            .takes(REVOKE)
            .returns(Schema::new("SshRevoked", "serial_numbers  [string]!"))
            .run(revocation::revoke),
        Route::new("krl")
            .access(Access::Unauthenticated)
            .read(
                "ssh-read-krl",
                "Read the revocation list for sshd's RevokedKeys.",
            )
            .responds(200, Body::Bytes("application/octet-stream"))
            .run(krl::read),
        Route::new("certs")
            .list(
                "ssh-list-certs",
                "List the serial numbers of the recorded certificates.",
            )
            .run(async |cx: Context| cx.list_stored(RECORDS).await),
        Route::new("certs/revoked")
            .list("ssh-list-revoked-certs", "List the revoked serial numbers.")
            .run(async |cx: Context| cx.list_stored(REVOKED).await),
        Route::new("cert/{serial}")
            .read("ssh-read-cert", "Read the record of a certificate.")
            .returns(Schema::OBJECT)
            .run(records::read),
    ]
}

fn roles() -> Routes {
    vec![
        Route::new("roles")
            .list("ssh-list-roles", "List the roles.")
            .run(role::list),
        Route::new("roles/{role}")
            .name(role::NAME)
            .read("ssh-read-role", "Read a role.")
            .returns(Schema::OBJECT)
            .run(role::read)
            .write("ssh-write-role", "Create or replace a role.")
            .takes(ROLE)
            .may_return(Schema::NO_DATA)
            .run(role::write)
            .delete("ssh-delete-role", "Delete a role.")
            .run(async |cx: Context| {
                cx.storage().delete(&role::path(cx.param("role")));
                Ok(())
            }),
    ]
}

fn issuers() -> Routes {
    let public_key = |pattern, id| {
        Route::new(pattern)
            .access(Access::Unauthenticated)
            .read(id, "Read an issuer's public key.")
            .responds(200, Body::Text)
            .run(management::read_public_key)
    };
    let import = |pattern, id| {
        Route::new(pattern)
            .write(id, "Generate or import an issuer.")
            .takes(IMPORT)
            .returns(Schema::OBJECT)
            .run(|cx| management::create(cx, false))
    };
    vec![
        public_key("public_key", "ssh-read-public-key"),
        public_key(
            "issuer/{issuer_ref}/public_key",
            "ssh-read-issuer-public-key",
        ),
        import("issuers/import", "ssh-import-issuer"),
        import("issuers/import/{issuer_name}", "ssh-import-named-issuer").name(Name::GENERIC),
        Route::new("config/ca")
            .read("ssh-read-ca-configuration", "Read the default issuer.")
            .returns(Schema::OBJECT)
            .run(management::read)
            .write(
                "ssh-configure-ca",
                "Generate or import a new default issuer.",
            )
            .takes(CA)
            .returns(Schema::OBJECT)
            .run(|cx| management::create(cx, true))
            .delete("ssh-delete-ca-configuration", "Delete all issuers.")
            .may_return(Schema::NO_DATA)
            .run(management::delete_all),
        Route::new("config/issuers")
            .write("ssh-configure-issuers", "The default issuer.")
            .takes(Schema::new(
                "SshDefaultIssuerRequest",
                "default  string!  Its name or id.",
            ))
            .returns(Schema::OBJECT)
            .run(management::configure_default)
            .also(Method::Read),
        Route::new("issuers")
            .list("ssh-list-issuers", "List the issuers.")
            .run(management::list),
        Route::new("issuer/{issuer_ref}")
            .name(ISSUER_NAME)
            .read("ssh-read-issuer", "Read an issuer.")
            .returns(Schema::OBJECT)
            .run(management::read)
            .write("ssh-update-issuer", "Rename an issuer.")
            .takes(Schema::new(
                "SshIssuerRequest",
                "issuer_name  string  The new name.",
            ))
            .returns(Schema::OBJECT)
            .run(management::rename)
            .delete("ssh-delete-issuer", "Delete an issuer and its key.")
            .may_return(Schema::NO_DATA)
            .run(management::delete),
    ]
}

/// `default` may be written in any case, and a policy that denies it must cover each spelling.
const ISSUER_NAME: Name = Name {
    canonical: |name| match name.eq_ignore_ascii_case("default") {
        true => Some("default".to_owned()),
        false => (Name::GENERIC.canonical)(name),
    },
    ..Name::VERBATIM
};
