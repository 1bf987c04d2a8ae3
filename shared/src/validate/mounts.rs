//! Validates the volumes that a job or cluster mounts.

use trainyard_proto::v1::MountVolumes;

use super::checks::Checker;
use crate::job::bindings;
use crate::limits::{MAX_COMMAND_BYTES, MAX_PATH_BYTES};
use crate::names::{FileServerName, WorkspaceName};

/// Every entry names its source, and no two mount points are the same or inside each other.
pub(super) fn check(c: &mut Checker, volumes: &MountVolumes) {
    c.each("azureFileShares", &volumes.azure_file_shares, |c, mount| {
        const EXAMPLE: &str = "https://ACCOUNT.file.core.windows.net/SHARE";
        if c.required("azureFileUrl", &mount.azure_file_url, EXAMPLE)
            && bindings::share_of_url(&mount.azure_file_url).is_none()
        {
            c.wrong(
                "azureFileUrl",
                format!("is not the URL of a file share; write {EXAMPLE}"),
            );
        }
        c.plain("accountName", &mount.account_name, MAX_PATH_BYTES);
        credentials(c, mount.credentials.is_some());
        mode(c, "fileMode", &mount.file_mode);
        mode(c, "directoryMode", &mount.directory_mode);
        mount_point(c, &mount.relative_mount_path);
    });
    c.each(
        "azureBlobFileSystems",
        &volumes.azure_blob_file_systems,
        |c, mount| {
            if c.required(
                "containerName",
                &mount.container_name,
                "the name of the container",
            ) && mount.container_name.contains('/')
            {
                c.wrong(
                    "containerName",
                    "must not contain `/`; put the account in accountName",
                );
            }
            c.plain("accountName", &mount.account_name, MAX_PATH_BYTES);
            credentials(c, mount.credentials.is_some());
            if !mount.mount_options.is_empty() {
                c.wrong(
                    "mountOptions",
                    "blobfuse options are not supported, because the workspace binds the container and blobfuse is not used; remove them",
                );
            }
            mount_point(c, &mount.relative_mount_path);
        },
    );
    c.each("fileServers", &volumes.file_servers, |c, mount| {
        match &mount.file_server {
            Some(server) if !server.id.is_empty() => {
                let checked = WorkspaceName::new("w")
                    .and_then(|any| FileServerName::resolve(&any, &server.id));
                c.parsed("fileServer.id", checked);
            }
            _ => c.wrong("fileServer.id", "required; write the name of a file server"),
        }
        let below = mount
            .source_directory
            .strip_prefix('/')
            .unwrap_or(&mount.source_directory);
        c.relative_path("sourceDirectory", below);
        mount_options(c, &mount.mount_options);
        mount_point(c, &mount.relative_mount_path);
    });
    c.each(
        "unmanagedFileSystems",
        &volumes.unmanaged_file_systems,
        |c, mount| {
            if mount.mount_command.trim().is_empty() {
                c.wrong(
                    "mountCommand",
                    "required; write the mount command, to which the mount point is appended",
                );
            } else {
                c.plain("mountCommand", &mount.mount_command, MAX_COMMAND_BYTES);
            }
            mount_point(c, &mount.relative_mount_path);
        },
    );
    disjoint(c, volumes);
}

/// Options of mount.nfs: one word.
pub(super) fn mount_options(c: &mut Checker, options: &str) {
    if c.plain("mountOptions", options, MAX_PATH_BYTES) && options.contains(char::is_whitespace) {
        c.wrong(
            "mountOptions",
            "must not contain spaces; write options such as rw,hard",
        );
    }
}

fn credentials(c: &mut Checker, given: bool) {
    if given {
        c.wrong(
            "credentials",
            "no key is stored or needed, because the workspace binds the storage; remove it",
        );
    }
}

fn mode(c: &mut Checker, key: &str, mode: &str) {
    if !matches!(mode, "" | "0777" | "777") {
        c.wrong(
            key,
            "only 0777 is allowed, because file servers and host paths keep their own permissions; remove it",
        );
    }
}

fn mount_point(c: &mut Checker, path: &str) {
    if c.required("relativeMountPath", path, "a directory name, such as data") {
        c.relative_path("relativeMountPath", path);
        if !path.starts_with('/') && segments(path).next().is_none() {
            c.wrong(
                "relativeMountPath",
                "does not name a directory; write a directory name, such as data",
            );
        }
    }
}

fn segments(path: &str) -> impl Iterator<Item = &str> {
    path.split('/')
        .filter(|segment| !segment.is_empty() && *segment != ".")
}

/// No two mount points may be the same, or one inside another: what lies inside would depend on the
/// order.
fn disjoint(c: &mut Checker, volumes: &MountVolumes) {
    let mut points: Vec<(Vec<&str>, usize, String)> = Vec::new();
    let mut add = |list: &str, index: usize, path| {
        let point: Vec<&str> = segments(path).collect();
        if !point.is_empty() {
            points.push((point, points.len(), format!("{list}[{index}]")));
        }
    };
    for (index, mount) in volumes.azure_file_shares.iter().enumerate() {
        add("azureFileShares", index, &mount.relative_mount_path);
    }
    for (index, mount) in volumes.azure_blob_file_systems.iter().enumerate() {
        add("azureBlobFileSystems", index, &mount.relative_mount_path);
    }
    for (index, mount) in volumes.file_servers.iter().enumerate() {
        add("fileServers", index, &mount.relative_mount_path);
    }
    for (index, mount) in volumes.unmanaged_file_systems.iter().enumerate() {
        add("unmanagedFileSystems", index, &mount.relative_mount_path);
    }
    // Sorting by segments puts every path directly before the paths inside it, so comparing with
    // the last outermost path is enough.
    points.sort();
    let mut outer: Option<&(Vec<&str>, usize, String)> = None;
    let mut clashes = Vec::new();
    for entry in &points {
        match outer {
            Some(first) if entry.0.starts_with(&first.0) => clashes.push((first, entry)),
            _ => outer = Some(entry),
        }
    }
    clashes.sort_by_key(|(first, second)| first.1.max(second.1));
    for (first, second) in clashes {
        let (earlier, later) = if first.1 < second.1 {
            (first, second)
        } else {
            (second, first)
        };
        c.wrong(
            &format!("{}.relativeMountPath", later.2),
            format!(
                "{:?} and {:?} of {} are the same directory, or one is inside the other; choose another path",
                later.0.join("/"),
                earlier.0.join("/"),
                earlier.2
            ),
        );
    }
}
