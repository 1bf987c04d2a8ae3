//! Names against a site with three workspaces.

use trainyard_proto::v1::{JobLimits, NodeAvailability, PartitionNode};

use super::*;

fn map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs
        .iter()
        .map(|&(alias, target)| (alias.to_owned(), target.to_owned()))
        .collect()
}

fn partition(name: &str, shapes: &[(&str, &str)]) -> Partition {
    let shape = |&(model, labels): &(&str, &str)| NodeShape {
        cpus: 8,
        memory_bytes: 64 << 30,
        gpus: Some((model.to_owned(), 4))
            .into_iter()
            .filter(|_| !model.is_empty())
            .collect(),
        labels: labels.split_whitespace().map(str::to_owned).collect(),
    };
    Partition {
        cluster: format!("workspaces/{}", name.replace('/', "/clusters/")),
        max_nodes: 4,
        shapes: shapes.iter().map(shape).collect(),
        ..Partition::default()
    }
}

pub(crate) fn site() -> Partitions {
    let account = |(name, can_submit)| SlurmAccount {
        workspace: format!("workspaces/{name}"),
        can_submit,
        weight: 1,
        default_cluster: String::new(),
    };
    let big = Partition {
        shared_with: vec!["workspaces/speech".to_owned()],
        node_class: "dgx".to_owned(),
        job_limits: Some(JobLimits {
            max_time: Some(Duration {
                seconds: 86_400,
                nanos: 0,
            }),
            ..JobLimits::default()
        }),
        ..partition("it/big", &[("NVIDIA H100 80GB HBM3", "ib")])
    };
    let response = ListPartitionsResponse {
        accepts_shapes: true,
        user: "ann".to_owned(),
        config: Some(SlurmConfig {
            accounts: map(&[("p123", "vision"), ("p999", "foreign")]),
            partitions: map(&[("batch", "it/big")]),
            qos: map(&[("debug", "high")]),
            features: map(&[("infiniband", "ib"), ("skylake", ""), ("ampere", "A100")]),
            ..SlurmConfig::default()
        }),
        accounts: [("archive", false), ("speech", true), ("vision", true)]
            .map(account)
            .into(),
        partitions: vec![
            partition("archive/old", &[]),
            big,
            partition(
                "speech/gpu",
                &[("NVIDIA A100-SXM4-40GB", "ib"), ("Tesla T4", "ssd")],
            ),
            partition("vision/cpu", &[("", "")]),
            partition("vision/gpu", &[]),
        ],
    };
    Partitions::new(response, UserDefaults::default())
}

/// The same with a node in each state.
pub(crate) fn site_with_nodes() -> Partitions {
    use NodeAvailability::{Available, Down, Drained};
    let node =
        |(name, availability, allocated_cpus, reason): (&str, NodeAvailability, u32, &str)| {
            PartitionNode {
                name: name.to_owned(),
                shape: u32::from(name == "g10"),
                availability: availability.into(),
                not_responding: availability == Down,
                reason: reason.to_owned(),
                reason_user: if availability == Drained { "op" } else { "" }.to_owned(),
                jobs: allocated_cpus.min(1),
                allocated_cpus,
                allocated_gpus: allocated_cpus / 2,
                ..PartitionNode::default()
            }
        };
    let mut site = site();
    site.all[1].nodes = vec![node(("h1", Available, 8, ""))];
    site.all[2].shapes[1].memory_bytes = 32 << 30;
    let nodes = [
        ("g10", Available, 0, ""),
        ("g11", Available, 2, ""),
        ("g12", Drained, 0, "fans"),
        ("g13", Down, 0, "lost"),
        ("g9", Available, 0, ""),
    ];
    site.all[2].nodes = nodes.map(node).into();
    site
}

/// `ACCOUNT PARTITION CLUSTERS`, or the error.
fn place(site: &Partitions, account: &str, partition: &str) -> String {
    let wanted = Wanted {
        account: non_empty(account),
        partition: non_empty(partition),
        ..Wanted::default()
    };
    let describe =
        |it: Target| format!("{} {} {}", it.account, it.partition, it.clusters.join(","));
    let text = site
        .resolve(&wanted)
        .map_or_else(|error| error.message, describe);
    text.replace("workspaces/", "").replace("/clusters", "")
}

#[test]
fn accounts_and_partitions_resolve_or_list_what_exists() {
    for (account, partition, expected) in [
        ("", "", "speech gpu speech/gpu"),
        ("P123", "", "P123 cpu vision/cpu"),
        ("", "cpu", "vision cpu vision/cpu"),
        ("", "vision/gpu", "vision vision/gpu vision/gpu"),
        ("", "batch,big", "speech batch it/big"),
        ("", "batch,gpu", "speech  it/big,speech/gpu"),
        (
            "p999",
            "",
            "Invalid account \"p999\"; you can use p123, speech, vision",
        ),
        (
            "vision",
            "batch",
            "Invalid partition name specified: \"batch\"; account vision can use cpu, gpu",
        ),
        (
            "",
            "x",
            "Invalid partition name specified: \"x\"; you can use batch, big, cpu, gpu, old, vision/gpu",
        ),
    ] {
        assert_eq!(place(&site(), account, partition), expected);
    }
    assert_eq!(site().clusters_named("gpu").len(), 2);
}

