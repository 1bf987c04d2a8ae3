//! The data directory of `trainyard dev`. `trainyard-scheduler` fills it; this module must never
//! write a key or a configuration itself.
//!
//! ```text
//! authority/ members/ID/ nodes/NAME/ clients/admin/   created by `trainyard-scheduler init` and `issue`
//! logs/NAME.log pids/NAME.pid dev.lock gpus storage/   created by `trainyard dev`
//! ```

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use trainyard_shared::text::plural;

use crate::args::dev_site::STORAGE_LINK;
use crate::error::{Error, cannot};

/// Schedulers of a new directory.
const DEFAULT_SCHEDULERS: u32 = 3;
/// Nodes of a new directory.
const DEFAULT_NODES: u32 = 2;
/// Ports of a new directory begin above this one.
const DEFAULT_PORT: u16 = 7400;
/// The name of the client that `init` creates.
pub(super) const CLIENT: &str = "admin";

/// Values from the command line. Omitted ones come from the existing directory.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LayoutOptions {
    pub(super) schedulers: Option<u32>,
    pub(super) nodes: Option<u32>,
    pub(super) port: Option<u16>,
}

#[derive(Debug)]
pub(super) struct Layout {
    /// The data directory, absolute.
    pub(super) data: PathBuf,
    /// Id and `HOST:PORT` of each scheduler.
    pub(super) members: Vec<(u32, String)>,
    /// Names of the nodes to start.
    pub(super) nodes: Vec<String>,
}

impl Layout {
    /// Opens the directory, or makes it. `scheduler` is the program that makes keys and
    /// configurations.
    pub(super) fn open(
        data: &Path,
        wanted: LayoutOptions,
        scheduler: &Path,
    ) -> Result<Self, Error> {
        let data = std::path::absolute(data).map_err(cannot("use", data))?;
        if !exists(&data) {
            create(&data, wanted, scheduler)?;
        }
        let members = read_members(&data)?;
        check_members(&data, &members, wanted)?;
        let present = count_nodes(&data);
        let count = wanted
            .nodes
            .unwrap_or(if present == 0 { DEFAULT_NODES } else { present });
        let nodes: Vec<String> = (1..=count).map(node_name).collect();
        let layout = Self {
            data,
            members,
            nodes,
        };
        for node in layout.nodes.iter().skip(present as usize) {
            layout.issue(node, scheduler)?;
        }
        layout.make_own_directories()?;
        Ok(layout)
    }

    pub(super) fn scheduler_config(&self, id: u32) -> PathBuf {
        self.data.join(format!("members/{id}/scheduler.toml"))
    }

    pub(super) fn agent_config(&self, node: &str) -> PathBuf {
        self.data.join("nodes").join(node).join("agent.toml")
    }

    /// Configuration of this command.
    pub(super) fn client_config(&self) -> PathBuf {
        self.data.join("clients").join(CLIENT).join("config.toml")
    }

    pub(super) fn log(&self, daemon: &str) -> PathBuf {
        self.data.join("logs").join(format!("{daemon}.log"))
    }

    pub(super) fn pid_file(&self, daemon: &str) -> PathBuf {
        self.data.join("pids").join(format!("{daemon}.pid"))
    }

    /// File that says that a `trainyard dev` uses this directory.
    pub(super) fn lock_file(&self) -> PathBuf {
        self.data.join("dev.lock")
    }

    fn issue(&self, node: &str, scheduler: &Path) -> Result<(), Error> {
        let mut command = Command::new(scheduler);
        command
            .arg("issue")
            .arg("--authority")
            .arg(self.data.join("authority"));
        command
            .args(["--node", node])
            .arg("--out")
            .arg(self.data.join("nodes").join(node));
        for (_, address) in &self.members {
            command.args(["--scheduler", address]);
        }
        finish(&mut command)?;
        share_account(&self.data, node)
    }

    /// Creates the directory that the first `trainyard run` binds as a storage. Under root, tasks
    /// run as other users, so every account can add files to it, as in `/tmp`.
    pub(super) fn make_storage(&self) -> Result<(), Error> {
        let storage = self.data.join("storage");
        let link = self.client_config().with_file_name(STORAGE_LINK);
        let mode = if nix::unistd::geteuid().is_root() {
            0o1777
        } else {
            0o700
        };
        let create = || {
            if !storage.is_dir() {
                fs::create_dir(&storage)?;
                fs::set_permissions(&storage, fs::Permissions::from_mode(mode))?;
            }
            if link.is_symlink() {
                Ok(())
            } else {
                std::os::unix::fs::symlink("../../storage", &link)
            }
        };
        create().map_err(cannot("create", &storage))
    }

