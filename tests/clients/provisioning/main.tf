terraform {
  required_providers {
    vault = { source = "registry.terraform.io/hashicorp/vault" }
  }
}

variable "revision" { type = string }

resource "vault_mount" "apps" {
  path        = "apps"
  type        = "kv"
  options     = { version = "2" }
  description = "revision ${var.revision}"
}

resource "vault_mount" "short" {
  path = "short"
  type = "kv-v2"
}

resource "vault_kv_secret_backend_v2" "apps" {
  mount                = vault_mount.apps.path
  max_versions         = 5
  delete_version_after = 86400
}

resource "vault_kv_secret_v2" "db" {
  mount               = vault_kv_secret_backend_v2.apps.mount
  name                = "db"
  data_json           = jsonencode({ password = var.revision })
  delete_all_versions = true
  custom_metadata {
    max_versions = 3
    data         = { owner = "apps" }
  }
}

data "vault_kv_secret_subkeys_v2" "db" {
  mount = vault_mount.apps.path
  name  = vault_kv_secret_v2.db.name
}

resource "vault_generic_secret" "other" {
  path      = "${vault_mount.short.path}/other"
  data_json = jsonencode({ value = var.revision })
}

resource "vault_kv_secret" "flat" {
  path      = "kv/flat"
  data_json = jsonencode({ value = var.revision })
}

resource "vault_policy" "reader" {
  name   = "reader"
  policy = "path \"apps/data/*\" { capabilities = [\"read\"] }"
}

resource "vault_auth_backend" "approle" {
  type = "approle"
  tune {
    max_lease_ttl      = "${var.revision}0h"
    listing_visibility = "unauth"
  }
}

resource "vault_approle_auth_backend_role" "app" {
  backend               = vault_auth_backend.approle.path
  role_name             = "app"
  token_ttl             = 3600 * var.revision
  secret_id_bound_cidrs = ["127.0.0.0/8"]
}

resource "vault_approle_auth_backend_role_secret_id" "app" {
  backend   = vault_auth_backend.approle.path
  role_name = vault_approle_auth_backend_role.app.role_name
  metadata  = jsonencode({ host = "one" })
}

resource "vault_identity_entity" "app" {
  name     = "app"
  metadata = { revision = var.revision }
}

resource "vault_identity_entity_alias" "app" {
  name           = vault_approle_auth_backend_role.app.role_id
  mount_accessor = vault_auth_backend.approle.accessor
  canonical_id   = vault_identity_entity.app.id
}

# The application's only policy comes from this group.
resource "vault_identity_group" "readers" {
  name              = "readers"
  policies          = [vault_policy.reader.name]
  member_entity_ids = [vault_identity_entity.app.id]
  member_group_ids  = [vault_identity_group.external.id]
}

resource "vault_identity_group" "external" {
  name = "external"
  type = "external"
}

resource "vault_identity_group_alias" "external" {
  name           = "ci"
  mount_accessor = vault_jwt_auth_backend.ci.accessor
  canonical_id   = vault_identity_group.external.id
}

resource "vault_approle_auth_backend_login" "app" {
  backend   = vault_auth_backend.approle.path
  role_id   = vault_identity_entity_alias.app.name
  secret_id = vault_approle_auth_backend_role_secret_id.app.secret_id
}

resource "vault_jwt_auth_backend" "ci" {
  path                   = "jwt"
  bound_issuer           = "ci"
  jwt_validation_pubkeys = [trimspace(file("${path.module}/public.pem"))]
}

resource "vault_jwt_auth_backend_role" "ci" {
  backend         = vault_jwt_auth_backend.ci.path
  role_name       = "ci"
  role_type       = "jwt"
  user_claim      = "sub"
  bound_audiences = ["holdfast"]
  bound_claims    = { branch = "main,release${var.revision}" }
}

resource "vault_auth_backend" "kubernetes" {
  type = "kubernetes"
}

# No test logs in, so the server never contacts this host.
resource "vault_kubernetes_auth_backend_config" "cluster" {
  backend              = vault_auth_backend.kubernetes.path
  kubernetes_host      = "https://kubernetes.invalid"
  kubernetes_ca_cert   = file("${path.module}/certificate.pem")
  disable_local_ca_jwt = true
}

resource "vault_kubernetes_auth_backend_role" "pod" {
  backend                          = vault_auth_backend.kubernetes.path
  role_name                        = "pod"
  bound_service_account_names      = ["app"]
  bound_service_account_namespaces = ["team${var.revision}"]
}

resource "vault_token_auth_backend_role" "jobs" {
  role_name        = "jobs"
  allowed_policies = [vault_policy.reader.name]
  orphan           = true
}

resource "vault_quota_rate_limit" "apps" {
  name = "apps"
  path = "${vault_mount.apps.path}/"
  rate = 1000 * var.revision
}

output "token" {
  value     = vault_approle_auth_backend_login.app.client_token
  sensitive = true
}
