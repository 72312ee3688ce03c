seal "static" {
  current_key_id = "test"
  current_key    = "5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a"
}

initialize "app" {
  request "approle" { operation = "update", path = "sys/auth/approle", data = { type = "approle" } }
  request "role" {
    operation = "update"
    path      = "auth/approle/role/app"
    data      = { role_id = "app", token_policies = ["app"], token_type = "batch" }
  }
  request "secret-id" {
    operation = "update"
    path      = "auth/approle/role/app/custom-secret-id"
    data      = { secret_id = "open-sesame" }
  }
  request "policy" {
    operation = "update"
    path      = "sys/policies/acl/app"
    data      = { policy = "path \"kv/*\" { capabilities = [\"read\"] }" }
  }
  request "kv" { operation = "update", path = "sys/mounts/kv", data = { type = "kv" } }
  request "secret" {
    operation = "update"
    path      = "kv/attempt"
    data = {
      id = {
        eval_source     = "response"
        eval_type       = "string"
        initialize_name = "app"
        response_name   = "secret-id"
        field_selector  = ["data", "secret_id_accessor"]
      }
    }
  }
}
