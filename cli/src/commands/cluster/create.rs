//! `trainyard cluster create`: creates a cluster from flags, a file, or both, as `az batchai` did.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use trainyard_proto::v1::{
    AutoScaleSettings, Cluster, CreateClusterRequest, FileServerReference, ImageReference,
    ManualScaleSettings, ResourceId, ScaleSettings, SetupTask, VmPriority,
};
use trainyard_runtime::client::new_request_id;
use trainyard_shared::text::duration;
use trainyard_shared::validate;

use super::name::NameArg;
use crate::context::Context;
use crate::error::Error;
use crate::input::job_file::{OptionalFile, ParsedFile};

/// The mount options that `az batchai` used.
const NFS_OPTIONS: &str = "rw";

#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    #[command(flatten)]
    name: NameArg,
    /// Number of nodes [default: the value in the cluster file, or 0]
    #[arg(short, long, value_name = "COUNT")]
    target: Option<u32>,
    /// Take every free node, also those that join later
    #[arg(long, conflicts_with_all = ["target", "min", "max"])]
    all_nodes: bool,
    /// Minimum number of nodes for auto-scaling; requires --max
    #[arg(long, value_name = "COUNT", requires = "max")]
    min: Option<u32>,
    /// Maximum number of nodes for auto-scaling; requires --min. If both are equal, the cluster has
    /// a fixed size
    #[arg(long, value_name = "COUNT", requires = "min")]
    max: Option<u32>,
    /// Initial number of nodes of an auto-scaling cluster [default: --target, or 0]
    #[arg(
        long,
        value_name = "COUNT",
        requires = "max",
        conflicts_with = "target"
    )]
    initial: Option<u32>,
    /// Idle timeout after which a node leaves an auto-scaling cluster, such as 90s or 10m
    #[arg(long, value_name = "DURATION", requires = "max", value_parser = duration::parse)]
    idle_time: Option<prost_types::Duration>,
    /// Node class that all nodes must have [default: the class of the cluster's first node]
    #[arg(short = 's', long, value_name = "CLASS")]
    vm_size: Option<String>,
    /// Operating system image that all nodes must have; an empty part matches anything
    #[arg(short, long, value_name = "PUBLISHER:OFFER:SKU:VERSION", value_parser = image)]
    image: Option<ImageReference>,
    /// With lowpriority, dedicated clusters can preempt this cluster's nodes
    #[arg(long, value_enum)]
    vm_priority: Option<Priority>,
    /// Network interface for traffic between a job's nodes; must have the same name on every node
    /// [default: the interface with the node's address]
    #[arg(long, value_name = "NAME")]
    interface: Option<String>,
    /// Account that jobs run as; the nodes' agents must allow it
    #[arg(short, long, value_name = "USER")]
    user_name: Option<String>,
    /// File server to mount on every node
    #[arg(long, value_name = "FILESERVER")]
    nfs: Option<String>,
    /// Mount point of the file server, relative to $AZ_BATCHAI_MOUNT_ROOT
    #[arg(long, value_name = "PATH", default_value = "nfs", requires = "nfs")]
    nfs_mount_path: String,
    /// Setup command that runs as root on each node; it must be idempotent
    #[arg(long, value_name = "COMMAND", requires = "setup_task_output")]
    setup_task: Option<String>,
    /// Directory for the logs of the setup task
    #[arg(long, value_name = "DIR", requires = "setup_task")]
    setup_task_output: Option<String>,
    /// Have the schedulers validate the request, but create nothing
    #[arg(long)]
    dry_run: bool,
    /// Cluster file: JSON, or YAML if the name ends in .yaml or .yml; `-` reads stdin. Flags
    /// override the file
    #[arg(short = 'f', long = "config-file", value_name = "FILE")]
    file: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum Priority {
    // Never preempted.
    Dedicated,
    // May be preempted.
    Lowpriority,
}

pub(super) async fn run(context: &Context, args: CreateArgs) -> Result<(), Error> {
    let name = args.name.find(context).await?;
    let mut parsed = OptionalFile::<Cluster>::read(args.file.as_deref())?;
    if let Some(parsed) = &mut parsed.0 {
        name_flags(parsed, &args);
    }
    let mut cluster = parsed.message().unwrap_or_default();
    override_by_flags(&mut cluster, &args)?;
    parsed.refuse(validate::cluster(&cluster))?;
    let request = CreateClusterRequest {
        parent: name.parent().to_string(),
        cluster_id: name.id().to_owned(),
        cluster: Some(cluster),
        request_id: new_request_id(),
        validate_only: args.dry_run,
    };
    let created = context.api()?.create_cluster(request).await;
    let created = created.map_err(|status| parsed.explain(status))?;
    let what = if args.dry_run {
        "would create"
    } else {
        "created"
    };
    context.output().done(what, &created)
}

