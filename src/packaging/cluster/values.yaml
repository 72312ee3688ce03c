# Add these to Holdfast's main Helm values for a cluster that initializes itself.
# See docs/operating/kubernetes.md.

# The initialize stanzas. Set them here, or with --set-file initialize=initialize.hcl.
initialize: ""

# Any auto seal works. With this one, read access to the secret and a volume decrypts the data.
seal: |
  seal "static" {
    current_key_id = "1"
    current_key    = "file:///openbao/secrets/seal-key"
  }

extraObjects:
  - |
    apiVersion: v1
    kind: ConfigMap
    metadata:
      name: holdfast-initialize
      namespace: {{ include "openbao.namespace" . }}
    data:
      seal.hcl: {{ quote .Values.seal }}
      initialize.hcl: {{ required "pass --set-file initialize=initialize.hcl" .Values.initialize | quote }}

server:
  extraArgs: -config=/openbao/initialize

  # The default probe checks only that the node is unsealed.
  readinessProbe:
    path: /v1/sys/health?standbyok=true

  # Helm replaces lists, so these repeat the TLS volume.
  volumes:
    - { name: tls, secret: { secretName: holdfast-tls } }
    - { name: secrets, secret: { secretName: holdfast-secrets } }
    - { name: initialize, configMap: { name: holdfast-initialize } }
  volumeMounts:
    - { name: tls, mountPath: /openbao/tls, readOnly: true }
    - { name: secrets, mountPath: /openbao/secrets, readOnly: true }
    - { name: initialize, mountPath: /openbao/initialize, readOnly: true }
