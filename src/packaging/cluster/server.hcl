# The configuration of every node in compose.yaml, which sets their names and addresses.

ui = true

listener "tcp" {
  address       = "0.0.0.0:8200"
  tls_cert_file = "/openbao/tls/tls.crt"
  tls_key_file  = "/openbao/tls/tls.key"
}

seal "static" {
  current_key_id = "1"
  current_key    = "file:///openbao/secrets/seal-key"
}

storage "raft" {
  path             = "/openbao/data"
  bootstrap_expect = 3

  retry_join {
    leader_api_addr       = "https://holdfast-1:8200"
    leader_ca_cert_file   = "/openbao/tls/ca.crt"
    leader_tls_servername = "holdfast"
  }
  retry_join {
    leader_api_addr       = "https://holdfast-2:8200"
    leader_ca_cert_file   = "/openbao/tls/ca.crt"
    leader_tls_servername = "holdfast"
  }
  retry_join {
    leader_api_addr       = "https://holdfast-3:8200"
    leader_ca_cert_file   = "/openbao/tls/ca.crt"
    leader_tls_servername = "holdfast"
  }
}
