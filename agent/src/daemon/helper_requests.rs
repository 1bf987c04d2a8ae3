//! The one-shot helper process (hidden subcommand `mount`): reads one request from stdin, performs
//! it and responds with one line.
//!
//! This file lists every kind of request. Each request is implemented in the module that sends it.

use std::io::{self, Read};
use std::process::ExitCode;

use serde_json::Value;

use crate::accounts::job_users::lookup::UserRequest;
use crate::accounts::task_users::TaskUsersRequest;
use crate::isolation::container::attach::AttachRequest;
use crate::isolation::container::ownership::OwnershipRequest;
use crate::isolation::sandbox::ProbeRequest;
use crate::launch::PreflightRequest;
use crate::node::health::VolumeRequest;
use crate::node::hooks::{HookRequest, MountCheckRequest};
use crate::node::inventory::{CudaRequest, NvmlRequest};
use crate::node::nfs_server::DirectoryRequest;
use crate::node::rdma_ports::PortsRequest;
use crate::process::helper::{Envelope, Failure, Request};
use crate::process::program::write_line;
use crate::sign_in::accounts::AccountsRequest;
use crate::storage::trash::Bin;
use crate::storage::volumes::{InterruptRequest, MountRequest, UnmountRequest};
use crate::storage::workdir::{RemoveRequest, TidyRequest};

/// Entry point of the hidden subcommand.
pub fn main() -> ExitCode {
    let mut text = String::new();
    let request = io::stdin()
        .lock()
        .read_to_string(&mut text)
        .map_err(io::Error::other)
        .and_then(|_| serde_json::from_str(&text).map_err(io::Error::other));
    let answer = match request {
        Ok(request) => dispatch(request),
        Err(error) => Err(not_understood(&error)),
    };
    match write_line(&mut io::stdout().lock(), &answer) {
        Ok(()) => ExitCode::SUCCESS,
        Err(_) => ExitCode::FAILURE,
    }
}

fn dispatch(Envelope { kind, request }: Envelope<Value>) -> Result<Value, Failure> {
    match kind.as_str() {
        MountRequest::KIND => perform::<MountRequest>(request),
        UnmountRequest::KIND => perform::<UnmountRequest>(request),
        InterruptRequest::KIND => perform::<InterruptRequest>(request),
        RemoveRequest::KIND => perform::<RemoveRequest>(request),
        Bin::KIND => perform::<Bin>(request),
        TidyRequest::KIND => perform::<TidyRequest>(request),
        PreflightRequest::KIND => perform::<PreflightRequest>(request),
        NvmlRequest::KIND => perform::<NvmlRequest>(request),
        CudaRequest::KIND => perform::<CudaRequest>(request),
        PortsRequest::KIND => perform::<PortsRequest>(request),
        ProbeRequest::KIND => perform::<ProbeRequest>(request),
        AttachRequest::KIND => perform::<AttachRequest>(request),
        OwnershipRequest::KIND => perform::<OwnershipRequest>(request),
        TaskUsersRequest::KIND => perform::<TaskUsersRequest>(request),
        UserRequest::KIND => perform::<UserRequest>(request),
        AccountsRequest::KIND => perform::<AccountsRequest>(request),
        VolumeRequest::KIND => perform::<VolumeRequest>(request),
        DirectoryRequest::KIND => perform::<DirectoryRequest>(request),
        HookRequest::KIND => perform::<HookRequest>(request),
        MountCheckRequest::KIND => perform::<MountCheckRequest>(request),
        _ => Err(Failure::new(format!("unknown request `{kind}`"))),
    }
}

fn perform<R: Request>(request: Value) -> Result<Value, Failure> {
    let request: R = serde_json::from_value(request).map_err(|error| not_understood(&error))?;
    let answer = request.perform()?;
    serde_json::to_value(answer).map_err(|error| Failure::new(error.to_string()))
}

fn not_understood(error: &dyn std::error::Error) -> Failure {
    Failure::new(format!("cannot parse the request: {error}"))
}
