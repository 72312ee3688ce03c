//! The fields of the requests.

use crate::logical::Schema;

const NAMES: &str = "
    common_name           string      The subject's common name.
    alt_names             string      Host names and mailboxes, with commas.
    ip_sans               [string]    IP addresses.
    uri_sans              [string]    URIs.
    other_sans            [string]    Each as OID;UTF8:VALUE.
    user_ids              [string]    The subject's UID attributes.
    serial_number         string      The subject's attribute, not the certificate's number.
    exclude_cn_from_sans  boolean     Do not repeat the common name as an alternative name.
    ttl                   duration    The lifetime. Default: the role's or the mount's.
    not_before            string      The start, in RFC 3339.
    not_after             string      The end, in RFC 3339, in place of ttl.
    format                string=pem  pem, der or pem_bundle.";
const SUBJECT: &str = "
    country              [string]     The subject's C attributes.
    province             [string]     Its ST attributes.
    locality             [string]     Its L attributes.
    street_address       [string]     Its STREET attributes.
    postal_code          [string]     Its postal codes.
    organization         [string]     Its O attributes.
    ou                   [string]     Its OU attributes.
    not_before_duration  duration=30  How far the start is backdated.";
const SIGNATURE: &str = "
    signature_bits  integer  The hash: 384 or 512. By default it suits the signing key.
    use_pss         boolean  Sign with PSS, if the signing key is RSA.";
const USAGES: &str = "
    key_usage           [string]=DigitalSignature,KeyAgreement,KeyEncipherment  The key usages.
    ext_key_usage       [string]  Extended key usages, such as ServerAuth.
    ext_key_usage_oids  [string]  Further ones, as OIDs.";
const LEAF: &str = "
    issuer_ref               string=default  The issuer, unless the path or the role names one.
    remove_roots_from_chain  boolean         Leave self-signed certificates out of ca_chain.";
const CSR: &str = "
    csr                 string!     The request, in PEM.
    private_key_format  string=der  Ignored: the response has no key.";
const NEW_KEY: &str = "
    key_type            string=rsa  rsa, ec or ed25519.
    key_bits            integer     The size. Default: 2048 for rsa, and 256 for ec.
    key_name            string      A name for the new key.
    private_key_format  string=der  pkcs8, or else the key type's own.
    external_key_ref    string      Unsupported: Holdfast keeps all keys itself.";
const EXISTING_KEY: &str = "key_ref  string=default  The key, if the path says existing.";
const CA: &str = "
    max_path_length            integer=-1  How many CAs may follow. Default: one less than the issuer's.
    key_usage                  [string]    DigitalSignature, besides CertSign and CRLSign.
    policy_identifiers         [string]    Certificate policies, as OIDs.
    permitted_dns_domains      [string]    A name constraint.
    excluded_dns_domains       [string]    Unsupported: use permitted_dns_domains.
    permitted_ip_ranges        [string]    Unsupported: only host names can be constrained.
    excluded_ip_ranges         [string]    Unsupported: only host names can be constrained.
    permitted_email_addresses  [string]    Unsupported: only host names can be constrained.
    excluded_email_addresses   [string]    Unsupported: only host names can be constrained.
    permitted_uri_domains      [string]    Unsupported: only host names can be constrained.
    excluded_uri_domains       [string]    Unsupported: only host names can be constrained.";
const URL_LISTS: &str = "
    issuing_certificates           [string]  Where clients get the issuer's certificate.
    ocsp_servers                   [string]  The OCSP responders.
    crl_distribution_points        [string]  Where they get its CRL.
    delta_crl_distribution_points  [string]  Where they get its delta CRL.";
const TIDYING: &str = "
    tidy_cert_store                        boolean            Delete expired certificates.
    tidy_revoked_certs                     boolean            Delete their revocations.
    tidy_revocation_list                   boolean            The older name of that.
    safety_buffer                          duration=259200    How long they stay after their expiry.
    revoked_safety_buffer                  duration           The same for revocations. Default: safety_buffer.
    tidy_expired_issuers                   boolean            Unsupported: delete the issuers instead.
    issuer_safety_buffer                   duration=31536000  Ignored: it deletes no issuer.
    tidy_invalid_certs                     boolean            Ignored: it keeps what it cannot parse.
    tidy_revoked_cert_issuer_associations  boolean            Ignored: each CRL build finds the issuers.
    tidy_move_legacy_ca_bundle             boolean            Ignored: the old bundle stays in place.
    tidy_acme                              boolean            Delete expired ACME orders and old binding keys. Revoke idle accounts, and later delete them.
    acme_account_safety_buffer             duration=2592000   How long such a key lasts, and such an account before each of the two steps.
    page_size                              integer=1000       Ignored: a step takes 256 entries.
    pause_duration                         duration=0s        Ignored: requests run between the steps.";
