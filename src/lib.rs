//! Holdfast: a highly available secrets store. Modules in reading order.
//!
//! This file names each item of the other crates that is public API. Their remaining `pub`
//! items are shared only among Holdfast's crates, and may change in any release.

/// Re-exports each `Name`, and for each `module { … }` declares a module with only those names.
/// An entry `released::…` comes from that module of this crate instead.
macro_rules! export {
    ($($from:ident)::+: $($entries:tt)*) => { export! { [$($from)+] $($entries)* } };
    (@ $from:tt $(#[$meta:meta])* released $(:: $rest:ident)+) => {
        $(#[$meta])* pub use crate::released $(:: $rest)+;
    };
    (@ [$($from:ident)*] $(#[$meta:meta])* $name:ident) => {
        $(#[$meta])* pub use $($from::)*$name;
    };
    (@ [$($from:ident)*] $(#[$meta:meta])* $name:ident { $($entries:tt)* }) => {
        #[doc = concat!("The public part of [`mod@", $(stringify!($from), "::",)* stringify!($name), "`].")]
        $(#[$meta])* pub mod $name { export! { [$($from)* $name] $($entries)* } }
    };
    ($from:tt $($(#[$meta:meta])* $($name:ident)::+ $({ $($entries:tt)* })?),* $(,)?) => {
        $(export! { @ $from $(#[$meta])* $($name)::+ $({ $($entries)* })? })*
    };
}

export! { holdfast_formats:
    hcl { Data, Entry, FILE_BYTES_MAX, Node, SyntaxError, parse },
}

export! { holdfast_consensus:
    types { ByteCount, Checkpoint, ClusterId, Command, CommandRef, Entry, EntryPayload, HardState,
        Incarnation, LogIndex, LogWrite, Mark, Member, Membership, MembershipChange, Millis, NodeId,
        Operation, OperationRef, Outcome, Pair, Precondition, PreconditionRef, Record, RepairAnswer,
        RepairAsk, RestoreProgress, RestoreStep, Sequence, SnapshotMeta, StateHeader,
        StoredValue, Term, Transaction, TransactionRef, released::message::RepairMessage },
    codec { CodecError, DECODE_BYTES_MAX, borrow_command, crc32, crc32_joined, decode,
        decode_command, decode_payload, encode, encode_command, encode_payload },
    raft { ChangeError, Divergence, Mismatch, PeerStatus, ReadMode,
        RecoverError, Recovered, Rejection, RequestId, Role, Status, TargetError, bootstrap,
        released::raft::Config, released::raft::Effect, released::raft::Input, released::raft::Raft,
        message { CHECKPOINTS_MAX, released::message::AppendResult, released::message::Message },
    },
}

/// The public part of [`holdfast_disk`].
pub mod disk {
    export! { holdfast_disk:
        AppendMode, BLOCK_BYTES, BlockBuffer, CacheAfter, Disk, DiskError, DiskResult, Fate, File,
        LARGE_PAGE_BYTES, Mapped, MemoryDisk, RealDisk, SegmentIo, Unsynced, open_read_only,
    }
}

export! { holdfast_storage:
    sync { ArcSwap, Condvar, Mutex, MutexGuard, OnceLock, atomic, oneshot,
        permits { Permit, Permits }, queue { Closed, Nothing, Receiver, Sender, channel },
        thread { Builder, JoinHandle },
    },
    wal { BEHIND_BYTES_MIN, Damage, FLAWS_MAX, Identity, LostRange, Mended, Opened, Outcome,
        Position, Reading, Rehearsal, Salvage, Scrubbed, Seen, Survey, Then, Unsuitable, Verdict,
        Wal, WalError, WalOptions, WalReader, WalScrub, Wanted, mend, owner, rehearse, salvage,
        survey,
        batch { BatchId, ClosedBatch, Record, RecordFault, Records, WriteBuffer, is_intact,
            seal_table, unreadable_entries, vote_order },
        format { BATCH_HEADER, BLOCK, BatchHeader, CONTINUES, HeaderFault, Identity,
            KIND_SEAL_TABLE, Lsn, MARK, RECORD_HEADER, RESET, RecordHeader, Rest, SEAL,
            SEGMENT_BYTES_MIN, SEGMENT_HEADER, SEG_START, SealRow, SegmentHeader, TRUNC, VERSION,
            VOTED, front, front_of_zeros, record_bytes, seal_bytes },
    },
    snapshot { BrokenSnapshot, LogWrites, SnapshotBytes, SnapshotDirectory, SnapshotError,
        SnapshotInfo, SnapshotReader, SnapshotReceiver, SnapshotScrub, SnapshotScrubbed,
        SnapshotWriter, StagedSnapshot, file_bytes_max,
        archive { ArchiveEntries, ArchiveError, ArchiveMeta, ArchiveReader, ArchiveServer,
            ArchiveWriter, ENTRY_BYTES_MAX },
        format { BLOCK_BYTES, CHUNK_HEADER_BYTES, CHUNK_PAYLOAD_BYTES_MAX, CRC_BYTES, Chunk, Footer,
            FormatError, Header, RECORD_HEAD_BYTES, RecordHead, TAIL_BYTES, VERSION,
            VERSION_WITHOUT_DIGESTS, digest, encode_chunk, encode_table, encode_tail,
            footer_bytes_max, footer_length, header_crc, length_field },
    },
    store { ByKey, Entries, PersistentMap, Ready, ReadyRecord, RestoreError, STATE_MACHINE_VERSION,
        Scan, StateMap, Store, View },
}

export! { holdfast_cluster:
    membership { AutopilotConfig, AutopilotUpdate, ChallengeKey, ClusterHealth, Forecast,
        GoDuration, Health, Keyring, KeyringDigest, KeyringError, KeyringKey, KeyringWatch, Label,
        Labels, Losses, MemberKey, Notice, PeerKeys, Quorum, Rotation, ServerHealth, Stability,
        autopilot { AutopilotConfig, AutopilotUpdate, ConfigError, HERE_WITHIN, Health,
            REPAIR_SHOWN_FOR, Repairing, Stability, admission, is_here, removal },
        challenge { ANSWER_BYTES, Answer, ChallengeKey, Claim, SERVER_ID_BYTES_MAX },
        decimal { DecimalError, SCALAR_BYTES, Scalar }, duration { DurationError, GoDuration },
        forecast { Forecast, Quorum, forecast },
        keyring { KEYRING_BYTES_MAX, KEY_TYPE, Keyring, KeyringError, KeyringKey },
        label { LABEL_BYTES_MAX, Label, Labels, redundancy_zone, upgrade_version },
        losses { Losses, Notice }, member_key { Channel, MemberKey, PROOF_BYTES, Proof },
        peer_keys { PeerKeys }, picture { ClusterHealth, ServerHealth, Zone, picture },
        policy { Judgement, Migration, Step, judge },
        rotation { KeyringDigest, KeyringWatch, Observation, Phase, Rotation, Step },
        settings { AutopilotConfig, AutopilotUpdate, ConfigError }, timestamp { Timestamp },
    },
    physical { ArchiveSource, ArrivingSnapshot, Backend, BoxFuture, EntryIterator, JoinGrant,
        JoinRequest, KEY_BYTES_MAX, Lag, Leadership, MemberWish, PeerInfo, Physical, PhysicalError,
        RaftRole, RaftStatus, Reader, RepairStatus, RestoreEntries, ServerInfo,
        TRANSACTION_BYTES_MAX, VALUE_BYTES_MAX, VALUE_BYTES_WARNED,
        bounds { check_bounds, #[doc(hidden)] SizeLimits, #[doc(hidden)] VALUE_BYTES_CEILING },
        #[doc(hidden)] feed { AppliedCommand, DR_STATE_PATH, FEED_BYTES_MAX },
        in_memory { InMemory },
        measure { INTERVAL_SECONDS, Measured, Metric, QUANTILES, Reading, Series, Spread },
        #[doc(hidden)] released::reserve,
    },
    node { DataDirectory, DirectoryError, EXIT_IDENTITY_REFUSED, EXIT_STORAGE_FAILED, FINDINGS_MAX,
        FailureHook, Finding, ForwardHandler, IdentityError, NodeError, NodeOptions, OpeningBoard,
        OpeningPhase, OpeningProgress, RaftNode, RepairProgress, ScrubOptions, ScrubStatus,
        SnapshotThresholds, Survivor, SurvivorsError, Timings, apply_all, exit_on_failure,
        exit_on_refusal, holds_log, node_number, restore_all, released::driver,
        #[cfg(feature = "sim")] #[doc(hidden)] fuzzing { forced_membership },
        #[cfg(feature = "sim")] #[doc(hidden)] released::manual,
    },
    shared { Change, PAGE_BYTES, PAGE_ENTRIES_MAX, SharedBackend, SharedStorage, StepError,
        Succession, stamp,
        fence { Claimant, FENCE_KEY, Fence }, journal { Journal }, plan { Change, Plan, keys_read },
        #[cfg(feature = "postgresql")] postgresql { Address, Postgresql, PostgresqlOptions },
    },
}

/// A Raft node for your own state machine: the public part of [`holdfast_node`].
pub mod replica {
    export! { holdfast_node:
        Batch, COMMAND_BYTES_MAX, Command, Error, JoinGrant, JoinRequest, Member, Node, Options,
        Persistent, RequestId, Role, Sessions, SnapshotReader, SnapshotWriter, StateMachine, Status,
        Suffrage, TlsFiles,
    }
}

mod released;

/// The peer transport: framed messages over mutual TLS on the cluster port.
pub mod peer {
    pub use crate::released::peer::{Handler, Transport, TransportOptions};
    pub use crate::released::peer_errors::{DialError, SnapshotSendError};

    export! { holdfast_node::transport:
        AddressError, DurableEnd, Goodbye, GreetingError, Hello, MembershipProof, OwnDurableEnd,
        PeerStream, Refuser, Run, Seen, Service, SinkError, SnapshotId, SnapshotOffer,
        SnapshotProgress, SnapshotSink, SnapshotSource, SourceError, Timing, TransportError,
        released::witness::Witness, check_advertised, check_beside, vouches_for_words,
        frame { Frame, FrameError, FrameKind, HEADER_BYTES, Header, PAYLOAD_BYTES_MAX,
            check_payload, encode, header, parse_header, read },
        hello { DurableEnd, GREETING_BYTES_MAX, Goodbye, GreetingError, Hello, MembershipProof,
            Printable, Roll, Run, judge },
        snapshot { CHUNK_BYTES, SinkError, SnapshotId, SnapshotOffer, SnapshotSink, SnapshotSource,
            SourceError },
    }
    export! { holdfast_cluster::peer:
        PeerState, PeerTls, TlsError, generate_keyring,
        #[doc(hidden)] link { Acceptor, PeerStream, Trust, check_advertised },
        tls { GenerateError, PeerTls, Service, TlsError, generate_key, generate_keyring },
    }
}

export! { holdfast_cloud:
    discovery { AskedBy, AutoJoin, AutoJoinError, ClientError, Environment, FindError, Host,
        JoinStanza, JoinTarget, LeaderClient, Origin, Stream, TargetError, dial,
        #[doc(hidden)] chain, #[doc(hidden)] exchange, #[doc(hidden)] label_pod,
        #[doc(hidden)] read_body, #[doc(hidden)] send,
        auto_join { AskedBy, AutoJoin, AutoJoinError, Environment, FindError, Host },
        client { ClientError, LeaderClient },
        target { JoinStanza, JoinTarget, Origin, TargetError },
    },
    depot { AwsS3, AzureBlob, Credentials, Depot, DepotError, Destination, GoogleGcs, Local, Parcel,
        Place, Verifier, Writer },
}

export! { holdfast_server:
    seal { Progress, Provided, SecretBytes, ShamirError, combine, split },
    barrier { Barrier, BarrierError, KEYRING_PATH, KEY_BYTES, Keyring, ROOT_KEY_PATH, RootKey,
        STORED_ROOT_KEY_PATH, UNSEAL_KEY_PATH, UPGRADES, UnsealKey, random_bytes, upgrade_path,
        envelope { EntryKey, term }, keyring { Keyring, RootKey }, unseal_key { UnsealKey },
    },
    vault { AcceptedSnapshot, AutoJoinTarget, AutoSealStatus, COMPATIBLE_VERSION, Health,
        InitRequest, InitResponse, JoinBody, JoinFailure, JoinTarget, LeaderApi, LeaderApiError,
        LeaderStatus, MIGRATION, MemberSeal, Method, PemFiles, PreparedSnapshot, Request,
        RequestContext, Response, Scratch, ScratchError, SealStatus, Shape, SnapshotSource,
        UnsealRequest, Vault, VaultError, VaultOptions, VaultParts, refuse_migrating, wrap_ttl,
        #[doc(hidden)] AuditDevice, #[doc(hidden)] AuditSettings, #[doc(hidden)] Endpoint,
        #[doc(hidden)] Exchange, #[doc(hidden)] Seals, #[doc(hidden)] Settings,
        #[doc(hidden)] UserLockout, #[doc(hidden)] Wrapper, #[doc(hidden)] client_address,
        #[doc(hidden)] with_client_address },
}

/// The public part of [`holdfast_sim`].
#[cfg(feature = "sim")]
pub mod sim {
    pub use holdfast_sim::PlanOptions as Options;

    export! { holdfast_sim:
        Act, ClientAction, ClientHistory, ClientOperation, ClientValue, ClockWeather, Coverage,
        Dice, DiskWeather, Failure, FaultRates, Finale, HistoryError, LinkWeather, Load, Mark,
        Model, Moment, NodeSettings, Outcome, Plan, Planned, Simulation, SimulationError,
        Story,
        history { Life, Property, Verdict, Violation, released::checkers::History,
            released::checkers::Observer, released::checkers::Step },
        model { Bounds, Elections, Ending, Finding, Limits, Prepared, PreparedEntry, Preset,
            Progress, Report, Violation, Wish, Witness, Witnesses, explore, presets },
        notation { entries, entry, mark, status, write, released::checkers::effect,
            released::checkers::message },
        spec { released::checkers::Refinement },
    }
    export! { holdfast_storesim: run }
}

use holdfast_cloud::kms;

mod ui;

pub mod http;

pub mod config;

pub mod cli;
