//! The work of [`crate::isolation`] that needs a process of its own, because it changes namespaces.

use super::{Failure, Request};
use crate::isolation::container::attach::AttachRequest;
use crate::isolation::container::ownership::OwnershipRequest;
use crate::isolation::sandbox::{ProbeRequest, SandboxSupport};

impl Request for ProbeRequest {
    type Answer = SandboxSupport;
    const KIND: &'static str = "sandbox";

    fn what(&self) -> String {
        "testing mount namespace support".to_owned()
    }

    fn perform(self) -> Result<SandboxSupport, Failure> {
        self.probe()
            .map_err(|error| Failure::new(error.to_string()))
    }
}

impl Request for AttachRequest {
    type Answer = ();
    const KIND: &'static str = "attach";

    fn what(&self) -> String {
        "mounting the job's directories in its container".to_owned()
    }

    fn perform(self) -> Result<(), Failure> {
        self.attach().map_err(|error| {
            Failure::new(format!(
                "cannot mount a job directory in the container: {error}"
            ))
        })
    }
}

impl Request for OwnershipRequest {
    type Answer = ();
    const KIND: &'static str = "ownership";

    fn what(&self) -> String {
        "changing the owner of the image's files".to_owned()
    }

    fn perform(self) -> Result<(), Failure> {
        Ok(self.change_owner()?)
    }
}
