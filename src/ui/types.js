// The parts of the API's responses that the web UI reads. Only the type checker loads this file.

/**
 * @typedef {object} SealStatus `sys/seal-status`
 * @property {string} type
 * @property {boolean} initialized
 * @property {boolean} sealed
 * @property {number} t
 * @property {number} progress
 * @property {boolean} recovery_seal
 * @property {boolean} migration
 * @property {string} storage_type
 * @property {string} holdfast_version
 * @property {string} [cluster_name]
 * @property {string[]} [warnings]
 * @property {{phase: string, entries_done: number, entries_total: number}} [opening]
 */

/**
 * @typedef {object} Health `sys/health`
 * @property {boolean} standby
 * @property {string} replication_dr_mode
 */

/**
 * @typedef {object} Leader `sys/leader`
 * @property {boolean} ha_enabled
 * @property {boolean} [is_self]
 * @property {string} [leader_address]
 * @property {string} [leader_cluster_address]
 */

/**
 * @typedef {object} JoinStatus `sys/storage/raft/join/status`
 * @property {string} phase
 * @property {{leader_api_addr: string, attempts: number, last_error: string | null}[]} targets
 * @property {string} [cluster_addr]
 * @property {{lost: number, missing: number}} [repair]
 * @property {{applied_index: number, commit_index: number,
 *   snapshot_bytes_received?: number, snapshot_bytes_offered?: number}} [progress]
 */

/**
 * @typedef {object} Token `auth/token/lookup-self`
 * @property {string} display_name
 * @property {string} path
 * @property {string[] | null} policies
 * @property {string[]} [identity_policies]
 * @property {string | null} expire_time
 * @property {number} ttl Seconds left.
 * @property {number} creation_ttl
 * @property {number} num_uses 0 is unlimited.
 * @property {boolean} [renewable]
 */

/** @typedef {Record<string, string[]>} Capabilities `sys/capabilities-self`, by path */

/**
 * @typedef {object} Mount `sys/internal/ui/mounts`, `sys/mounts` and `sys/auth`
 * @property {string} type
 * @property {string} description
 * @property {{version?: string} | null} options
 * @property {string} [accessor] Absent without a token.
 */

/**
 * @typedef {object} Member A server in `autopilot/state`. The optional fields need autopilot.
 * @property {string} id
 * @property {string} address
 * @property {"leader" | "voter" | "non-voter"} status
 * @property {boolean} [healthy]
 * @property {string} [node_type]
 * @property {string} [last_contact]
 * @property {number} [last_index]
 * @property {string} [holdfast_version]
 * @property {number} [feature_level]
 * @property {string} [redundancy_zone]
 * @property {boolean} [receives_snapshot]
 * @property {{first_index: number, last_index: number}} [repair]
 */

/** @typedef {{time: string, kind: string, message: string}} RaftEvent `sys/storage/raft/events` */

/**
 * @typedef {object} Usage `sys/storage/raft/usage`
 * @property {string | null} [measured_at]
 * @property {{mount: string, entries: number, bytes: number}[] | null} [mounts]
 * @property {{mount: string, role?: string, count: number}[]} tokens
 */

/**
 * @typedef {object} Quorum
 * @property {number} voters
 * @property {number} voters_in_contact
 * @property {number} quorum
 * @property {number} failure_tolerance
 */

/**
 * @typedef {object} Forecast The dry run of a membership change.
 * @property {boolean} allowed
 * @property {string | null} [objection]
 * @property {Quorum} [before]
 * @property {Quorum} [after]
 */

/**
 * @typedef {object} SnapshotReport The dry run of a restore.
 * @property {number} index
 * @property {number} term
 * @property {number} entries
 * @property {string[]} servers
 * @property {string | null} cluster_name
 * @property {string | null} seal_type
 * @property {boolean} seals
 * @property {{kind: string, name: string, effect: string}[] | null} unsupported
 * @property {{kind: string, name: string, effect: string}[]} [external]
 * @property {boolean} [drill]
 */

/**
 * @typedef {object} RestoreStatus `sys/storage/raft/restore/status`
 * @property {"none" | "verifying" | "restoring" | "done" | "failed"} phase
 * @property {number} bytes_done
 * @property {number} bytes_total
 * @property {string | null} ended
 * @property {string | null} error
 */

/**
 * @typedef {object} Schedule `sys/storage/raft/snapshot-auto/status/NAME`
 * @property {number} consecutive_errors
 * @property {string} [last_snapshot_error]
 * @property {string} [retention_error]
 * @property {string} [snapshot_start]
 * @property {string} [snapshot_url]
 * @property {string} [next_snapshot_start]
 * @property {unknown[]} [snapshots]
 * @property {unknown[]} [missing_snapshots]
 * @property {string} [destination_error]
 * @property {{windows: {start: string, end: string}[], error: string,
 *   gaps: {start: string, end?: string, reason: string}[]}} [continuous]
 */

/**
 * @typedef {object} Version The metadata of one version of a KV secret.
 * @property {number} version
 * @property {string} created_time
 * @property {string} deletion_time Empty, or a time that may be in the future.
 * @property {boolean} destroyed
 */

/**
 * @typedef {object} Replication `sys/replication/dr/status`
 * @property {string} mode
 * @property {string} [state]
 * @property {number} [last_wal]
 * @property {number} [last_remote_wal]
 * @property {string} [primary_cluster_addr]
 * @property {boolean} [primary_demoted]
 * @property {boolean} [corrupted_merkle_tree]
 * @property {string} [last_error]
 * @property {{node_id: string, connection_status: string, last_remote_wal?: number}[]} [secondaries]
 */

export {};