#[test]
fn the_users_defaults_come_before_the_sites_and_a_job_ignores_those_that_do_not_apply() {
    let mut site = site();
    (site.config.default_account, site.config.default_partition) =
        ("p123".to_owned(), "gpu".to_owned());
    assert_eq!(place(&site, "", ""), "p123 gpu vision/gpu");
    (site.defaults.workspace, site.defaults.cluster) =
        (Some("speech".to_owned()), Some("big".to_owned()));
    assert_eq!(place(&site, "", ""), "speech big it/big");
    assert_eq!(place(&site, "vision", ""), "vision gpu vision/gpu");
    site.defaults.cluster = Some("gone".to_owned());
    assert!(place(&site, "", "").contains("\"gone\", your default cluster"));
    site.defaults.workspace = Some("gone".to_owned());
    assert!(place(&site, "", "").contains("\"gone\", your default workspace"));
    site.defaults.in_job = true;
    assert_eq!(place(&site, "", ""), "p123 gpu vision/gpu");
}

#[test]
fn features_and_gpu_types_become_a_selector() {
    for (partition, constraint, gpu_type, expected) in [
        ("gpu", "infiniband&skylake", "", "ib / / 1"),
        ("gpu", "(ib|ssd|nowhere)", "", "ib|ssd / / 2"),
        ("gpu", "ampere|t4", "", "/ A100 t4 / 2"),
        ("gpu", "", "tesla_t4", "/ tesla t4 / 1"),
        ("gpu", "a100|t4", "a100", "/ NVIDIA A100-SXM4-40GB / 1"),
        ("gpu,big", "dgx", "", "/ / 1"),
        ("vision/gpu", "ib", "v100", "ib / v100 / 0"),
        (
            "gpu",
            "",
            "h100",
            "Invalid GPU type \"h100\"; partition gpu has a100, t4; these partitions fit: batch, big",
        ),
        (
            "gpu",
            "nvme",
            "",
            "Invalid feature specification \"nvme\"; partition gpu has a100, ib, ssd, t4",
        ),
        (
            "gpu",
            "ib,ssd",
            "",
            "Requested node configuration is not available",
        ),
        (
            "gpu",
            "ib&ssd|t4",
            "",
            "--constraint=ib&ssd|t4 is not supported",
        ),
        ("gpu", "[ib*2]", "", "--constraint=[ib*2] is not supported"),
    ] {
        let wanted = Wanted {
            partition: Some(partition),
            constraint: non_empty(constraint),
            gpu_type: non_empty(gpu_type),
            ..Wanted::default()
        };
        let slash = || vec!["/".to_owned()];
        let describe = |it: Target| {
            [
                it.labels,
                slash(),
                it.gpu_models,
                slash(),
                vec![it.shapes.len().to_string()],
            ]
            .concat()
            .join(" ")
        };
        let found = site()
            .resolve(&wanted)
            .map_or_else(|error| error.message, describe);
        assert!(
            found.starts_with(expected),
            "{constraint} {gpu_type}: {found}"
        );
    }
}

#[test]
fn a_qos_is_a_priority_and_the_strictest_time_limit_counts() {
    let wanted = Wanted {
        partition: Some("gpu,big"),
        qos: Some("debug"),
        ..Wanted::default()
    };
    let target = site().resolve(&wanted).unwrap();
    assert_eq!(
        (target.priority, target.qos.as_str()),
        (SchedulingPriority::High, "debug")
    );
    assert_eq!(target.default_time.unwrap().seconds, 86_400);
    assert_eq!(site().priority("low"), SchedulingPriority::Low);
    assert_eq!(site().priority("unheard-of"), SchedulingPriority::Normal);
}

#[test]
fn a_gpu_type_selects_its_model() {
    for (model, name) in [
        ("NVIDIA A100-SXM4-40GB", "a100"),
        ("NVIDIA GeForce RTX 4090", "4090"),
        ("AMD Instinct MI300X", "mi300x"),
        ("NVIDIA A100-SXM4-80GB MIG 1g.10gb", "1g.10gb"),
        ("declared", "declared"),
    ] {
        assert_eq!(features::gpu_type(model), name);
        assert!(trainyard_shared::job::hardware::is_model(model, name));
    }
}

#[test]
fn a_new_share_changes_no_default() {
    let shared = |name: &str, since: u64| Partition {
        shared_with: vec!["workspaces/vision".to_owned()],
        shared_since: [("workspaces/vision".to_owned(), since)].into(),
        ..partition(name, &[])
    };
    let mut site = site();
    site.all = vec![shared("site/all", 5)];
    let places = |site: &Partitions| ["", "all"].map(|name| place(site, "vision", name));
    let before = places(&site);
    assert!(
        before.iter().all(|place| place.contains("site")),
        "{before:?}"
    );
    site.all
        .splice(0..0, [shared("other/a", 8), shared("other/all", 9)]);
    assert_eq!(places(&site), before);
}
