# Three Holdfast nodes with TLS that initialize themselves. See docs/operating/containers.md.
#
#   ./make-secrets.sh secrets
#   docker compose up --detach

name: holdfast

x-node: &node
  image: ${HOLDFAST_IMAGE:-localhost/holdfast}
  restart: unless-stopped
  # Covers draining requests and transferring leadership.
  stop_grace_period: 30s
  read_only: true
  tmpfs: [/tmp]
  # no-new-privileges could withhold IPC_LOCK. The image has no setuid program.
  cap_drop: [ALL]
  cap_add: [IPC_LOCK]
  configs:
    - { source: server, target: /openbao/config/server.hcl }
    - { source: initialize, target: /openbao/config/initialize.hcl }
  secrets:
    - { source: ca.crt, target: /openbao/tls/ca.crt }
    - { source: tls.crt, target: /openbao/tls/tls.crt }
    - { source: tls.key, target: /openbao/tls/tls.key }
    - { source: seal-key, target: /openbao/secrets/seal-key }
    - { source: admin-password, target: /openbao/secrets/admin-password }
    - { source: role-id, target: /openbao/secrets/role-id }
    - { source: secret-id, target: /openbao/secrets/secret-id }
  networks:
    default:
      # Other services reach the cluster at https://holdfast:8200.
      aliases: [holdfast]
  healthcheck:
    test: [CMD, holdfast, read, sys/health, standbyok=true]
    interval: 5s
    start_period: 2m

x-environment: &environment
  BAO_CACERT: /openbao/tls/ca.crt
  # `holdfast login` stores its token here.
  HOME: /tmp

services:
  holdfast-1:
    <<: *node
    environment:
      <<: *environment
      BAO_RAFT_NODE_ID: holdfast-1
      BAO_API_ADDR: https://holdfast-1:8200
    ports: ["127.0.0.1:8200:8200"]
    volumes: ["data-1:/openbao/data"]
  holdfast-2:
    <<: *node
    environment:
      <<: *environment
      BAO_RAFT_NODE_ID: holdfast-2
      BAO_API_ADDR: https://holdfast-2:8200
    ports: ["127.0.0.1:8210:8200"]
    volumes: ["data-2:/openbao/data"]
  holdfast-3:
    <<: *node
    environment:
      <<: *environment
      BAO_RAFT_NODE_ID: holdfast-3
      BAO_API_ADDR: https://holdfast-3:8200
    ports: ["127.0.0.1:8220:8200"]
    volumes: ["data-3:/openbao/data"]

volumes:
  data-1:
  data-2:
  data-3:

configs:
  server: { file: ./server.hcl }
  initialize: { file: ./initialize.hcl }

secrets:
  ca.crt: { file: ./secrets/ca.crt }
  tls.crt: { file: ./secrets/tls.crt }
  tls.key: { file: ./secrets/tls.key }
  seal-key: { file: ./secrets/seal-key }
  admin-password: { file: ./secrets/admin-password }
  role-id: { file: ./secrets/role-id }
  secret-id: { file: ./secrets/secret-id }