const REVOKED: &str = "
    serial_number  string  In hexadecimal, with colons or hyphens.
    certificate    string  In PEM, in place of serial_number.";

pub(super) const ISSUE: Schema = Schema::new(
    "PkiIssueRequest",
    "key_type            string      rsa, ec or ed25519, if the role's is any.
     key_bits            integer     The size of that key.
     private_key_format  string=der  pkcs8, or else the key type's own.",
)
.including(&[NAMES, LEAF]);
pub(super) const SIGN: Schema = Schema::new("PkiSignRequest", CSR).including(&[NAMES, LEAF]);
pub(super) const SIGN_VERBATIM: Schema = Schema::new(
    "PkiSignVerbatimRequest",
    "role                                string   Supplies the issuer, the lifetime and the storage.
     basic_constraints_valid_for_non_ca  boolean  Mark the certificate as not a CA's.",
)
.including(&[CSR, NAMES, LEAF, USAGES, SIGNATURE]);
pub(super) const ROOT: Schema = Schema::new(
    "PkiRootRequest",
    "issuer_name  string  A name for the new issuer.",
)
.including(&[NAMES, SUBJECT, NEW_KEY, EXISTING_KEY, CA, USAGES, SIGNATURE]);
pub(super) const INTERMEDIATE: Schema = Schema::new(
    "PkiIntermediateRequest",
    "add_basic_constraints  boolean          Ask for a CA's certificate, as Active Directory needs.
     exported               string=existing  Ignored: the path selects the key.",
)
.including(&[NAMES, SUBJECT, NEW_KEY, EXISTING_KEY, SIGNATURE]);
pub(super) const SIGN_INTERMEDIATE: Schema = Schema::new(
    "PkiSignIntermediateRequest",
    "use_csr_values                   boolean         Copy the CSR's subject and extensions.
     skid                             string          The subject key identifier, in hexadecimal.
     issuer_ref                       string=default  The issuer, unless the path names one.
     issuer_name                      string          Ignored: signing adds no issuer to this mount.
     enforce_leaf_not_after_behavior  boolean         Unsupported: an intermediate may outlive its issuer.",
)
.including(&[CSR, NAMES, SUBJECT, CA, USAGES, SIGNATURE]);
pub(super) const SIGN_SELF_ISSUED: Schema = Schema::new(
    "PkiSignSelfIssuedRequest",
    "certificate                              string!         A root, in PEM.
     issuer_ref                               string=default  The issuer, unless the path names one.
     require_matching_certificate_algorithms  boolean         Refuse another signature algorithm than the root's.",
);
pub(super) const IMPORT: Schema = Schema::new(
    "PkiImportRequest",
    "pem_bundle   string  Certificates, and unencrypted keys if the path takes any.
     certificate  string  The same, as set-signed calls it.",
);
pub(super) const GENERATE_KEY: Schema =
    Schema::new("PkiKeyRequest", "format  string=pem  pem or der.").including(&[NEW_KEY]);
