terraform {
  required_providers {
    vault = { source = "registry.terraform.io/hashicorp/vault" }
  }
}

variable "revision" { type = string }

variable "port" {}
variable "password" {}

resource "vault_mount" "engine" {
  for_each              = { transit = "transit", root = "pki", issuing = "pki", db = "database" }
  path                  = each.key
  type                  = each.value
  max_lease_ttl_seconds = 864000
}

resource "vault_transit_secret_backend_key" "app" {
  backend            = vault_mount.engine["transit"].path
  name               = "app"
  deletion_allowed   = true
  auto_rotate_period = 3600 * var.revision
}

data "vault_transit_encrypt" "greeting" {
  backend   = vault_transit_secret_backend_key.app.backend
  key       = vault_transit_secret_backend_key.app.name
  plaintext = "hello"
}

data "vault_transit_decrypt" "greeting" {
  backend    = vault_transit_secret_backend_key.app.backend
  key        = vault_transit_secret_backend_key.app.name
  ciphertext = data.vault_transit_encrypt.greeting.ciphertext
}

output "plaintext" {
  value     = data.vault_transit_decrypt.greeting.plaintext
  sensitive = true
}

resource "vault_pki_secret_backend_root_cert" "root" {
  backend     = vault_mount.engine["root"].path
  type        = "internal"
  common_name = "Root"
  ttl         = 864000
  issuer_name = "root"
}

resource "vault_pki_secret_backend_issuer" "root" {
  backend     = vault_pki_secret_backend_root_cert.root.backend
  issuer_ref  = vault_pki_secret_backend_root_cert.root.issuer_id
  issuer_name = "root"
}

resource "vault_pki_secret_backend_config_urls" "root" {
  backend                 = vault_pki_secret_backend_root_cert.root.backend
  crl_distribution_points = ["http://127.0.0.1/${var.revision}/crl"]
}

resource "vault_pki_secret_backend_crl_config" "root" {
  backend = vault_pki_secret_backend_root_cert.root.backend
  expiry  = "${var.revision}00h"
}

resource "vault_pki_secret_backend_intermediate_cert_request" "issuing" {
  backend     = vault_mount.engine["issuing"].path
  type        = "internal"
  common_name = "Issuing"
}

resource "vault_pki_secret_backend_root_sign_intermediate" "issuing" {
  backend     = vault_pki_secret_backend_root_cert.root.backend
  csr         = vault_pki_secret_backend_intermediate_cert_request.issuing.csr
  common_name = "Issuing"
  ttl         = 86400
}

resource "vault_pki_secret_backend_intermediate_set_signed" "issuing" {
  backend     = vault_mount.engine["issuing"].path
  certificate = vault_pki_secret_backend_root_sign_intermediate.issuing.certificate_bundle
}

resource "vault_pki_secret_backend_role" "web" {
  backend          = vault_pki_secret_backend_intermediate_set_signed.issuing.backend
  name             = "web"
  allowed_domains  = ["example.com"]
  allow_subdomains = true
  ttl              = 3600 * var.revision
}

resource "vault_pki_secret_backend_cert" "web" {
  backend     = vault_pki_secret_backend_role.web.backend
  name        = vault_pki_secret_backend_role.web.name
  common_name = "v${var.revision}.example.com"
  revoke      = true
}

resource "vault_database_secret_backend_connection" "main" {
  backend       = vault_mount.engine["db"].path
  name          = "main"
  allowed_roles = ["*"]

  postgresql {
    connection_url = "postgres://{{username}}:{{password}}@127.0.0.1:${var.port}/postgres"
    username       = "vault"
    password       = var.password
  }
}

resource "vault_database_secret_backend_role" "reader" {
  backend             = vault_database_secret_backend_connection.main.backend
  db_name             = vault_database_secret_backend_connection.main.name
  name                = "reader"
  default_ttl         = 600 * var.revision
  creation_statements = ["CREATE ROLE \"{{name}}\" LOGIN PASSWORD '{{password}}'"]
}

resource "vault_database_secret_backend_static_role" "app" {
  backend         = vault_database_secret_backend_connection.main.backend
  db_name         = vault_database_secret_backend_connection.main.name
  name            = "app"
  username        = "app"
  rotation_period = 3600 * var.revision
}

resource "vault_auth_backend" "cert" {
  type = "cert"
}

resource "vault_cert_auth_backend_role" "web" {
  backend          = vault_auth_backend.cert.path
  name             = "web"
  certificate      = vault_pki_secret_backend_root_cert.root.certificate
  allowed_dns_sans = ["*.example.com"]
  token_ttl        = 60 * var.revision
}