    /// Creates a directory with Slurm's commands, as links to this program.
    pub(super) fn link_slurm(&self, program: &Path) -> Result<PathBuf, Error> {
        let links = self.data.join("slurm");
        finish(Command::new(program).arg("links").arg(&links))?;
        Ok(links)
    }

    /// Creates the log and PID directories, and lets the tasks' account traverse to the agents'
    /// directories. Keys stay private.
    fn make_own_directories(&self) -> Result<(), Error> {
        for name in ["logs", "pids", "nodes"] {
            let path = self.data.join(name);
            fs::create_dir_all(&path).map_err(cannot("create", &path))?;
        }
        let nodes = self.data.join("nodes");
        let each = self.nodes.iter().map(|node| nodes.join(node));
        for path in [self.data.clone(), nodes.clone()].into_iter().chain(each) {
            fs::set_permissions(&path, fs::Permissions::from_mode(0o711))
                .map_err(cannot("set the mode of", &path))?;
        }
        Ok(())
    }
}

/// Whether `trainyard dev` has created its site in this directory.
pub(super) fn exists(data: &Path) -> bool {
    data.join("authority/ca.pem").exists()
}

fn node_name(number: u32) -> String {
    format!("node-{number}")
}

fn create(data: &Path, wanted: LayoutOptions, scheduler: &Path) -> Result<(), Error> {
    let is_used = fs::read_dir(data).is_ok_and(|mut entries| entries.next().is_some());
    if is_used {
        return Err(Error::failure(format!(
            "{} is not empty and is not a data directory of `trainyard dev`; pass another `--data DIR`",
            data.display()
        )));
    }
    let base = wanted.port.unwrap_or(DEFAULT_PORT);
    let mut command = Command::new(scheduler);
    command.arg("init").arg("--out").arg(data);
    for id in 1..=wanted.schedulers.unwrap_or(DEFAULT_SCHEDULERS) {
        let port = u32::from(base) + id;
        let port = u16::try_from(port)
            .map_err(|_| Error::usage(format!("--port {base}: {port} is not a valid port")))?;
        command
            .arg("--member")
            .arg(format!("{id}=127.0.0.1:{port}"));
    }
    let mut numbers = 1..=wanted.nodes.unwrap_or(DEFAULT_NODES);
    for number in numbers.clone() {
        command.args(["--node", &node_name(number)]);
    }
    command.args(["--client", CLIENT]);
    finish(&mut command)?;
    numbers.try_for_each(|number| share_account(data, &node_name(number)))
}

/// Lets all users run jobs on a new node. The users of a trial are one person, and have no accounts
/// on the host.
fn share_account(data: &Path, node: &str) -> Result<(), Error> {
    let path = data.join("nodes").join(node).join("agent.toml");
    let line = |user: &str| format!("shared_account_users = [\"{user}\"]");
    crate::input::read_text(&path)
        .and_then(|text| fs::write(&path, text.replace(&line(CLIENT), &line("*"))))
        .map_err(cannot("change", &path))
}

