//! The helper process itself: reads one request from stdin, does it, and answers with one line.
//!
//! Hidden subcommand `mount`. Lists everything that the agent has done by its helpers ([`crate::helper`]); how it is done is told
//! where it is asked for.

use std::io::{self, Read, Write};
use std::process::ExitCode;

use serde_json::Value;

use crate::container::AttachRequest;
use crate::exports::DirectoryRequest;
use crate::health::VolumeRequest;
use crate::helper::{Envelope, Failure, Request};
use crate::hooks::{HookRequest, MountCheckRequest};
use crate::inventory::NvmlRequest;
use crate::job_users::UsersRequest;
use crate::launch::PreflightRequest;
use crate::sandbox::ProbeRequest;
use crate::task_users::TaskUsersRequest;
use crate::volumes::{InterruptRequest, MountRequest, UnmountRequest};
use crate::workdir::{RemoveRequest, TidyRequest};

/// Entry point of the hidden subcommand.
#[must_use]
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
    let Ok(mut line) = serde_json::to_vec(&answer) else {
        return ExitCode::FAILURE;
    };
    line.push(b'\n');
    let mut stdout = io::stdout().lock();
    match stdout.write_all(&line).and_then(|()| stdout.flush()) {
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
        TidyRequest::KIND => perform::<TidyRequest>(request),
        PreflightRequest::KIND => perform::<PreflightRequest>(request),
        NvmlRequest::KIND => perform::<NvmlRequest>(request),
        ProbeRequest::KIND => perform::<ProbeRequest>(request),
        AttachRequest::KIND => perform::<AttachRequest>(request),
        TaskUsersRequest::KIND => perform::<TaskUsersRequest>(request),
        UsersRequest::KIND => perform::<UsersRequest>(request),
        VolumeRequest::KIND => perform::<VolumeRequest>(request),
        DirectoryRequest::KIND => perform::<DirectoryRequest>(request),
        HookRequest::KIND => perform::<HookRequest>(request),
        MountCheckRequest::KIND => perform::<MountCheckRequest>(request),
        _ => Err(Failure::new(format!("there is no request `{kind}`"))),
    }
}

fn perform<R: Request>(request: Value) -> Result<Value, Failure> {
    let request: R = serde_json::from_value(request).map_err(|error| not_understood(&error))?;
    let answer = request.perform()?;
    serde_json::to_value(answer).map_err(|error| Failure::new(error.to_string()))
}

fn not_understood(error: &dyn std::error::Error) -> Failure {
    Failure::new(format!("cannot understand the request: {error}"))
}
