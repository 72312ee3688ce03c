# See /usr/share/doc/holdfast/docs/reference/configuration.md for all settings.

storage "raft" {
  path = "/var/lib/holdfast"

  # A unique name for this node. The default is a generated one.
  # node_id = "n1"

  # Repeat this stanza for each node of the cluster.
  # retry_join {
  #   leader_api_addr     = "https://10.0.0.1:8200"
  #   leader_ca_cert_file = "/etc/holdfast/ca.pem"
  # }
}

listener "tcp" {
  address       = "0.0.0.0:8200"
  tls_cert_file = "/etc/holdfast/cert.pem"
  tls_key_file  = "/etc/holdfast/key.pem"
}

# The addresses that clients and other nodes use to reach this node.
api_addr     = "https://{{ GetPrivateIP }}:8200"
cluster_addr = "https://{{ GetPrivateIP }}:8201"

ui = true
