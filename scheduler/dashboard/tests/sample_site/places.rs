//! Clusters, file servers, usage and schedulers of the made-up site.

use trainyard_proto::v1::*;

use crate::cluster::{EVIL, ago};

pub const LONG: &str = "rtx-workstations-of-the-computer-graphics-group";

pub fn clusters() -> Vec<Cluster> {
    let large = Cluster {
        name: "workspaces/vision/clusters/h100".into(),
        current_node_count: 1_000,
        target_node_count: 1_004,
        allocation_state: AllocationState::Resizing.into(),
        allocation_reason:
            "1000 of 1004 nodes; the pool is empty: connect more hosts, or shrink another cluster"
                .into(),
        node_state_counts: Some(NodeStateCounts {
            running_node_count: 740,
            idle_node_count: 253,
            unusable_node_count: 3,
            preparing_node_count: 4,
            leaving_node_count: 0,
            ..Default::default()
        }),
        node_class: "h100x8".into(),
        creation_time: ago(9_000_000),
        ..Cluster::default()
    };
    let scaled = Cluster {
        name: "workspaces/speech/clusters/a100".into(),
        current_node_count: 12,
        target_node_count: 12,
        allocation_state: AllocationState::Steady.into(),
        node_state_counts: Some(NodeStateCounts {
            running_node_count: 12,
            ..NodeStateCounts::default()
        }),
        scale_settings: Some(ScaleSettings {
            auto_scale: Some(AutoScaleSettings {
                minimum_node_count: 0,
                maximum_node_count: 64,
                ..AutoScaleSettings::default()
            }),
            ..ScaleSettings::default()
        }),
        creation_time: ago(900_000),
        ..Cluster::default()
    };
    let broken = Cluster {
        name: format!("workspaces/graphics/clusters/{LONG}"),
        current_node_count: 6,
        target_node_count: 6,
        allocation_state: AllocationState::Steady.into(),
        node_state_counts: Some(NodeStateCounts { unusable_node_count: 6, ..NodeStateCounts::default() }),
        errors: vec![BatchAiError {
            code: "NodeSetupFailed".into(),
            message: "the setup task ended with exit code 100 on 6 nodes: E: Unable to locate package libnccl2".into(),
            details: vec![NameValuePair { name: "log".into(), value: "/mnt/logs/setup/graphics/ws-01/stderr.txt".into() }],
        }],
        creation_time: ago(3_000),
        ..Cluster::default()
    };
    vec![large, scaled, broken]
}

pub fn file_servers() -> Vec<FileServer> {
    let server =
        |id: &str, kind, state: ProvisioningState, capacity_bytes, free_bytes| FileServer {
            name: format!("workspaces/vision/fileServers/{id}"),
            kind: Some(kind),
            provisioning_state: state.into(),
            capacity_bytes,
            free_bytes,
            ..FileServer::default()
        };
    let external = |address: &str, export: &str| {
        file_server::Kind::External(ExternalFileServer {
            address: address.into(),
            export: export.into(),
            ..ExternalFileServer::default()
        })
    };
    let managed = file_server::Kind::Managed(ManagedFileServer {
        node: "nodes/gpu0003".into(),
        directory: "/srv/scratch".into(),
        ..ManagedFileServer::default()
    });
    let mut failed = server(
        "archive",
        external(
            "tape.example.org",
            "/export/projects/2031/archive-of-the-vision-group",
        ),
        ProvisioningState::Failed,
        0,
        0,
    );
    failed.errors = vec![BatchAiError {
        code: "MountFailed".into(),
        message:
            "mount.nfs: access denied by server while mounting tape.example.org:/export/projects"
                .into(),
        details: Vec::new(),
    }];
    vec![
        server(
            "nas",
            external("nas.example.org", "/srv/data"),
            ProvisioningState::Succeeded,
            40 << 40,
            9 << 40,
        ),
        server(
            "scratch",
            managed,
            ProvisioningState::Succeeded,
            7 << 40,
            80 << 30,
        ),
        failed,
    ]
}

pub fn usages() -> Vec<Usage> {
    let usage = |name: &str, current_value, limit| Usage {
        name: name.into(),
        current_value,
        limit,
        workspace: "workspaces/vision".into(),
        ..Usage::default()
    };
    vec![
        usage("runningJobs", 508.0, None),
        usage("queuedJobs", 732.0, Some(5_000.0)),
        usage("gpus", 2_520.0, Some(2_600.0)),
        usage("gpuHours", 48_211.4, Some(48_000.0)),
    ]
}

pub fn report(grouping: UsageGrouping) -> ReportUsageResponse {
    let names = if grouping == UsageGrouping::User {
        vec!["alice", "carla", "bob", EVIL]
    } else {
        vec!["workspaces/vision", "workspaces/speech"]
    };
    let rows = (0_u32..).zip(names).map(|(place, name)| UsageRow {
        name: name.into(),
        gpu_hours: 48_211.4 / f64::from(place + 1),
        node_hours: 6_100.2 / f64::from(place + 1),
        attempts: 1_204 / u64::from(place + 1),
        goodput: None,
    });
    ReportUsageResponse {
        rows: rows.collect(),
        ..ReportUsageResponse::default()
    }
}

pub fn members() -> ListMembersResponse {
    let members = [
        (1, MemberRole::Follower),
        (2, MemberRole::Leader),
        (3, MemberRole::Follower),
    ]
    .map(|(id, role)| Member {
        id,
        role: role.into(),
        healthy: id != 3,
        address: format!("yard{id}.example.org:7443"),
        version: "0.1.0".into(),
        disk_bytes: 220 << 20,
        lag_entries: if id == 3 { 48_000 } else { 0 },
        warnings: if id == 1 {
            vec!["its clock is 4 s behind".into()]
        } else {
            Vec::new()
        },
        ..Member::default()
    });
    ListMembersResponse {
        members: members.into(),
        term: 7,
        ..ListMembersResponse::default()
    }
}