/// Records which fields come from flags, for error messages.
fn name_flags(parsed: &mut ParsedFile<Cluster>, args: &CreateArgs) {
    if let Some(target) = args.target {
        parsed.given_by_flag("scaleSettings", format!("--target {target}"));
    }
    if let (Some(min), Some(max)) = (args.min, args.max) {
        parsed.given_by_flag("scaleSettings", format!("--min {min} --max {max}"));
    }
    if let Some(class) = &args.vm_size {
        parsed.given_by_flag("vmSize", format!("--vm-size {class}"));
    }
    if let Some(user) = &args.user_name {
        parsed.given_by_flag("userAccountSettings", format!("--user-name {user}"));
    }
    if args.setup_task.is_some() {
        parsed.given_by_flag("nodeSetup.setupTask", "--setup-task".to_owned());
    }
}

fn override_by_flags(cluster: &mut Cluster, args: &CreateArgs) -> Result<(), Error> {
    if let Some(scale) = scale(cluster, args)? {
        cluster.scale_settings = Some(scale);
    }
    if let Some(class) = &args.vm_size {
        cluster.vm_size.clone_from(class);
    }
    if let Some(image) = &args.image {
        let machine = cluster
            .virtual_machine_configuration
            .get_or_insert_default();
        machine.image_reference = Some(image.clone());
    }
    if let Some(priority) = args.vm_priority {
        cluster.set_vm_priority(match priority {
            Priority::Dedicated => VmPriority::Dedicated,
            Priority::Lowpriority => VmPriority::Lowpriority,
        });
    }
    if let Some(interface) = &args.interface {
        let interconnect = cluster.interconnect.get_or_insert_default();
        interconnect.interface.clone_from(interface);
    }
    if let Some(user) = &args.user_name {
        let account = cluster.user_account_settings.get_or_insert_default();
        account.admin_user_name.clone_from(user);
    }
    if let Some(nfs) = &args.nfs {
        let setup = cluster.node_setup.get_or_insert_default();
        let mounts = setup.mount_volumes.get_or_insert_default();
        mounts.file_servers.push(FileServerReference {
            file_server: Some(ResourceId { id: nfs.clone() }),
            relative_mount_path: args.nfs_mount_path.clone(),
            mount_options: NFS_OPTIONS.to_owned(),
            source_directory: String::new(),
        });
    }
    if let (Some(command), Some(output)) = (&args.setup_task, &args.setup_task_output) {
        let setup = cluster.node_setup.get_or_insert_default();
        setup.setup_task = Some(SetupTask {
            command_line: command.clone(),
            std_out_err_path_prefix: output.clone(),
            ..setup.setup_task.take().unwrap_or_default()
        });
    }
    Ok(())
}

/// The scale settings from the flags. With `--min` and `--max`, `--target` is the initial size. If
/// all are equal, the size is fixed.
fn scale(cluster: &Cluster, args: &CreateArgs) -> Result<Option<ScaleSettings>, Error> {
    let fixed = |target_node_count| {
        let node_deallocation_option = cluster
            .scale_settings
            .as_ref()
            .and_then(|scale| scale.manual.as_ref())
            .map_or(0, |manual| manual.node_deallocation_option);
        Some(ScaleSettings {
            manual: Some(ManualScaleSettings {
                target_node_count,
                node_deallocation_option,
                all_nodes: args.all_nodes,
            }),
            auto_scale: None,
        })
    };
    let (Some(min), Some(max)) = (args.min, args.max) else {
        return Ok(args.target.or(args.all_nodes.then_some(0)).and_then(fixed));
    };
    if min > max {
        return Err(Error::usage(format!(
            "--min {min} is greater than --max {max}; pass the smaller number as --min"
        )));
    }
    if min == max {
        return match args.initial.or(args.target) {
            Some(target) if target != min => Err(Error::usage(format!(
                "a node count of {target} conflicts with --min {min} --max {max}; omit --target and --initial"
            ))),
            Some(_) | None => Ok(fixed(min)),
        };
    }
    Ok(Some(auto(
        min,
        max,
        args.initial.or(args.target).unwrap_or(0),
        args.idle_time,
    )))
}

