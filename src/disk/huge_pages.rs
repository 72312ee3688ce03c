//! Huge pages for a program that uses the C library's allocator.

use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::{env, fs};

const LARGE_PAGES: &str = "HOLDFAST_LARGE_PAGES";

/// Re-executes the program with huge pages enabled, unless that is done or impossible.
pub fn restart_with_huge_pages() {
    // The second one also says that this was tried: a program with capabilities
    // of its own never sees the first.
    const TUNABLES: (&str, &str) = (
        "GLIBC_TUNABLES",
        // It asks for large pages only if it takes much memory at once.
        "glibc.malloc.hugetlb=1:glibc.malloc.top_pad=67108864",
    );
    let is_set = |name| env::var_os(name).is_some();
    if !cfg!(target_env = "gnu") || is_set(TUNABLES.0) || is_set(LARGE_PAGES) {
        return;
    }
    let system = fs::read_to_string("/sys/kernel/mm/transparent_hugepage/enabled");
    let has_them = system.is_ok_and(|modes| !modes.contains("[never]"));
    let (true, Ok(program)) = (has_them, env::current_exe()) else {
        return;
    };
    let mut arguments = env::args_os();
    let mut again = Command::new(program);
    if let Some(name) = arguments.next() {
        again.arg0(name);
    }
    again.args(arguments).env(TUNABLES.0, TUNABLES.1);
    let error = again.env(LARGE_PAGES, "1").exec();
    eprintln!("holdfast: continuing without huge pages: {error}");
}
