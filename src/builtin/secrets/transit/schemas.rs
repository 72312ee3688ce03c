//! The fields of the requests.

use crate::logical::Schema;

const EXTERNAL: &str = "external_key_ref  string  Unsupported: Holdfast keeps all keys itself.";
const POLICY: &str = "
    exportable              boolean   Allow export. It cannot be turned off.
    allow_plaintext_backup  boolean   Allow backup. It cannot be turned off.
    auto_rotate_period      duration  At least an hour, or 0 for never.";
const BATCH: &str =
    "batch_input  [object]  Several operations, each with its own data and a reference.";
const CONTEXT: &str = "context  string  In base64. Selects a key of a derived key.";
const VERSION: &str = "key_version  integer  Default: the latest.";
const CIPHER: &str = "
    associated_data  string       In base64. It is authenticated, and needed again to decrypt.
    padding_scheme   string=oaep  Unsupported: RSA keys use OAEP.
    nonce            string       Unsupported: Holdfast makes the nonce.";
const PARTIAL: &str = "partial_failure_response_code  integer  The status if only some items fail.";
const CIPHERTEXT: &str = "ciphertext  string  What encrypt returned.";
const DIGEST: &str = "
    input         string           In base64.
    algorithm     string=sha2-256  The hash, such as sha2-384 or sha3-256.
    urlalgorithm  string           The same, as the path gives it.";
const SIGNATURE: &str = "
    hash_algorithm        string=sha2-256  The hash, such as sha2-384.
    algorithm             string=sha2-256  Its older name.
    prehashed             boolean          The input is the digest.
    signature_algorithm   string=pss       For RSA: pss or pkcs1v15.
    salt_length           string=auto      For PSS: auto, hash, or to verify a number of bytes.
    marshaling_algorithm  string=asn1      asn1 or jws.
    signature_context     string           Unsupported: Ed25519 signs without a context.";

pub(super) const KEY: Schema = Schema::new(
    "TransitKeyRequest",
    "type                   string=aes256-gcm96  Such as ed25519, ecdsa-p256, rsa-2048 or hmac.
     key_size               integer              The bytes of an hmac key.
     derived                boolean              Each request selects a key by its context.
     convergent_encryption  boolean              Equal plaintexts give equal ciphertexts.
     context                string               Ignored: only a read takes it.",
)
.including(&[POLICY, EXTERNAL]);
pub(super) const KEY_CONFIG: Schema = Schema::new(
    "TransitKeyConfig",
    "min_decryption_version  integer  The oldest version that decrypts and verifies.
     min_encryption_version  integer  The oldest version that encrypts and signs.
     deletion_allowed        boolean  Allow the key's deletion.",
)
.including(&[POLICY]);
pub(super) const ROTATE: Schema = Schema::new("TransitRotateRequest", EXTERNAL);
pub(super) const ENCRYPT: Schema = Schema::new(
    "TransitEncryptRequest",
    "plaintext              string               In base64.
     type                   string=aes256-gcm96  Of a key that this request creates.
     convergent_encryption  boolean              Of a key that this request creates.",
)
.including(&[CONTEXT, VERSION, CIPHER, BATCH, PARTIAL]);
pub(super) const DECRYPT: Schema =
    Schema::new("TransitDecryptRequest", CIPHERTEXT).including(&[CONTEXT, CIPHER, BATCH, PARTIAL]);
pub(super) const REWRAP: Schema =
    Schema::new("TransitRewrapRequest", CIPHERTEXT).including(&[CONTEXT, VERSION, CIPHER, BATCH]);
pub(super) const DATA_KEY: Schema = Schema::new(
    "TransitDataKeyRequest",
    "bits  integer=256  128, 256 or 512.",
)
.including(&[CONTEXT, VERSION, CIPHER]);
pub(super) const SIGN: Schema =
    Schema::new("TransitSignRequest", SIGNATURE).including(&[DIGEST, CONTEXT, VERSION, BATCH]);
pub(super) const VERIFY: Schema = Schema::new(
    "TransitVerifyRequest",
    "signature  string  What sign returned.
     hmac       string  What hmac returned, in its place.",
)
.including(&[SIGNATURE, DIGEST, CONTEXT, BATCH]);
pub(super) const HMAC: Schema =
    Schema::new("TransitHmacRequest", DIGEST).including(&[VERSION, BATCH]);
pub(super) const HASH: Schema =
    Schema::new("TransitHashRequest", "format  string=hex  hex or base64.").including(&[DIGEST]);
pub(super) const RANDOM: Schema = Schema::new(
    "TransitRandomRequest",
    "bytes     integer=32       1 to 131072.
     format    string=base64    hex or base64.
     source    string=platform  Ignored: the operating system is the only source.
     urlbytes  string           Unsupported: use bytes, or the path.",
);
pub(super) const RESTORE: Schema = Schema::new(
    "TransitRestoreRequest",
    "backup  string!  What backup returned.
     name    string   The key's name, unless the path has one. Default: that in the backup.
     force   boolean  Replace a key of that name.",
);
pub(super) const KEYS_CONFIG: Schema = Schema::new(
    "TransitKeysConfig",
    "disable_upsert  boolean  Keep encrypt from creating keys.",
);
pub(super) const CACHE_CONFIG: Schema = Schema::new(
    "TransitCacheConfig",
    "size  integer  Ignored: the cache has a fixed size.",
);