/// Settings of a cluster that scales with its jobs.
pub(super) fn auto(
    minimum_node_count: u32,
    maximum_node_count: u32,
    initial_node_count: u32,
    node_idle_time_before_scale_down: Option<prost_types::Duration>,
) -> ScaleSettings {
    ScaleSettings {
        manual: None,
        auto_scale: Some(AutoScaleSettings {
            minimum_node_count,
            maximum_node_count,
            initial_node_count,
            node_idle_time_before_scale_down,
        }),
    }
}

/// Parses `PUBLISHER:OFFER:SKU:VERSION`. Omitted trailing parts match anything.
fn image(text: &str) -> Result<ImageReference, String> {
    let parts: Vec<&str> = text.split(':').collect();
    let part = |i: usize| parts.get(i).map_or_else(String::new, |p| (*p).to_owned());
    if parts.len() > 4 || parts.iter().all(|part| part.is_empty()) {
        return Err(
            "expected PUBLISHER:OFFER:SKU:VERSION, such as Canonical:UbuntuServer:22.04-LTS:latest"
                .to_owned(),
        );
    }
    Ok(ImageReference {
        publisher: part(0),
        offer: part(1),
        sku: part(2),
        version: part(3),
        virtual_machine_image_id: String::new(),
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::commands::{Arguments, Noun};

    fn create_args(line: &str) -> CreateArgs {
        match Arguments::try_parse_from(line.split(' ')).unwrap().noun {
            Noun::Cluster(super::super::Command::Create(args)) => *args,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn flags_override_the_file() {
        let args = create_args(
            "trainyard cluster create -w w -n c -t 4 -s h100x8 --vm-priority lowpriority",
        );
        let mut cluster = Cluster {
            vm_size: "old".into(),
            ..Cluster::default()
        };
        cluster.scale_settings = Some(ScaleSettings {
            auto_scale: Some(Default::default()),
            ..Default::default()
        });
        override_by_flags(&mut cluster, &args).unwrap();
        assert_eq!(cluster.vm_size, "h100x8");
        assert_eq!(
            cluster
                .scale_settings
                .unwrap()
                .manual
                .unwrap()
                .target_node_count,
            4
        );
        assert_eq!(cluster.vm_priority(), VmPriority::Lowpriority);
    }

    #[test]
    fn equal_bounds_fix_the_number_and_contradictions_are_refused() {
        let settings = |line: &str| {
            let args = create_args(&format!("trainyard cluster create -w w -n c {line}"));
            let mut cluster = Cluster::default();
            override_by_flags(&mut cluster, &args).map(|()| cluster.scale_settings.unwrap())
        };
        let fixed = settings("--min 2 --max 2").unwrap();
        assert_eq!(fixed.manual.unwrap().target_node_count, 2);
        let follows = settings("--min 0 --max 4 -t 1 --idle-time PT2M").unwrap();
        let follows = follows.auto_scale.unwrap();
        assert_eq!(
            (follows.maximum_node_count, follows.initial_node_count),
            (4, 1)
        );
        assert_eq!(
            follows.node_idle_time_before_scale_down.unwrap().seconds,
            120
        );
        assert!(
            settings("--min 3 --max 2")
                .unwrap_err()
                .to_string()
                .contains("--min 3")
        );
        assert!(settings("--min 2 --max 2 -t 3").is_err());
        let follows = settings("--min 0 --max 4 --initial 2").unwrap();
        assert_eq!(follows.auto_scale.unwrap().initial_node_count, 2);
    }

    #[test]
    fn flags_mount_and_prepare() {
        let args = create_args(
            "trainyard cluster create -w w -n c --nfs data --setup-task true --setup-task-output /logs -u alice -i Debian",
        );
        let mut cluster = Cluster::default();
        override_by_flags(&mut cluster, &args).unwrap();
        let setup = cluster.node_setup.unwrap();
        let mounts = setup.mount_volumes.unwrap();
        assert_eq!(mounts.file_servers[0].relative_mount_path, "nfs");
        assert_eq!(setup.setup_task.unwrap().std_out_err_path_prefix, "/logs");
        assert_eq!(
            cluster.user_account_settings.unwrap().admin_user_name,
            "alice"
        );
        assert!(image(":::").is_err() && image("a:b:c:d:e").is_err());
    }
}
