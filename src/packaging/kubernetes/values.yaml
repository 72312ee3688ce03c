# Values that run a three-node Holdfast cluster with the OpenBao Helm chart.
# See docs/operating/kubernetes.md.

fullnameOverride: holdfast

global:
  tlsDisable: false

injector:
  enabled: false

server:
  # Replace these with the location of the image that you built.
  image:
    registry: localhost
    repository: holdfast
    tag: latest

  # bootstrap_expect needs all pods to run before any of them is ready.
  podManagementPolicy: Parallel
  # Covers the preStop delay, draining requests and transferring leadership.
  terminationGracePeriodSeconds: 30

  service:
    # Keeps sealed pods out of the client services. The headless service still lists them.
    publishNotReadyAddresses: false

  # The secret holds ca.crt, tls.key and a tls.crt that is valid for the name "holdfast".
  volumes:
    - name: tls
      secret:
        secretName: holdfast-tls
  volumeMounts:
    - name: tls
      mountPath: /openbao/tls
      readOnly: true
  extraEnvironmentVars:
    BAO_CACERT: /openbao/tls/ca.crt
    BAO_TLS_SERVER_NAME: holdfast

  statefulSet:
    securityContext:
      container:
        allowPrivilegeEscalation: false
        capabilities:
          drop: [ALL]

  ha:
    enabled: true
    replicas: 3
    raft:
      enabled: true
      setNodeId: true
      config: |
        ui = true
        # A pod cannot raise its limit on locked memory.
        disable_mlock = true

        listener "tcp" {
          address         = "[::]:8200"
          cluster_address = "[::]:8201"
          tls_cert_file   = "/openbao/tls/tls.crt"
          tls_key_file    = "/openbao/tls/tls.key"
          tls_auto_reload = true
        }

        storage "raft" {
          path             = "/openbao/data"
          bootstrap_expect = {{ .Values.server.ha.replicas }}

          retry_join {
            auto_join             = "provider=k8s label_selector=\"app.kubernetes.io/instance={{ .Release.Name }},component=server\""
            leader_ca_cert_file   = "/openbao/tls/ca.crt"
            leader_tls_servername = "holdfast"
          }
        }

        service_registration "kubernetes" {}
