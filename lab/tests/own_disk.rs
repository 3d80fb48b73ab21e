//! A member with data needs only its own disk, whatever file system that has.

use std::fs;
use std::process::Command;
use std::time::Duration;

use jangada_etcd::proto::etcdserverpb::DeleteRangeRequest;

use crate::support::cluster::{Plan, Program};
use crate::support::disk::SmallDisk;
use crate::support::process::Process;
use crate::support::{run, until};

const LIMIT: Duration = Duration::from_secs(240);

/// Runs `program` in a directory whose `share` answers nothing, like a dead NFS server. Only that
/// process sees the mount.
fn with_hanging_share(program: &Command) -> Command {
    const SCRIPT: &str = r#"exec 3<>/dev/fuse &&
        mount -ic -t fuse -o fd=3,rootmode=40000,user_id=0,group_id=0 share "$PWD/share" &&
        exec "$@""#;
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--mount", "sh", "-c", SCRIPT, "sh"]);
    command.arg(program.get_program()).args(program.get_args());
    command.current_dir(program.get_current_dir().expect("the program has a directory"));
    command
}

#[test]
fn a_member_restarts_while_its_backup_share_hangs() {
    for plan in [Plan::new(Program::Jangada, 1), Plan::joining(1).flag("restore-from", "share/b")] {
        run(LIMIT, async {
            let mut cluster = plan.flag("backup-url", "share/b").prepare();
            fs::create_dir_all(cluster.home().join("share/b")).unwrap();
            let mut probe = with_hanging_share(Command::new("true").current_dir(cluster.home()));
            if !probe.status().is_ok_and(|status| status.success()) {
                return eprintln!("skipped: a share that hangs needs namespaces and /dev/fuse");
            }

            cluster.begin().await;
            until(async || cluster.client(0).put_key("a", "1").await.ok()).await;
            assert!(cluster.terminate(0).await.success());

            let command = with_hanging_share(&cluster.command(0));
            let _member = Process::start("m1", command, &cluster.members[0].log);
            assert!(until(async || cluster.client(0).get_key("a").await.ok()).await.is_some());
        });
    }
}

#[test]
fn a_member_on_a_full_btrfs_takes_deletions() {
    run(LIMIT, async {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let Some(disk) = SmallDisk::mount_btrfs(&folder.path().join("disk"), 400) else {
            return eprintln!("skipped: mounting btrfs needs root, a loop device and mkfs.btrfs");
        };
        let plan = Plan::new(Program::Jangada, 1).folder(0, &folder.path().join("disk/data"));
        let cluster = plan.start().await;
        let value = "v".repeat(4000);
        until(async || cluster.client(0).put_key("old", &value).await.ok()).await;

        // btrfs frees blocks in the background, so the ballast takes what has become free.
        until(async || {
            disk.fill();
            for _ in 0..100 {
                if let Err(refusal) = cluster.client(0).put_key("new", &value).await {
                    return refusal.message().contains("space exceeded").then_some(());
                }
            }
            None
        })
        .await;
        let deletion = DeleteRangeRequest { key: "old".into(), ..Default::default() };
        assert_eq!(cluster.client(0).delete_range(deletion).await.expect("it fits").deleted, 1);
    });
}
