//! `jepsen replay` names a thread that blocks where the scheduler cannot see it.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

#[test]
fn server_that_blocks_in_the_kernel_is_named() {
    let folder = tempfile::tempdir().unwrap();
    let [server, pipe, plan] = ["stuck", "pipe", "plan"].map(|it| folder.path().join(it));
    assert!(
        Command::new("mkfifo")
            .arg(&pipe)
            .status()
            .unwrap()
            .success()
    );
    // Opening a named pipe waits for a writer.
    let script =
        format!("#!/bin/sh\n[ $1 = server ] && read line < {pipe:?}\necho Holdfast v0.4.0\n");
    fs::write(&server, script).unwrap();
    fs::set_permissions(&server, fs::Permissions::from_mode(0o755)).unwrap();
    fs::write(&plan, "init A").unwrap();
    let output = Command::new(env!("CARGO_BIN_EXE_jepsen"))
        .args(["replay", "--no-shrink", "--server"])
        .args([server, plan])
        .current_dir(folder.path())
        .output()
        .unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    let finding = r#"a thread blocks outside the scheduler: thread "stuck""#;
    assert!(report.contains(finding), "{report}");
}
