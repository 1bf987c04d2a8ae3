//! Tests of the table of methods.

use std::collections::BTreeSet;

use super::*;

/// Service and name of every method that schedulers serve, by the protocol itself.
fn methods() -> BTreeSet<(String, String)> {
    use prost::Message as _;
    let files =
        prost_types::FileDescriptorSet::decode(trainyard_proto::FILE_DESCRIPTOR_SET).unwrap();
    let services = files.file.iter().flat_map(|file| &file.service);
    services
        // Agents serve these.
        .filter(|service| {
            ![
                "NodeFileService",
                "NodeInsideService",
                "NodeMaintenanceService",
                "NodeMetricsService",
                "NodeStepService",
                "NodeTaskService",
                "NodeWitnessService",
            ]
            .contains(&service.name())
        })
        .flat_map(|service| {
            let named = |name: &str| (service.name().to_owned(), name.to_owned());
            service.method.iter().map(move |m| named(m.name()))
        })
        .collect()
}

#[test]
fn the_table_names_every_method_of_the_protocol_and_no_other() {
    let rows = SERVICES
        .iter()
        .filter(|(service, _)| !service.contains('.'))
        .flat_map(|(service, methods)| {
            let named = |name: &str| ((*service).to_owned(), name.to_owned());
            methods.iter().map(move |(name, _)| named(name))
        });
    let rows: BTreeSet<_> = rows.collect();
    assert_eq!(rows, methods());
}

#[test]
fn only_reads_may_be_stale() {
    let methods = methods();
    assert!(methods.len() > 40, "{methods:?}");
    for (service, name) in methods {
        let path = format!("/trainyard.v1.{service}/{name}");
        let method = Method::of(&path);
        if method.callers != Callers::Clients {
            continue;
        }
        let writes = [
            "Create",
            "Update",
            "Delete",
            "Terminate",
            "Mark",
            "Revoke",
            "Retry",
            "ChangeJobs",
            "ChangeNodeHardware",
            "Add",
            "Replace",
            "Remove",
            "Transfer",
            "Reserve",
            "Unreserve",
            "RebootNodes",
            "CancelReboots",
            "PauseSite",
            "ResumeSite",
            "Grant",
            "Share",
            "Enforce",
            "Link",
            "SuspendUser",
            "ResumeUser",
            "EndSession",
            "TestSubscription",
            "TestNodes",
        ]
        .iter()
        .any(|verb| name.starts_with(verb));
        let leader_alone = method.answered_by == AnsweredBy::Leader;
        assert_eq!(leader_alone, writes, "{path}");
    }
}

#[test]
fn each_method_counts_against_its_limit() {
    for (path, demand) in [
        ("/trainyard.v1.JobService/CreateJob", RequestClass::Write),
        (
            "/trainyard.v1.JobService/TerminateJobs",
            RequestClass::Write,
        ),
        ("/trainyard.v1.NodeService/RetryNode", RequestClass::Write),
        ("/trainyard.v1.JobService/GetJob", RequestClass::Read),
        ("/trainyard.v1.JobService/ListJobs", RequestClass::List),
        ("/trainyard.v1.JobService/ExplainJob", RequestClass::List),
        ("/trainyard.v1.UsageService/ReportUsage", RequestClass::List),
        ("/trainyard.v1.JobService/ListJobFiles", RequestClass::Files),
        ("/trainyard.v1.JobService/StreamLogs", RequestClass::Files),
        ("/trainyard.v1.JobService/WatchJob", RequestClass::Watch),
        ("/trainyard.v1.WatchService/Watch", RequestClass::Watch),
        (
            "/trainyard.v1.MemberService/ListMembers",
            RequestClass::Administration,
        ),
        ("/grpc.health.v1.Health/Watch", RequestClass::Watch),
        ("/grpc.health.v1.Health/Check", RequestClass::Read),
        ("/", RequestClass::Read),
    ] {
        assert_eq!(Method::of(path).demand, Some(demand), "{path}");
    }
}

#[test]
fn each_service_admits_its_callers_and_no_other() {
    let member = Role::Member(1);
    let node = Role::Node("n".into());
    let client = Role::Client("c".into());
    // (path, member, node, client)
    let cases = [
        ("/trainyard.v1.PeerService/Exchange", true, false, false),
        ("/trainyard.v1.PeerService/Unheard", true, false, false),
        ("/trainyard.v1.AgentService/Session", false, true, false),
        ("/trainyard.v1.AgentService/Unheard", false, true, false),
        ("/trainyard.v1.JobService/CreateJob", true, false, true),
        ("/trainyard.v1.Unheard/Of", true, false, true),
        ("/grpc.health.v1.Health/Check", true, true, true),
        (
            "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
            true,
            true,
            true,
        ),
        ("/", true, true, true),
    ];
    for (path, m, n, c) in cases {
        let callers = Method::of(path).callers;
        assert_eq!(
            (
                callers.include(&member),
                callers.include(&node),
                callers.include(&client)
            ),
            (m, n, c),
            "{path}"
        );
    }
}
