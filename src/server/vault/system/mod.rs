//! The parts of `sys/` that have no state of their own, and span mounts, controls and tokens.

pub(super) mod audit_check;
pub(super) mod mount_paths;
pub(super) mod remount;
pub(super) mod sys_paths;
pub(super) mod tools;
pub(super) mod unmount;
pub(super) mod unsupported;
pub(super) mod usage;
pub(super) mod versions;