pub(super) const IMPORT_KEY: Schema = Schema::new(
    "PkiImportKeyRequest",
    "pem_bundle  string!  One unencrypted key.
     key_name    string   A name for it.",
);
pub(super) const ROLE: Schema = Schema::new(
    "PkiRoleRequest",
    "issuer_ref                          string=default           The issuer.
     ttl                                 duration                 The lifetime. Default: the mount's.
     max_ttl                             duration                 The longest. Default: the mount's.
     not_before                          string                   A fixed start, in RFC 3339.
     not_before_bound                    string=permit            Limits a request's not_before: permit, duration or forbid.
     not_after                           string                   A fixed end, in RFC 3339.
     not_after_bound                     string=permit            Limits a request's not_after: permit, ttl-limited, forbid or a time.
     allowed_domains                     [string]                 The domains for the next three fields.
     allow_bare_domains                  boolean                  Allow those names themselves.
     allow_subdomains                    boolean                  Allow the names below them.
     allow_glob_domains                  boolean                  Let * in them match anything.
     allowed_domains_template            boolean                  Fill in identity templates in them.
     allow_globs_in_identity_templates   boolean                  Let * from an identity match anything.
     allow_localhost                     boolean=true             Allow localhost and localdomain.
     allow_wildcard_certificates         boolean=true             Allow * in the first label of a name.
     allow_any_name                      boolean                  Allow every host name and mailbox.
     enforce_hostnames                   boolean=true             Require valid host names.
     allow_ip_sans                       boolean=true             Allow IP addresses.
     allowed_ip_sans_cidr                [string]                 Only those in these networks.
     allowed_uri_sans                    [string]                 Patterns with *.
     allowed_uri_sans_template           boolean                  Fill in identity templates in them.
     allowed_other_sans                  [string]                 Each as OID;UTF8:PATTERN, or * alone.
     allowed_serial_numbers              [string]                 Patterns for the subject's serial number.
     allowed_user_ids                    [string]                 Patterns for the subject's UID.
     require_cn                          boolean=true             Require a common name.
     cn_validations                      [string]=email,hostname  What it may be, or disabled.
     use_csr_common_name                 boolean=true             Take it from the CSR.
     use_csr_sans                        boolean=true             Take the alternative names from the CSR.
     server_flag                         boolean=true             Add the usage ServerAuth.
     client_flag                         boolean=true             Add the usage ClientAuth.
     code_signing_flag                   boolean                  Add the usage CodeSigning.
     email_protection_flag               boolean                  Add the usage EmailProtection.
     key_type                            string=rsa               rsa, ec, ed25519 or any.
     key_bits                            integer                  The size of a new key, and the least of a CSR's.
     policy_identifiers                  [string]                 OIDs, or JSON with oid, cps and notice.
     basic_constraints_valid_for_non_ca  boolean                  Mark certificates as not a CA's.
     generate_lease                      boolean                  Revoke a certificate when its lease ends.
     no_store                            boolean                  Keep no record, so that standbys can issue.
     no_store_metadata                   boolean                  Always the case.
     allow_token_displayname             boolean                  Ignored: it allows no name.
     serial_number_source                string=json-csr          Unsupported: the request or the CSR supplies it.
     backend                             string                   Ignored: the path selects the mount.",
)
.including(&[SUBJECT, USAGES, SIGNATURE]);
pub(super) const ISSUER: Schema = Schema::new(
    "PkiIssuerRequest",
    "issuer_name                     string      Its name.
     leaf_not_after_behavior         string=err  For a leaf that would outlive it: err, truncate or permit.
     usage                           [string]=read-only,issuing-certificates,crl-signing,ocsp-signing  What it may sign.
     revocation_signature_algorithm  string      For CRLs and OCSP, such as SHA384WithRSA.
     manual_chain                    [string]    Replaces the computed chain. It begins with self.
     enable_aia_url_templating       boolean     Fill in the templates in its URLs.",
)
.including(&[URL_LISTS]);
pub(super) const REVOKE: Schema = Schema::new("PkiRevokeRequest", REVOKED);
pub(super) const REVOKE_WITH_KEY: Schema = Schema::new(
    "PkiRevokeWithKeyRequest",
    "private_key  string!  The certificate's key, in PEM.",
)
.including(&[REVOKED]);
pub(super) const TIDY: Schema = Schema::new("PkiTidyRequest", TIDYING);
pub(super) const AUTO_TIDY: Schema = Schema::new(
    "PkiAutoTidyRequest",
    "enabled                                   boolean         Tidy on a schedule.
     interval_duration                         duration=43200  The pause between runs.
     maintain_stored_certificate_counts        boolean         Ignored: it does not count certificates.
     publish_stored_certificate_count_metrics  boolean         Ignored: it does not count certificates.",
)
.including(&[TIDYING]);
pub(super) const URLS: Schema = Schema::new(
    "PkiUrlsRequest",
    "enable_templating  boolean  Fill in {{issuer_id}}, {{cluster_path}} and {{cluster_aia_path}}.",
)
.including(&[URL_LISTS]);
pub(super) const CLUSTER: Schema = Schema::new(
    "PkiClusterRequest",
    "path      string  This mount's URL, for {{cluster_path}}.
     aia_path  string  The URL for {{cluster_aia_path}}.",
);
pub(super) const CRL: Schema = Schema::new(
    "PkiCrlRequest",
    "expiry                         string=72h  The lifetime of a CRL.
     disable                        boolean     Serve empty CRLs.
     ocsp_disable                   boolean     Answer no OCSP request.
     ocsp_expiry                    string=12h  The lifetime of an OCSP response.
     auto_rebuild                   boolean     Renew CRLs before they expire. Holdfast always does.
     auto_rebuild_grace_period      string=12h  How long before.
     enable_delta                   boolean     Serve delta CRLs. Holdfast always does, and they are empty.
     delta_rebuild_interval         string=15m  Ignored: each revocation is in the complete CRL at once.
     allow_expired_cert_revocation  boolean     Record the revocation of an expired certificate.",
);
pub(super) const DEFAULT_ISSUER: Schema = Schema::new(
    "PkiDefaultIssuerRequest",
    "default                        string!  Its name or id.
     default_follows_latest_issuer  boolean  Make each new issuer the default.",
);
pub(super) const DEFAULT_KEY: Schema =
    Schema::new("PkiDefaultKeyRequest", "default  string!  Its name or id.");
pub(super) const REPLACE_ROOT: Schema = Schema::new(
    "PkiReplaceRootRequest",
    "default  string=next  The name or id of the new default issuer.",
);
