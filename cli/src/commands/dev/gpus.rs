//! Decides whether the node of `trainyard dev` offers the host's GPUs, or the nodes declare some.
//!
//! A data directory keeps its choice, because its clusters take only nodes of their first class.

use std::path::Path;
use std::process::Command;

use super::layout::{self, LayoutOptions};
use crate::error::Error;
use crate::output::console::note;

/// GPUs that each node declares by default.
const DECLARED: u32 = 4;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Gpus {
    /// The host's, with their description.
    Real(String),
    Declared(u32),
}

/// `declared` and `wanted` are from the command line.
pub(super) fn choose(
    data: &Path,
    declared: Option<u32>,
    wanted: LayoutOptions,
    agent: &Path,
) -> Result<Gpus, Error> {
    let place = data.display();
    if layout::has_real_gpus(data) {
        if declared.is_some() || wanted.nodes > Some(1) {
            return Err(Error::usage(format!(
                "{place} was created for one node with this host's GPUs; omit --gpus and --nodes, or pass another `--data DIR`"
            )));
        }
        // The node reports a driver that has failed since.
        let found = of_host(agent).ok().flatten();
        return Ok(Gpus::Real(found.unwrap_or_else(|| "GPUs".to_owned())));
    }
    if declared.is_none() && wanted.nodes.is_none() {
        match of_host(agent) {
            Ok(Some(found)) if !layout::exists(data) => return Ok(Gpus::Real(found)),
            Ok(Some(found)) => note(&format!(
                "{place} was created with declared GPUs; to use this host's {found}, pass another `--data DIR`"
            )),
            Ok(None) => {}
            Err(error) => note(&format!("the nodes only declare their GPUs. {error}")),
        }
    }
    Ok(Gpus::Declared(declared.unwrap_or(DECLARED)))
}

/// A description of the host's GPUs; `None` if it has none.
fn of_host(agent: &Path) -> Result<Option<String>, Error> {
    let printed = layout::finish(Command::new(agent).arg("gpus"))?;
    Ok(printed.lines().next().map(str::to_owned))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_new_site_without_flags_gets_the_hosts_gpus_and_each_site_keeps_its_kind() {
        let dir = tempfile::tempdir().unwrap();
        let (data, agent) = (dir.path(), dir.path().join("agent"));
        let choose = |script: &str, gpus, nodes| {
            fs::write(&agent, format!("#!/bin/sh\n{script}\n")).unwrap();
            fs::set_permissions(&agent, fs::Permissions::from_mode(0o755)).unwrap();
            let wanted = LayoutOptions {
                nodes,
                ..LayoutOptions::default()
            };
            choose(data, gpus, wanted, &agent).ok()
        };
        let (found, real) = ("echo 1 GPU", Some(Gpus::Real("1 GPU".to_owned())));
        let declared = |count| Some(Gpus::Declared(count));
        assert_eq!(choose(found, None, None), real);
        assert_eq!(choose(found, Some(2), None), declared(2));
        assert_eq!(choose(found, None, Some(2)), declared(4));
        assert_eq!(choose("true", None, None), declared(4));
        assert_eq!(choose("exit 1", None, None), declared(4));
        fs::create_dir(data.join("authority")).unwrap();
        fs::write(data.join("authority/ca.pem"), "").unwrap();
        assert_eq!(choose(found, None, None), declared(4));
        fs::write(data.join("real-gpus"), "").unwrap();
        assert_eq!(choose(found, None, Some(1)), real);
        assert_eq!(choose(found, None, Some(2)), None);
        assert_eq!(choose(found, Some(4), None), None);
    }
}
