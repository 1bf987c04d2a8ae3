//! Compiles `trainyard/**/*.proto` with protox, so that no system `protoc` is needed.

use std::path::PathBuf;

const FILES: &[&str] = &[
    "trainyard/v1/common.proto",
    "trainyard/v1/repair.proto",
    "trainyard/v1/maintenance.proto",
    "trainyard/v1/resources.proto",
    "trainyard/v1/notification.proto",
    "trainyard/v1/slurm.proto",
    "trainyard/v1/job.proto",
    "trainyard/v1/metrics.proto",
    "trainyard/v1/node_test.proto",
    "trainyard/v1/inside.proto",
    "trainyard/v1/services.proto",
    "trainyard/v1/step.proto",
    "trainyard/v1/usage.proto",
    "trainyard/v1/slurm_site.proto",
    "trainyard/v1/site_file.proto",
    "trainyard/v1/watch.proto",
    "trainyard/v1/backup.proto",
    "trainyard/v1/certificate.proto",
    "trainyard/v1/access.proto",
    "trainyard/v1/summary.proto",
    "trainyard/v1/login.proto",
    "trainyard/v1/witness.proto",
    "trainyard/v1/agent.proto",
    "trainyard/v1/groups.proto",
    "trainyard/v1/vouching.proto",
    "trainyard/store/v1/groups.proto",
    "trainyard/v1/peer.proto",
    "trainyard/store/v1/login.proto",
    "trainyard/store/v1/failures.proto",
    "trainyard/store/v1/notifications.proto",
    "trainyard/store/v1/store.proto",
];

/// What few jobs have, or have only one of: kept apart from the job, which is copied and stored by the ten thousand.
const RARE: &[&str] = &[
    "container_settings",
    "cntk_settings",
    "py_torch_settings",
    "tensor_flow_settings",
    "caffe_settings",
    "caffe2_settings",
    "chainer_settings",
    "horovod_settings",
    "torchrun_settings",
    "slurm_settings",
    "constraints",
    "node_selector",
    "notifications",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    for file in FILES {
        println!("cargo:rerun-if-changed={file}");
    }
    let mut compiler = protox::Compiler::new(["."])?;
    compiler.include_source_info(true).include_imports(true);
    compiler.open_files(FILES)?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    let descriptors = compiler.file_descriptor_set();
    // Reflection and the job-file reader need the descriptors without comments.
    let mut bare = descriptors.clone();
    for file in &mut bare.file {
        file.source_code_info = None;
    }
    std::fs::write(
        out.join("descriptors.bin"),
        prost::Message::encode_to_vec(&bare),
    )?;

    let mut config = tonic_prost_build::Config::new();
    config
        // Ordered maps everywhere: the same state must encode to the same bytes on every member.
        .btree_map(["."])
        .enable_type_names();
    for field in RARE {
        config.boxed(format!(".trainyard.v1.JobSpec.{field}"));
    }
    config.boxed(".trainyard.v1.Attempt.idle_gpus");
    config.boxed(".trainyard.v1.Attempt.partly_idle_gpus");
    config.boxed(".trainyard.v1.SharedDirectory.remote");
    config.boxed(".trainyard.v1.Stall.evidence");
    config.boxed(".trainyard.v1.Node.reboot");
    config.boxed(".trainyard.v1.Node.repair");
    config.boxed(".trainyard.v1.JobChange.request");
    config.boxed(".trainyard.v1.JobSummary.attempt");
    config.boxed(".trainyard.v1.JobSummary.details");
    config.boxed(".trainyard.v1.Attempt.usage");
    config.boxed(".trainyard.v1.AttemptNodeStatus.usage");
    config.boxed(".trainyard.v1.AttemptNodeStatus.subtasks");
    config.boxed(".trainyard.v1.AttemptNodeStatus.task_totals");
    tonic_prost_build::configure()
        .client_mod_attribute(".", "#[cfg(feature = \"client\")]")
        .server_mod_attribute(".", "#[cfg(feature = \"server\")]")
        .bytes(".trainyard.v1.RaftMessages")
        .bytes(".trainyard.v1.SnapshotChunk")
        .bytes(".trainyard.v1.FileChunk")
        .bytes(".trainyard.v1.StreamLogsResponse")
        .compile_fds_with_config(descriptors, config)?;
    Ok(())
}
