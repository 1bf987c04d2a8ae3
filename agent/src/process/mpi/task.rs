//! Connects a task to its MPI server, just before its program is executed. The process is the
//! user's by then.
//!
//! The task sends its rank and receives its environment variables. The same connection then becomes
//! `PMI_FD`.

use std::io::{self, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use nix::fcntl::{FcntlArg, fcntl};
use prost::Message;
use serde::{Deserialize, Serialize};
use trainyard_runtime::rpc::frame;
use trainyard_shared::job::mpi_program::mpi_program;

/// Starts of the variables that would connect a task to the server of the step that has started it.
pub(crate) const NEVER_INHERITED: [&str; 7] = [
    "PMI_FD=",
    "PMI_JOBID=",
    "PMI_RANK=",
    "PMI_SIZE=",
    "PMIX_NAMESPACE=",
    "PMIX_RANK=",
    "PMIX_SERVER_",
];
/// The words by which the agent recognises a [`refusal`].
pub(crate) const LACKS_SERVER: &str = "uses MPI, but each task of this step would be rank 0 of 1";
/// Open MPI 4 can be built for PMI-2, but would prefer the PMIx variables.
const PREFER_PMI2: &str = "OMPI_MCA_pmix=^pmix3x,ext3x,ext2x";
/// Shell scripts use lower descriptors for their own redirections.
const LOWEST_DESCRIPTOR: i32 = 30;

/// What a task does about MPI before it starts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskMpi {
    /// Connects to this socket, with this rank.
    Connect(PathBuf, u32),
    /// Fails if its command uses MPI: the step has several tasks and no server.
    Refuse { is_heterogeneous: bool },
}

/// The server's response to a rank.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Welcome {
    /// As `NAME=VALUE`.
    #[prost(string, repeated, tag = "1")]
    pub(super) variables: Vec<String>,
    /// The task gets no `PMI_FD`.
    #[prost(bool, tag = "2")]
    pub(super) without_pmi: bool,
    /// Further variables, for a task whose command uses MPI.
    #[prost(string, repeated, tag = "3")]
    pub(super) if_mpi: Vec<String>,
}

impl TaskMpi {
    /// Connects the task to its server. An error means that the task must not run.
    pub(crate) fn apply(
        &self,
        argv: &[Vec<u8>],
        environment: &mut Vec<Vec<u8>>,
    ) -> Result<(), String> {
        match self {
            Self::Connect(socket, rank) => connect(socket, *rank, argv, environment)
                .map_err(|error| format!("cannot connect to the step's MPI server: {error}")),
            Self::Refuse { is_heterogeneous } => {
                let program = mpi_program(argv, environment, ".".as_ref());
                program.map_or(Ok(()), |program| Err(refusal(&program, *is_heterogeneous)))
            }
        }
    }
}

/// Why a step ends in which `user` uses MPI without a server.
pub(crate) fn refusal(user: &str, is_heterogeneous: bool) -> String {
    let remedy = if is_heterogeneous {
        "run it in one component with --het-group"
    } else {
        "pass --mpi=pmix"
    };
    format!("{user} {LACKS_SERVER}; {remedy}, or pass --mpi=none for independent tasks")
}

/// Leaves the connection open for the program, and adds the server's variables to its environment.
fn connect(
    socket: &Path,
    rank: u32,
    argv: &[Vec<u8>],
    environment: &mut Vec<Vec<u8>>,
) -> io::Result<()> {
    let (short, _directory) = frame::shorten(socket)?;
    let mut server = UnixStream::connect(short)?;
    server.write_all(&frame::encode(&rank))?;
    let Welcome {
        mut variables,
        without_pmi,
        if_mpi,
    } = frame::receive_blocking(&mut server)?;
    if !if_mpi.is_empty() && mpi_program(argv, environment, ".".as_ref()).is_some() {
        variables.extend(if_mpi);
        if !environment
            .iter()
            .any(|entry| entry.starts_with(b"OMPI_MCA_pmix="))
        {
            variables.push(PREFER_PMI2.to_owned());
        }
    }
    if !without_pmi {
        let descriptor = fcntl(&server, FcntlArg::F_DUPFD(LOWEST_DESCRIPTOR))?;
        variables.push(format!("PMI_FD={descriptor}"));
    }
    for variable in variables {
        let name = variable.split_inclusive('=').next().unwrap_or_default();
        environment.retain(|entry| !entry.starts_with(name.as_bytes()));
        environment.push(variable.into_bytes());
    }
    Ok(())
}
