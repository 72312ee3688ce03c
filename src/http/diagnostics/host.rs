//! `sys/host-info`, with Vault's field names.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::Result;
use procfs_core::{CpuInfo, FromRead, Meminfo, Uptime};
use serde_json::{Value, json};

use crate::http::reply::rfc3339;

/// The description, and a warning for each part that cannot be read. Blocks.
pub(super) fn describe(data_directory: Option<PathBuf>) -> (Value, Vec<String>) {
    let paths = [PathBuf::from("/")].into_iter().chain(data_directory);
    let disks = paths.map(|path| disk(&path)).collect();
    let (mut described, mut warnings) =
        (json!({"timestamp": rfc3339(SystemTime::now())}), Vec::new());
    for (name, part) in [
        ("host", host()),
        ("cpu", cpus()),
        ("cpu_times", cpu_times()),
        ("memory", memory()),
        ("disk", disks),
    ] {
        match part {
            Ok(part) => described[name] = part,
            Err(error) => warnings.push(format!("failed to read {name}: {error}")),
        }
    }
    (described, warnings)
}

fn host() -> Result<Value> {
    let kernel = |name| std::fs::read_to_string(format!("/proc/sys/kernel/{name}"));
    let uptime = Uptime::from_file("/proc/uptime")?.uptime as u64;
    let now = SystemTime::UNIX_EPOCH.elapsed()?.as_secs();
    Ok(json!({
        "hostname": kernel("hostname")?.trim(),
        "uptime": uptime,
        "bootTime": now.saturating_sub(uptime),
        "os": std::env::consts::OS,
        "kernelVersion": kernel("osrelease")?.trim(),
        "kernelArch": std::env::consts::ARCH,
    }))
}

fn cpus() -> Result<Value> {
    let info = CpuInfo::from_file("/proc/cpuinfo")?;
    let shown = |cpu| {
        json!({
            "cpu": cpu,
            "cores": 1,
            "vendorId": info.vendor_id(cpu).unwrap_or_default(),
            "modelName": info.model_name(cpu).unwrap_or_default(),
            "mhz": info.get_field(cpu, "cpu MHz").and_then(|it| it.parse::<f64>().ok()),
            "flags": info.flags(cpu),
        })
    };
    Ok((0..info.num_cores()).map(shown).collect())
}

fn cpu_times() -> Result<Value> {
    const COLUMNS: &str = "user nice system idle iowait irq softirq steal guest guestNice";
    // `USER_HZ`, which is the same on all supported architectures.
    const TICKS_PER_SECOND: f64 = 100.0;
    let times = |line: &str| {
        let (name, ticks) = line.split_once(' ')?;
        name.strip_prefix("cpu")?.parse::<u32>().ok()?;
        let mut times = json!({"cpu": name});
        for (column, ticks) in COLUMNS.split(' ').zip(ticks.split(' ')) {
            times[column] = (ticks.parse::<f64>().ok()? / TICKS_PER_SECOND).into();
        }
        Some(times)
    };
    let statistics = std::fs::read_to_string("/proc/stat")?;
    Ok(statistics.lines().filter_map(times).collect())
}

fn memory() -> Result<Value> {
    let info = Meminfo::from_file("/proc/meminfo")?;
    let available = info.mem_available.unwrap_or(info.mem_free);
    let used = info.mem_total.saturating_sub(available);
    Ok(json!({
        "total": info.mem_total,
        "available": available,
        "used": used,
        "usedPercent": percent(used, info.mem_total),
        "free": info.mem_free,
        "buffers": info.buffers,
        "cached": info.cached,
        "dirty": info.dirty,
        "swapTotal": info.swap_total,
        "swapFree": info.swap_free,
    }))
}

fn disk(path: &Path) -> Result<Value> {
    let volume = rustix::fs::statvfs(path)?;
    let bytes = |blocks: u64| blocks.saturating_mul(volume.f_frsize);
    let used = volume.f_blocks.saturating_sub(volume.f_bfree);
    Ok(json!({
        "path": path.to_string_lossy(),
        "total": bytes(volume.f_blocks),
        "free": bytes(volume.f_bavail),
        "used": bytes(used),
        "usedPercent": percent(used, used.saturating_add(volume.f_bavail)),
        "inodesTotal": volume.f_files,
        "inodesUsed": volume.f_files.saturating_sub(volume.f_ffree),
        "inodesFree": volume.f_ffree,
    }))
}

fn percent(part: u64, total: u64) -> f64 {
    100.0 * part as f64 / total.max(1) as f64
}