/// Runs a program to its end; its output is shown only if it fails.
fn finish(command: &mut Command) -> Result<(), Error> {
    let program = command.get_program().to_string_lossy().into_owned();
    let output = command
        .output()
        .map_err(|error| Error::failure(format!("cannot run {program}: {error}")))?;
    if output.status.success() {
        return Ok(());
    }
    Err(Error::failure(format!(
        "{program}: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    )))
}

/// Reads the addresses from the first scheduler's configuration.
fn read_members(data: &Path) -> Result<Vec<(u32, String)>, Error> {
    let path = data.join("members/1/scheduler.toml");
    let text = crate::input::read_text(&path).map_err(|error| {
        Error::failure(format!(
            "cannot read {}: {error}; pass another `--data DIR`",
            path.display()
        ))
    })?;
    members_of(&text).ok_or_else(|| {
        Error::failure(format!(
            "{} does not list the schedulers; pass another `--data DIR`",
            path.display()
        ))
    })
}

fn members_of(text: &str) -> Option<Vec<(u32, String)>> {
    let table: toml::Table = text.parse().ok()?;
    let members = table.get("members")?.as_array()?;
    let mut found = Vec::new();
    for member in members {
        let id = u32::try_from(member.get("id")?.as_integer()?).ok()?;
        found.push((id, member.get("address")?.as_str()?.to_owned()));
    }
    (!found.is_empty()).then_some(found)
}

/// Refuses flags that contradict what the directory was made with.
fn check_members(
    data: &Path,
    members: &[(u32, String)],
    wanted: LayoutOptions,
) -> Result<(), Error> {
    let count = members.len();
    let ports_differ = wanted.port.is_some_and(|base| {
        members.iter().any(|(id, address)| {
            let port = address
                .rsplit_once(':')
                .and_then(|(_, port)| port.parse::<u32>().ok());
            port != Some(u32::from(base) + id)
        })
    });
    if ports_differ
        || wanted
            .schedulers
            .is_some_and(|wanted| wanted as usize != count)
    {
        let addresses: Vec<&str> = members
            .iter()
            .map(|(_, address)| address.as_str())
            .collect();
        return Err(Error::usage(format!(
            "{} was created for {} at {}; omit --schedulers and --port, or pass another `--data DIR`",
            data.display(),
            plural::count(count as u64, "scheduler"),
            addresses.join(", ")
        )));
    }
    Ok(())
}

/// Nodes `node-1`, `node-2`, ... without a gap that have a configuration.
fn count_nodes(data: &Path) -> u32 {
    let has = |number: &u32| {
        data.join("nodes")
            .join(node_name(*number))
            .join("agent.toml")
            .exists()
    };
    (1..).take_while(has).last().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOML: &str = "member_id = 1\n[[members]]\nid = 1\naddress = \"127.0.0.1:7401\"\n\
                        [[members]]\nid = 2\naddress = \"127.0.0.1:7402\"\n";

    /// A stand-in for `trainyard-scheduler` that makes what `init` and `issue` make and writes down
    /// its arguments.
    fn stand_in(dir: &Path) -> PathBuf {
        let path = dir.join("trainyard-scheduler");
        let script = r#"#!/bin/bash
out= nodes=()
all="$*"
while [ $# -gt 0 ]; do
  case $1 in --out) out=$2;; --node) nodes+=("$2");; esac
  shift
done
case $all in
  init*) mkdir -p "$out/authority" "$out/members/1" "$out/nodes"
    echo ca > "$out/authority/ca.pem"
    printf '[[members]]\nid = 1\naddress = "127.0.0.1:7401"\n' > "$out/members/1/scheduler.toml"
    for n in "${nodes[@]}"; do mkdir -p "$out/nodes/$n"; touch "$out/nodes/$n/agent.toml"; done;;
  issue*) mkdir -p "$out"; touch "$out/agent.toml";;
esac
echo "$all" >> "$(dirname "$0")/calls"
"#;
        fs::write(&path, script).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
        path
    }

    fn calls(dir: &Path) -> Vec<String> {
        let text = fs::read_to_string(dir.join("calls")).unwrap_or_default();
        text.lines().map(str::to_owned).collect()
    }

    #[test]
    fn a_new_directory_is_made_once_and_grows_by_nodes() {
        let dir = tempfile::tempdir().unwrap();
        let scheduler = stand_in(dir.path());
        let data = dir.path().join("data");
        let wanted = LayoutOptions {
            schedulers: Some(1),
            nodes: Some(1),
            port: None,
        };
        let layout = Layout::open(&data, wanted, &scheduler).unwrap();
        assert_eq!(layout.nodes, ["node-1"]);
        assert!(
            calls(dir.path())[0].contains("--member 1=127.0.0.1:7401 --node node-1 --client admin")
        );
        Layout::open(&data, LayoutOptions::default(), &scheduler).unwrap();
        assert_eq!(calls(dir.path()).len(), 1);
        let layout = Layout::open(
            &data,
            LayoutOptions {
                nodes: Some(2),
                ..LayoutOptions::default()
            },
            &scheduler,
        )
        .unwrap();
        assert_eq!(layout.nodes, ["node-1", "node-2"]);
        assert!(calls(dir.path())[1].ends_with("nodes/node-2 --scheduler 127.0.0.1:7401"));
    }

    #[test]
    fn an_unrelated_directory_is_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        fs::create_dir(&data).unwrap();
        fs::write(data.join("thesis.tex"), "x").unwrap();
        let error =
            Layout::open(&data, LayoutOptions::default(), Path::new("/nowhere")).unwrap_err();
        assert!(
            error.to_string().contains("not a data directory"),
            "{error}"
        );
    }

    #[test]
    fn contradicting_flags_are_refused() {
        let members = members_of(TOML).unwrap();
        assert_eq!(members[1], (2, "127.0.0.1:7402".to_owned()));
        let data = Path::new("/data");
        let with = |schedulers, port| {
            check_members(
                data,
                &members,
                LayoutOptions {
                    schedulers,
                    port,
                    nodes: None,
                },
            )
        };
        assert!(with(None, None).is_ok());
        assert!(with(Some(2), Some(7400)).is_ok());
        assert!(with(Some(3), None).is_err());
        assert!(
            with(None, Some(8000))
                .unwrap_err()
                .to_string()
                .contains("127.0.0.1:7401")
        );
    }
}
