//! Builds jobs for tests, benchmarks and the simulator, so that a test names only the fields that
//! matter to it. Set any other field with `JobSpec { field, ..builder.spec() }`.
//!
//! Depends only on the messages, so that the core's tests need no runtime.

pub mod releases;

use trainyard_proto::v1::{CustomToolkitSettings, JobSpec, ResourceId};

/// The toolkit settings that run a shell command on a job's first node.
pub fn custom_toolkit(command_line: impl Into<String>) -> CustomToolkitSettings {
    CustomToolkitSettings {
        command_line: command_line.into(),
        ..Default::default()
    }
}

/// Builds a job that passes validation.
#[derive(Debug, Clone)]
#[must_use]
pub struct JobBuilder(JobSpec);

impl JobBuilder {
    /// A shell command on one whole node of the cluster `c`, with logs below `/logs`.
    pub fn new(command_line: impl Into<String>) -> Self {
        let spec = JobSpec {
            custom_toolkit_settings: Some(custom_toolkit(command_line)),
            ..Default::default()
        };
        Self(spec).cluster("c").nodes(1).logs("/logs")
    }

    /// Takes the cluster's ID or its resource name.
    pub fn cluster(mut self, id: impl Into<String>) -> Self {
        self.0.cluster = Some(ResourceId { id: id.into() });
        self
    }

    /// Sets `nodeCount`.
    pub fn nodes(mut self, count: u32) -> Self {
        self.0.node_count = count;
        self
    }

    /// Sets `stdOutErrPathPrefix`.
    pub fn logs(mut self, prefix: impl Into<String>) -> Self {
        self.0.std_out_err_path_prefix = prefix.into();
        self
    }

    /// Finishes the job.
    pub fn spec(self) -> JobSpec {
        self.0
    }
}
