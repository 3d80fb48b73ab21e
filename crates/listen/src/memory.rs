//! The memory that this process may use.

use std::path::Path;

/// The lower of the host's memory and the cgroup's limit, in bytes; `None` if neither is known.
#[must_use]
pub fn memory_limit() -> Option<u64> {
    limit_under(Path::new("/"))
}

fn limit_under(root: &Path) -> Option<u64> {
    machine_bytes(root).into_iter().chain(cgroup_limits(root)).min()
}

fn machine_bytes(root: &Path) -> Option<u64> {
    let text = std::fs::read_to_string(root.join("proc/meminfo")).ok()?;
    let total = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    total.split_ascii_whitespace().next()?.parse::<u64>().ok()?.checked_mul(1024)
}

/// The limits of this process's cgroup and its ancestors, in version 2 or 1 (`cgroups(7)`). A
/// container may see its own cgroup as the root, which is among the ancestors.
fn cgroup_limits(root: &Path) -> Vec<u64> {
    let text = std::fs::read_to_string(root.join("proc/self/cgroup")).unwrap_or_default();
    let mut limits = Vec::new();
    for line in text.lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let (mount, files): (_, &[&str]) = match fields.next() {
            Some("") => ("sys/fs/cgroup", &["memory.max", "memory.high"]),
            Some(controllers) if controllers.split(',').any(|name| name == "memory") => {
                ("sys/fs/cgroup/memory", &["memory.limit_in_bytes"])
            }
            _ => continue,
        };
        let cgroup = Path::new(fields.next().unwrap_or_default().trim_start_matches('/'));
        let paths = cgroup.ancestors().flat_map(|own| files.iter().map(|file| own.join(file)));
        limits.extend(paths.filter_map(|path| {
            let limit = std::fs::read_to_string(root.join(mount).join(path)).ok()?;
            limit.trim().parse::<u64>().ok()
        }));
    }
    limits
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit_mib(files: &[(&str, &str)]) -> Option<u64> {
        let root = tempfile::tempdir().expect("there is a temporary directory");
        for (name, text) in files {
            let path = root.path().join(name);
            std::fs::create_dir_all(path.parent().expect("it has one")).expect("it is writable");
            std::fs::write(path, text).expect("it is writable");
        }
        limit_under(root.path()).map(|bytes| bytes >> 20)
    }

    #[test]
    fn the_lowest_limit_of_host_and_cgroups_counts() {
        let machine = ("proc/meminfo", "MemTotal:        2097152 kB\nMemFree: 1 kB\n");
        assert_eq!(limit_mib(&[]), None);
        assert_eq!(limit_mib(&[machine]), Some(2048));
        let version_2 = [
            machine,
            ("proc/self/cgroup", "0::/pods/own\n"),
            ("sys/fs/cgroup/pods/own/memory.max", "max\n"),
            ("sys/fs/cgroup/pods/memory.max", "1073741824\n"),
        ];
        assert_eq!(limit_mib(&version_2), Some(1024));
        let throttled = [("sys/fs/cgroup/pods/own/memory.high", "536870912\n")];
        assert_eq!(limit_mib(&[&version_2[..], &throttled].concat()), Some(512));
        let container_of_version_1 = [
            machine,
            ("proc/self/cgroup", "5:cpu:/other\n4:memory:/docker/own\n"),
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "134217728\n"),
        ];
        assert_eq!(limit_mib(&container_of_version_1), Some(128));
    }
}
