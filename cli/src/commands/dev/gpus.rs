//! Decides whether the node of `trainyard dev` offers the host's GPUs, or the nodes declare some.
//!
//! A data directory keeps its choice, because its clusters take only nodes of their first class.

use std::fs;
use std::path::Path;
use std::process::Command;

use super::layout::{self, LayoutOptions};
use crate::error::{Error, cannot};
use crate::output::console::note;

/// GPUs that each node declares by default.
const DECLARED: u32 = 4;
/// The file in the data directory that has the number of declared GPUs, or [`REAL`].
const RECORD: &str = "gpus";
const REAL: &str = "real";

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
    let earlier = fs::read_to_string(data.join(RECORD)).unwrap_or_default();
    if earlier == REAL {
        if declared.is_some() || wanted.nodes > Some(1) {
            return Err(Error::usage(format!(
                "{place} was created for one node with this host's GPUs; omit --gpus and --nodes, or pass another `--data DIR`"
            )));
        }
        let found = of_host(agent).unwrap_or_else(|fault| {
            note(&format!(
                "warning: the node accepts no jobs, because {fault}"
            ));
            None
        });
        return Ok(Gpus::Real(found.unwrap_or_else(|| "GPUs".to_owned())));
    }
    if declared.is_none() && wanted.nodes.is_none() {
        match of_host(agent) {
            Ok(Some(found)) if !layout::exists(data) => return Ok(Gpus::Real(found)),
            Ok(Some(found)) => note(&format!(
                "{place} was created with declared GPUs; to use this host's {found}, pass another `--data DIR`"
            )),
            Ok(None) => {}
            Err(fault) => note(&format!(
                "warning: the nodes only declare their GPUs, because {fault}"
            )),
        }
    }
    Ok(Gpus::Declared(
        declared.or(earlier.parse().ok()).unwrap_or(DECLARED),
    ))
}

impl Gpus {
    /// Records the choice for the next start in this data directory.
    pub(super) fn keep(&self, data: &Path) -> Result<(), Error> {
        let text = match self {
            Gpus::Real(_) => REAL.to_owned(),
            Gpus::Declared(count) => count.to_string(),
        };
        let path = data.join(RECORD);
        fs::write(&path, text).map_err(cannot("write", &path))
    }
}

/// A description of the host's GPUs; `None` if it has none.
///
/// # Errors
/// Why they cannot be used.
fn of_host(agent: &Path) -> Result<Option<String>, String> {
    let output = Command::new(agent).arg("gpus").output();
    let output = output.map_err(|error| format!("{} does not run: {error}", agent.display()))?;
    let text = |bytes| String::from_utf8_lossy(bytes).trim().to_owned();
    if !output.status.success() {
        return Err(text(&output.stderr).replace("trainyard-agent: ", ""));
    }
    Ok(Some(text(&output.stdout)).filter(|found| !found.is_empty()))
}

#[cfg(test)]
mod tests {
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
        Gpus::Declared(2).keep(data).unwrap();
        assert_eq!(choose(found, None, None), declared(2));
        Gpus::Real(String::new()).keep(data).unwrap();
        assert_eq!(choose(found, None, Some(1)), real);
        assert_eq!(choose(found, None, Some(2)), None);
        assert_eq!(choose(found, Some(4), None), None);
    }
}
