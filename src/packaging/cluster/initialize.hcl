# The requests that configure a new cluster, with Compose or Helm. They run only once.

initialize "admin" {
  request "admin-policy" {
    operation = "update"
    path      = "sys/policies/acl/admin"
    data = {
      policy = <<-END
        path "*" {
          capabilities = ["create", "read", "update", "patch", "delete", "list", "scan", "sudo", "subscribe"]
          subscribe_event_types = ["*"]
        }
      END
    }
  }
  request "enable-userpass" {
    operation = "update"
    path      = "sys/auth/userpass"
    data      = { type = "userpass" }
  }
  request "user" {
    operation = "update"
    path      = "auth/userpass/users/admin"
    data = {
      password       = { eval_source = "file", eval_type = "string", path = "/openbao/secrets/admin-password" }
      token_policies = ["admin"]
      token_ttl      = "1h"
    }
  }
}

initialize "secrets" {
  request "enable-kv" {
    operation = "update"
    path      = "sys/mounts/secret"
    data      = { type = "kv-v2" }
  }
  request "example" {
    operation = "update"
    path      = "secret/data/app/hello"
    data      = { data = { message = "hello" } }
  }
}

initialize "app" {
  request "app-policy" {
    operation = "update"
    path      = "sys/policies/acl/app"
    data = {
      policy = <<-END
        path "secret/data/app/*" { capabilities = ["read"] }
      END
    }
  }
  request "enable-approle" {
    operation = "update"
    path      = "sys/auth/approle"
    data      = { type = "approle" }
  }
  request "role" {
    operation = "update"
    path      = "auth/approle/role/app"
    data = {
      role_id        = { eval_source = "file", eval_type = "string", path = "/openbao/secrets/role-id" }
      token_policies = ["app"]
      token_ttl      = "1h"
    }
  }
  request "secret-id" {
    operation = "update"
    path      = "auth/approle/role/app/custom-secret-id"
    data = {
      secret_id = { eval_source = "file", eval_type = "string", path = "/openbao/secrets/secret-id" }
    }
  }
}
